//! Validation rules that involve several keys. They run on values that are individually valid, and each error is
//! reported at one of the keys involved.

use eventstream_core::frame::Class;
use eventstream_settings::Findings;

use super::ingest::SOCKET_SLOT_BYTES;
use super::layout::NUMBERED_KINDS;
use super::senders::NETWORKS_MAX;
use super::words::{LayoutMode, XdpMode, XdpRequire};
use super::{Config, StreamPolicy, Tls};

/// Maximum number of header bytes between a frame's length field and its topic, including the id and timestamp.
const FRAME_OVERHEAD_BYTES: u32 = 1 + 2 + 16 + 8;

/// Minimum number of flow control credits per TCP agent. One eighth of the credits may be used for events on their way
/// to the dispatcher, so eight is the smallest usable number.
const CREDITS_MIN: u32 = 8;

/// Maximum memory that one TCP agent may reserve for large slots, in bytes.
const LARGE_SLOTS_BYTES_MAX: u64 = 4 << 30;

/// Maximum frame size that an input can produce: the largest datagram, a 255-byte topic and the rest of the header.
const INPUT_FRAME_BYTES: u32 = SOCKET_SLOT_BYTES + 512;

pub(super) fn check(config: &Config, findings: &Findings) {
    check_ingest(config, findings);
    check_tcp_shares(config, findings);
    check_frame_limits(config, findings);
    check_ports(config, findings);
    check_tls("tls", &config.tls, findings);
    check_tls("admin.tls", &config.admin.tls, findings);
    check_access(config, findings);
    check_user(config, findings);
    check_inputs(config, findings);
    super::alerts::check(config, findings);
    super::copies::check_loops(config, findings);
    check_thresholds(config, findings);
    check_layout(config, findings);
    check_storage(config, findings);
    super::cluster::check(config, findings);
    super::broadcast::check(config, findings);
    if config.retry.backoff_initial > config.retry.backoff_max {
        findings.conflict(
            &["retry.backoff_initial_ms", "retry.backoff_max_ms"],
            format!(
                "the initial backoff ({} ms) is longer than the maximum backoff ({} ms)",
                config.retry.backoff_initial.as_millis(),
                config.retry.backoff_max.as_millis()
            ),
        );
    }
}

fn check_ingest(config: &Config, findings: &Findings) {
    let Config { udp, xdp, tcp, .. } = config;
    if udp.slots < udp.batch * 2 {
        findings.conflict(
            &["udp.batch", "udp.slots"],
            format!(
                "{} slots cannot hold two batches of {} datagrams; one batch is read while the other is processed",
                udp.slots, udp.batch
            ),
        );
    }
    let networks = config.inputs.iter().map(|input| &input.allow).chain(&udp.allow);
    let network_count: usize = networks.map(|senders| senders.networks().len()).sum();
    if network_count > NETWORKS_MAX {
        findings.conflict(
            &["udp.allow", "inputs"],
            format!("too many networks in all allow lists combined: {network_count} (the limit is {NETWORKS_MAX})"),
        );
    }
    if xdp.busy_poll && !config.layout.napi_cpus.is_empty() {
        let message = "xdp.busy_poll runs the driver in the data threads and cannot be combined with layout.napi_cpus";
        findings.conflict(&["xdp.busy_poll", "layout.napi_cpus"], message);
    }
    if xdp.frames != super::Xdp::AUTO && xdp.rx_ring > xdp.frames {
        findings.conflict(
            &["xdp.rx_ring", "xdp.frames"],
            format!("the rx ring ({}) is larger than the number of frames ({})", xdp.rx_ring, xdp.frames),
        );
    }
    if xdp.mode == XdpMode::Generic && xdp.require != XdpRequire::Any {
        findings.conflict(
            &["xdp.mode", "xdp.require"],
            format!("generic mode cannot satisfy xdp.require: {}", xdp.require),
        );
    }
    if !xdp.zero_copy && xdp.require == XdpRequire::Zerocopy {
        findings.conflict(&["xdp.zero_copy", "xdp.require"], "xdp.require is `zerocopy`, but xdp.zero_copy is false");
    }
    if tcp.enabled && tcp.agents > tcp.max_connections {
        findings.conflict(
            &["tcp.agents", "tcp.max_connections"],
            format!(
                "{} agents cannot share {} connections; each agent needs at least one",
                tcp.agents, tcp.max_connections
            ),
        );
    }
}

