//! Applies the reloadable settings of a new configuration.
//!
//! - **Invariant**: all validation happens before any change is applied.

use std::time::Duration;

use eventstream_config::{Config, diff_reload, refused_move};
use eventstream_core::clock::unix_now;
use eventstream_replication::{PeerCertificates, load_peers};
use eventstream_server::access::Directory;
use eventstream_server::tls::{Prepared, TlsStatus};

use super::restart::connections::read_waiting;
use super::socket_moves::SocketMoves;
use super::{ControlPlane, ControlState, ReloadError};
use crate::engine::wiring::dead_letters::omit_payloads;
use crate::engine::wiring::disk_space::warn_if_disk_is_too_small;
use crate::engine::wiring::inputs::Occasion;
use crate::engine::wiring::topics::topic_entries;
use crate::topology::disk_budget::refit_defaults;

const LOG_TARGET: &str = "eventstream::engine::shared::reload";

/// Maximum time that a reload waits for the ingest agents to switch to new inputs.
const INPUTS_TIMEOUT: Duration = Duration::from_secs(1);

/// The outcome of a reload that has been applied.
#[derive(Debug)]
pub struct Reloaded {
    /// The changed settings that need a restart.
    pub restart_keys: Vec<String>,
    /// Set if a thread may still have the previous inputs, or if a part is still down.
    pub warning: Option<String>,
}

/// The current contents of the certificate and user files, which may have changed even if their paths have not.
#[derive(Default)]
struct Files {
    certificates: Option<Prepared>,
    admin_certificates: Option<Prepared>,
    cluster_certificates: Option<PeerCertificates>,
    users: Option<Directory>,
}

pub(super) fn reload(plane: &ControlPlane, config: Config) -> Result<Reloaded, ReloadError> {
    let mut guarded = plane.lock();
    let result = apply(plane, &mut guarded, config);
    omit_payloads(&plane.observers.omitted_payloads, &[&guarded.config]);
    result
}

fn apply(plane: &ControlPlane, guarded: &mut ControlState, mut config: Config) -> Result<Reloaded, ReloadError> {
    if plane.run.descriptors.is_handed_over() {
        return Err(ReloadError("the engine is restarting; reload the new process instead".into()));
    }
    if config.listen.udp_port == 0 {
        // Port 0 means any free port, so keep the current one.
        config.listen.udp_port = guarded.config.listen.udp_port;
    }
    refit_defaults(&mut config, &guarded.config);
    let diff = diff_reload(&guarded.config, &config);
    // The `batch` section is not reloadable, so topics without their own window settings keep the defaults from
    // startup.
    let config = Config { batch: guarded.config.batch.clone(), ..config };
    guarded.topics.check(&config).map_err(ReloadError)?;
    if let Some(why) = refused_move(&guarded.config, &config) {
        return Err(ReloadError(why));
    }
    let files = read_files(plane, &config, guarded).map_err(ReloadError)?;
    read_waiting(guarded);
    // A new input can cause dead letters as soon as it opens.
    omit_payloads(&plane.observers.omitted_payloads, &[&guarded.config, &config]);
    let has_new_senders = config.udp.allow != guarded.config.udp.allow;
    let has_down_inputs = !guarded.pipeline.inputs.down.errors.is_empty();
    if config.inputs != guarded.config.inputs || has_new_senders || has_down_inputs {
        // Keep the other settings that affect inputs as they are, because changing them needs a restart.
        let mut inputs =
            Config { inputs: config.inputs.clone(), places: config.places.clone(), ..guarded.config.clone() };
        inputs.udp.allow.clone_from(&config.udp.allow);
        let (mut warnings, logged) = (config.warnings(), config.table_warnings());
        warnings.retain(|warning| !logged.contains(warning));
        let ControlState { pipeline, config, .. } = &mut *guarded;
        let nics = &mut pipeline.interface.nics;
        pipeline.inputs.change(&config.inputs, &inputs, nics, Occasion::Reload).map_err(ReloadError)?;
        for input in inputs.inputs.iter().filter(|input| !config.inputs.contains(input)) {
            tracing::info!(target: LOG_TARGET, "{}", inputs.describe_input(input));
        }
        config.udp.allow = inputs.udp.allow;
        config.inputs = inputs.inputs;
        // The sockets keep their number and size until a restart, but the host's limit may have changed.
        config.places.udp_memory = inputs.places.udp_memory;
        warnings.extend(config.socket_buffer_warning().filter(|warning| !warnings.contains(warning)));
        warnings.iter().for_each(|warning| tracing::warn!(target: LOG_TARGET, "{warning}"));
        SocketMoves::start(plane, guarded, None).finish(plane, &guarded.pipeline);
    } else {
        // The inputs' certificate files may have been renewed.
        let certificates = guarded.pipeline.inputs.read_certificates(&config, Occasion::Reload).map_err(ReloadError)?;
        guarded.pipeline.inputs.handshakes.apply(certificates);
    }
    // The inputs must apply to the first message after the reply, also if an earlier reload has changed them.
    let warning = guarded.pipeline.runners.wait_for_ingest(INPUTS_TIMEOUT, "they may still use earlier inputs");
    apply_files(plane, files, guarded);
    let count = guarded.topics.table.publish(&topic_entries(&config));
    guarded.states.controller.configure(&config.control);
    if let Some(apply) = plane.apply_log.get().filter(|_| guarded.config.log != config.log) {
        apply(&config.log);
    }
    // Keep the old values of settings that need a restart, so that every reload reports them until then.
    let before = (guarded.config.storage.clone(), guarded.config.cluster.retention_bytes);
    guarded.config.apply_live_keys(&config);
    if guarded.config.access.is_open() {
        plane.services.peer_rule.open();
    }
    if before != (guarded.config.storage.clone(), guarded.config.cluster.retention_bytes) {
        plane.observers.retention.send((&guarded.config).into());
        plane.services.cluster.iter().for_each(|cluster| cluster.set_retention(&guarded.config));
        warn_if_disk_is_too_small(&guarded.config, None);
    }
    plane.services.searches.reload(&guarded.config);
    tracing::info!(
        target: LOG_TARGET, topics = count, live = ?diff.live, restart = ?diff.restart,
        "configuration reloaded"
    );
    let down = super::parts::down(plane, guarded).into_iter().filter(|part| part.kind == "input");
    let down = down.map(|part| format!("{} is still down: {}", part.name, part.error));
    let warning = warning.into_iter().chain(down).reduce(|all, next| format!("{all}; {next}"));
    Ok(Reloaded { restart_keys: diff.restart.iter().map(ToString::to_string).collect(), warning })
}

