//! Describes a configuration in plain lines: what listens where, who may send, what is stored, and where it goes.

use std::net::SocketAddr;
use std::time::Duration;

use eventstream_bridging::BridgeOutline;
use eventstream_config::{Config, Input, Senders, Tls};
use eventstream_control::topology::size;
use eventstream_metrics::seconds_text;

use super::feeds::Feed;

const DAY_S: u64 = 86_400;

pub fn lines(config: &Config, bridges: &[BridgeOutline]) -> Vec<String> {
    let mut lines = Vec::from_iter(config.inputs.iter().flat_map(|one| input(config, one, bridges)));
    lines.extend(ports(config).into_iter().chain(storage(config)));
    for BridgeOutline { name, filter, condition, target, .. } in bridges {
        let condition = condition.as_ref().map(|text| format!(" where `{text}`")).unwrap_or_default();
        let text = format!("bridge {name} sends {filter}{condition} to {}", target.replace('\n', "\n  "));
        lines.extend(text.lines().map(str::to_owned));
    }
    lines
}

fn list<T: ToString>(items: impl IntoIterator<Item = T>) -> String {
    Vec::from_iter(items.into_iter().map(|item| item.to_string())).join(", ")
}

fn senders(allow: &Senders) -> String {
    match allow.networks() {
        _ if allow.is_all() => "any host that reaches it may send".to_owned(),
        [] => "no host may send".to_owned(),
        _ if *allow == Senders::loopback() => "only this host may send".to_owned(),
        networks => format!("only {} may send", list(networks)),
    }
}

fn input(config: &Config, input: &Input, bridges: &[BridgeOutline]) -> Vec<String> {
    let needs_certificate = input.stream.tls.as_ref().is_some_and(|tls| tls.client_ca_file.is_some());
    let certificate = if needs_certificate { ", with a client certificate" } else { "" };
    let mut lines = vec![format!("{}; {}{certificate}", config.describe_input(input), senders(&input.allow))];
    lines.extend(input.copy_to.iter().map(|copy| format!("  copies datagrams to {}", copy.address)));
    let condition = input.decoding.as_ref().and_then(|decoding| decoding.filter.as_ref());
    lines.extend(condition.map(|text| format!("  drops records unless `{}`", text.trim().replace('\n', " "))));
    for feed in Feed::of_input(config, input) {
        let readers = list(bridges.iter().filter(|bridge| feed.reaches(&bridge.filter)).map(|bridge| &bridge.name));
        let outcome = match (feed.is_stored, readers.is_empty()) {
            (false, _) => "NOT stored".to_owned(),
            (true, true) => "stored, and read by no bridge".to_owned(),
            (true, false) => format!("stored, and read by: {readers}"),
        };
        lines.push(format!("  {} on the topic {}: {outcome}", feed.description, feed.topic));
    }
    lines
}

fn ports(config @ Config { listen, tcp, tls, admin, access, .. }: &Config) -> Vec<String> {
    let login = |tls: &Tls| match () {
        () if access.is_open() => "no token is needed",
        () if access.is_on() => "the users file sets the permissions",
        () if tls.client_ca_file.is_some() => "a client certificate is needed",
        () => "only for this host, and events only for root, the engine's group and eventstream-readers",
    };
    let mut lines = Vec::new();
    let mut add = |is_on: bool, what: &str, address, port, who: &str| {
        lines.extend(is_on.then(|| format!("{what} {}; {who}", SocketAddr::new(address, port))));
    };
    add(true, "native events arrive on udp", listen.udp_address, listen.udp_port, &senders(&config.native_senders()));
    let clients = if tls.is_on() { "clients connect to tls" } else { "clients connect to tcp" };
    add(tcp.enabled, clients, listen.tcp_address, listen.tcp_port, login(tls));
    let login =
        if config.hides_event_data() { "without users, other hosts see no event data" } else { login(&admin.tls) };
    add(admin.enabled, "the web page and metrics are on", admin.address, admin.port, login);
    lines
}

fn storage(config @ Config { storage, cluster, .. }: &Config) -> Vec<String> {
    let Some(directory) = &storage.directory else {
        return vec!["nothing is stored, because storage.directory is not set".to_owned()];
    };
    let topics = if cluster.spares_realtime() { "every stored topic".to_owned() } else { list(cluster.filters()) };
    let mut lines = Vec::from_iter(cluster.is_on().then(|| format!("the cluster replicates {topics}")));
    let has_rest = !cluster.filters().iter().any(|filter| filter.as_str() == "#");
    let rest = if storage.streams.is_empty() && !cluster.is_on() { "events" } else { "other events" };
    let streams = storage.streams.iter().map(|stream| (list(&stream.topics), &stream.policy));
    let main = cluster.is_on().then(|| config.main_stream_policy());
    let replicated = main.iter().map(|policy| ("replicated events".to_owned(), policy));
    for (topics, policy) in streams.chain(replicated).chain(has_rest.then(|| (rest.to_owned(), &storage.policy))) {
        let age = policy.retention_age.map(|age| format!("for {}, or ", age_text(age))).unwrap_or_default();
        lines.push(format!(
            "{} keeps {topics} {age}until they exceed {}",
            directory.display(),
            size(policy.retention_bytes)
        ));
    }
    lines
}

pub(crate) fn age_text(age: Duration) -> String {
    match age.as_secs() {
        seconds if seconds >= 2 * DAY_S && seconds % DAY_S == 0 => format!("{} days", seconds / DAY_S),
        seconds => seconds_text(seconds as f64),
    }
}