/// Checks that every class gets a share of the slots and credits.
fn check_tcp_shares(config: &Config, findings: &Findings) {
    let (tcp, depth) = (&config.tcp, config.queues.spsc_depth);
    if !tcp.enabled {
        return;
    }
    if depth / 2 / tcp.agents < CREDITS_MIN {
        findings.conflict(
            &["tcp.agents", "queues.spsc_depth"],
            format!(
                "a ring of {depth} events is too small: half of the ring must have space for at least \
                 {CREDITS_MIN} events for each of the {} TCP agents",
                tcp.agents
            ),
        );
    }
    for class in Class::ALL {
        let workers = config.workers.count(class);
        if tcp.slots / 4 < workers {
            findings.conflict(
                &["tcp.slots", &format!("workers.{class}")],
                format!(
                    "{} slots are not enough: each class gets a quarter of the slots and needs at least one for \
                     each of its {workers} {class} workers",
                    tcp.slots
                ),
            );
        }
    }
}

/// Checks that the largest frame fits in every buffer that may have to hold it.
fn check_frame_limits(config: &Config, findings: &Findings) {
    let frame_bytes = config.limits.frame_bytes;
    let topic_bytes = u32::from(config.limits.topic_bytes);
    if topic_bytes + FRAME_OVERHEAD_BYTES > frame_bytes {
        findings.conflict(
            &["limits.topic_bytes", "limits.frame_bytes"],
            format!(
                "a topic of {topic_bytes} bytes plus {FRAME_OVERHEAD_BYTES} bytes of header does not fit in a \
                 frame of {frame_bytes} bytes"
            ),
        );
    }
    let large_slots = config.tcp.large_slots;
    if config.tcp.enabled && large_slots == 0 && frame_bytes + 4 > SOCKET_SLOT_BYTES {
        findings.conflict(
            &["tcp.large_slots", "limits.frame_bytes"],
            format!(
                "large slots are required to receive frames larger than {} bytes over TCP, and limits.frame_bytes \
                 is {frame_bytes}",
                SOCKET_SLOT_BYTES - 4
            ),
        );
    }
    if u64::from(large_slots) * u64::from(frame_bytes) > LARGE_SLOTS_BYTES_MAX {
        findings.conflict(
            &["tcp.large_slots", "limits.frame_bytes"],
            format!(
                "{large_slots} large slots of {frame_bytes} bytes exceed the limit of {LARGE_SLOTS_BYTES_MAX} \
                 bytes per agent"
            ),
        );
    }
    let holders = [
        ("spill.bytes_per_class", config.spill.bytes_per_class),
        ("dlq.failed_memory_bytes", config.dlq.failed_memory_bytes),
        ("dlq.shed_memory_bytes", config.dlq.shed_memory_bytes),
    ];
    check_frames_fit(config, &holders, (2, "two"), findings);
}

/// Checks that the size of each key in `holders` is enough for `count` frames. `word` is that number in a message.
fn check_frames_fit(config: &Config, holders: &[(&str, u64)], (count, word): (u64, &str), findings: &Findings) {
    let frame_bytes = u64::from(config.limits.frame_bytes);
    for (key, bytes) in holders.iter().filter(|(_, bytes)| *bytes < frame_bytes * count) {
        let message = format!(
            "{key} ({bytes}) must be large enough for at least {word} frames of the maximum size ({frame_bytes} bytes)"
        );
        findings.conflict(&[key, "limits.frame_bytes"], message);
    }
}

/// Checks that the largest frame fits in storage, and that retention does not delete data that is still needed.
fn check_storage(config: &Config, findings: &Findings) {
    let Config { storage, dlq, .. } = config;
    let holders = [("storage.segment_bytes", storage.segment_bytes), ("storage.buffer_bytes", storage.buffer_bytes)];
    check_frames_fit(config, &holders, (2, "two"), findings);
    let holders = [("dlq.failed_disk_bytes", dlq.failed_disk_bytes), ("dlq.shed_disk_bytes", dlq.shed_disk_bytes)];
    check_frames_fit(config, &holders, (8, "eight"), findings);
    check_retention(config, "storage", &storage.policy, findings);
    for (index, stream) in storage.streams.iter().enumerate() {
        check_retention(config, &format!("storage.streams[{index}]"), &stream.policy, findings);
    }
}