/// Applies the users file of the running configuration. Returns whether there is a valid one.
pub(super) fn reload_users(plane: &ControlPlane) -> bool {
    let guarded = plane.lock();
    let Ok(users) = Directory::load(&guarded.config) else { return false };
    apply_files(plane, Files { users: Some(users), ..Files::default() }, &guarded);
    true
}

fn read_files(plane: &ControlPlane, config: &Config, running: &ControlState) -> Result<Files, String> {
    let places = &config.places;
    // A new address takes effect only after a restart.
    let address = running.config.cluster.own_address().unwrap_or_default();
    let read = |current: Option<TlsStatus>, tls: &eventstream_config::Tls, section| {
        let load = |current: TlsStatus| Prepared::load_with(tls, section, places, current.tolerance());
        current.filter(|_| tls.is_on()).map(load).transpose()
    };
    let mut files = Files {
        certificates: read(running.pipeline.background.tls.as_ref().map(|tls| tls.tasks.status()), &config.tls, "tls")?,
        admin_certificates: read(
            plane.services.admin_tls.as_ref().map(|tls| tls.status()),
            &config.admin.tls,
            "admin.tls",
        )?,
        ..Files::default()
    };
    if let Some(node) = plane.services.cluster.as_ref().filter(|node| node.has_tls()) {
        files.cluster_certificates = load_peers(&config.cluster.tls, address, places)?;
        let mut chain = node.certificates().into_iter().filter(|it| it.setting.ends_with("cert_file"));
        let is_valid = chain.all(|it| (it.valid_from_s..=it.expires_s).contains(&(unix_now() / 1_000_000_000)));
        match files.cluster_certificates.as_ref().and_then(|new| new.rejection.clone()) {
            Some(rejection) if is_valid => return Err(rejection),
            Some(rejection) => tracing::warn!(target: LOG_TARGET, "{rejection}"),
            None => {}
        }
    }
    if let Some(access) = plane.services.access.as_ref().filter(|_| config.access.is_on()) {
        files.users =
            Some(if access.failure().is_some() { Directory::load_or_close(config) } else { Directory::load(config)? });
    }
    Ok(files)
}

fn apply_files(plane: &ControlPlane, files: Files, guarded: &ControlState) {
    if let (Some(tls), Some(certificates)) = (&guarded.pipeline.background.tls, files.certificates) {
        tls.tasks.reload(certificates);
    }
    if let (Some(tls), Some(certificates)) = (&plane.services.admin_tls, files.admin_certificates) {
        tls.reload(certificates);
    }
    if let (Some(node), Some(certificates)) = (&plane.services.cluster, files.cluster_certificates) {
        node.use_tls(certificates);
    }
    if let (Some(access), Some(users)) = (&plane.services.access, files.users) {
        access.reload(users);
        // Wake the TCP agents so that they update the permissions of connected clients.
        guarded.pipeline.runners.wake();
    }
}