fn check_retention(config: &Config, path: &str, policy: &StreamPolicy, findings: &Findings) {
    let conflict = |key: &str, other: &str, message: String| {
        findings.conflict(&[&format!("{path}.{key}"), path, &format!("storage.{key}"), other], message);
    };
    let (bytes, segment_bytes) = (policy.retention_bytes, config.storage.segment_bytes);
    if bytes < segment_bytes * 2 {
        let message = format!(
            "retention_bytes ({bytes}) must be large enough for at least two segments of {segment_bytes} bytes"
        );
        conflict("retention_bytes", "storage.segment_bytes", message);
    }
    let window = config.dedup.window;
    if let Some(age) = policy.retention_age.filter(|age| *age < window) {
        let (age, window) = (age.as_millis(), window.as_millis());
        let message = format!(
            "retention_age_ms ({age}) must be at least dedup.window_ms ({window}), because ids are restored from \
             the log at startup"
        );
        conflict("retention_age_ms", "dedup.window_ms", message);
    }
}

/// Rejects incomplete TLS settings, which would leave the port unprotected.
fn check_tls(section: &str, tls: &Tls, findings: &Findings) {
    let (cert, key, client_ca) = ("cert_file", "key_file", "client_ca_file");
    let wants = [
        (key, tls.key_file.is_some(), cert, tls.cert_file.is_some()),
        (cert, tls.cert_file.is_some(), key, tls.key_file.is_some()),
        (client_ca, tls.client_ca_file.is_some(), cert, tls.cert_file.is_some()),
    ];
    for (key, is_set, other, is_other_set) in wants {
        if is_set && !is_other_set {
            let (key, other) = (format!("{section}.{key}"), format!("{section}.{other}"));
            findings.conflict(&[&key], format!("{key} needs {other}: TLS requires both a certificate and its key"));
        }
    }
}

/// Checks that no port listens on a network without users if `allow_anonymous` is false.
fn check_access(config: &Config, findings: &Findings) {
    if config.access.allow_anonymous != Some(false) {
        return;
    }
    for key in config.local_only_ports() {
        let message = format!(
            "{key} is not a loopback address, but there are no users. Set access.users_file, or listen on a loopback \
             address"
        );
        findings.conflict(&["access.allow_anonymous", key], message);
    }
}

fn check_user(config: &Config, findings: &Findings) {
    if config.process.user.is_some() && !config.layout.napi_cpus.is_empty() {
        let message = "layout.napi_cpus requires root and cannot be combined with process.user";
        findings.conflict(&["process.user", "layout.napi_cpus"], message);
    }
}

fn check_ports(config: &Config, findings: &Findings) {
    let Config { listen, admin, tcp, .. } = config;
    let overlap =
        listen.tcp_address == admin.address || listen.tcp_address.is_unspecified() || admin.address.is_unspecified();
    if tcp.enabled && admin.enabled && overlap && admin.port != 0 && admin.port == listen.tcp_port {
        findings.conflict(
            &["listen.tcp_port", "admin.port"],
            format!("TCP port {} is configured for both events and the admin server", admin.port),
        );
    }
}

/// Checks that the inputs' ports are not used elsewhere, and that the frame size limit fits the largest datagram.
fn check_inputs(config: &Config, findings: &Findings) {
    let Config { listen, admin, tcp, limits, inputs, .. } = config;
    for (index, input) in inputs.iter().enumerate() {
        let taken = [
            (input.udp_port, listen.udp_port, true, "udp_port", "listen.udp_port"),
            (input.tcp_port, listen.tcp_port, tcp.enabled, "tcp_port", "listen.tcp_port"),
            (input.tcp_port, admin.port, admin.enabled, "tcp_port", "admin.port"),
        ];
        for (port, other, is_used, key, other_key) in taken {
            if is_used && port == Some(other) {
                let message = format!("port {other} is configured twice, for input {} and as {other_key}", input.name);
                findings
                    .conflict(&[&format!("inputs[{index}].{key}"), &format!("inputs[{index}]"), other_key], message);
            }
        }
        if input.tcp_port.is_some() && !tcp.enabled {
            let message = format!("input {} needs TCP, but tcp.enabled is false", input.name);
            findings.conflict(&[&format!("inputs[{index}].tcp_port"), "tcp.enabled"], message);
        }
    }
    if !inputs.is_empty() && limits.frame_bytes < INPUT_FRAME_BYTES {
        let message = format!(
            "inputs need a frame size limit of at least {INPUT_FRAME_BYTES} bytes to fit the largest datagram and \
             its topic"
        );
        findings.conflict(&["inputs", "limits.frame_bytes"], message);
    }
}

fn check_thresholds(config: &Config, findings: &Findings) {
    let dropping = config.control.dropping.by_input();
    let emergency = config.control.emergency.by_input();
    for ((input, dropping), (_, emergency)) in dropping.into_iter().zip(emergency) {
        let (Some(dropping), Some(emergency)) = (dropping, emergency) else {
            continue;
        };
        let key = |state: &str, end: &str| format!("control.{state}.{input}.{end}");
        if emergency.enter <= dropping.enter {
            let message = format!(
                "the `enter` threshold for `emergency` ({}) must be higher than that for `dropping` ({})",
                emergency.enter, dropping.enter
            );
            findings.conflict(&[&key("dropping", "enter"), &key("emergency", "enter")], message);
        }
        if emergency.leave < dropping.leave {
            let message = format!(
                "the `leave` threshold for `emergency` ({}) must be at least that for `dropping` ({})",
                emergency.leave, dropping.leave
            );
            findings.conflict(&[&key("dropping", "leave"), &key("emergency", "leave")], message);
        }
    }
}

fn check_layout(config: &Config, findings: &Findings) {
    let layout = &config.layout;
    match (layout.mode == LayoutMode::Explicit, layout.runners.is_empty()) {
        (true, true) => findings.conflict(&["layout.mode"], "explicit mode requires layout.runners"),
        (false, false) => findings.conflict(
            &["layout.mode", "layout.runners"],
            format!("runners require explicit mode, but the mode is {}", layout.mode),
        ),
        _ => {}
    }
    if let Some(key) = config.key_against_shards().filter(|_| layout.shards != super::Layout::AUTO) {
        let message = format!(
            "a shard is one thread with one dispatcher and one worker per class; remove layout.shards or {key}"
        );
        findings.conflict(&["layout.shards", key], message);
    }
    for (index, runner) in layout.runners.iter().enumerate() {
        for (position, pattern) in runner.agents.iter().enumerate() {
            if let Some((kind, number)) = pattern.numbered()
                && let Some((count, key)) = agent_count(config, kind)
                && number >= count
            {
                findings.conflict(
                    &[&format!("layout.runners[{index}].agents[{position}]")],
                    if count == 0 {
                        format!("there is no {pattern} because {key} is false")
                    } else {
                        format!("there is no {pattern}: {key} is {count}, and agents are numbered from 0")
                    },
                );
            }
        }
    }
    if layout.mode == LayoutMode::Explicit && !layout.runners.is_empty() {
        check_all_placed(config, findings);
    }
}

/// Checks that every agent is assigned to a thread. XDP agents are checked at startup instead, when the number of NIC
/// queues is known.
fn check_all_placed(config: &Config, findings: &Findings) {
    let numbered = NUMBERED_KINDS.into_iter().filter_map(|kind| Some((kind, agent_count(config, kind)?.0)));
    let names = numbered.flat_map(|(kind, count)| (0..count).map(move |number| format!("{kind}-{number}")));
    // With a data directory, the dead letter agent runs on the log writer's thread.
    let dead_letter = config.storage.directory.is_none().then(|| "dead-letter".to_owned());
    for name in names.chain(dead_letter) {
        if config.layout.runner_of(&name).is_none() {
            findings.conflict(
                &["layout.runners"],
                format!("agent {name} is not assigned to a runner; add it to one, or use `*` for all remaining agents"),
            );
        }
    }
}

/// Returns the number of agents of a kind and the key that sets it, or `None` if the number depends on the machine.
fn agent_count(config: &Config, kind: &str) -> Option<(u32, &'static str)> {
    match kind {
        "udp" => Some((config.udp.sockets, "udp.sockets")),
        "tcp" if !config.tcp.enabled => Some((0, "tcp.enabled")),
        "tcp" => Some((config.tcp.agents, "tcp.agents")),
        "dispatcher" => Some((config.dispatchers, "dispatchers")),
        "realtime" => Some((config.workers.realtime, "workers.realtime")),
        "transactional" => Some((config.workers.transactional, "workers.transactional")),
        "batch" => Some((config.workers.batch, "workers.batch")),
        _ => None,
    }
}
