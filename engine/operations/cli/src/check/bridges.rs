//! Has the gateway check the bridges of a configuration.

use std::io;
use std::path::Path;
use std::process::{Child, Command};

use eventstream_bridging::{BridgeOutline, EngineSettings, GatewayProcess, InputTopics, Request, Review};
use eventstream_config::{Config, LogFormat, load_users};
use eventstream_server::publish::own_address;

use super::feeds::Feed;
use super::{decoding, fields};

/// Returns the request that checks the bridges and routers in the engine's file, or `None` if it has none.
pub fn request(config: &Config, path: Option<&Path>) -> Result<Option<Request>, String> {
    let Some((text, path)) = config.gateway_text().zip(path) else { return Ok(None) };
    let needs = [(config.storage.directory.is_some(), "storage.directory"), (config.tcp.enabled, "tcp.enabled")];
    if let Some((_, key)) = needs.iter().find(|(is_set, _)| !is_set && config.bridges.file_text().is_some()) {
        return Err(format!("{}: they read the event log over TCP, so set {key}", config.places.of("bridges")));
    }
    // The engine reports a users file that it cannot read.
    let users = config.access.users_file.as_ref().and_then(|file| load_users(file).ok());
    let has_only_named_users = users.is_some_and(|users| users.iter().all(|user| &*user.name != "anonymous"));
    let engine = EngineSettings {
        address: own_address(config.listen.tcp_address, config.listen.tcp_port).to_string(),
        needs_tls: config.tls.is_on(),
        // A file that relied on `allow_anonymous` must still start its inputs. Its bridges then report the refusal.
        needs_credentials: has_only_named_users && !config.access.ignores_allow_anonymous(),
        logs_json: config.log.format == LogFormat::Json,
        ..EngineSettings::default()
    };
    let inputs = input_topics(config);
    Ok(Some(Request { path: path.to_owned(), text: Some(text.to_owned()), engine, inputs, ..Request::default() }))
}

pub(crate) fn input_topics(config: &Config) -> InputTopics {
    let mut topics = InputTopics::default();
    for Feed { input, topic, .. } in Feed::all(config) {
        topics.add(&topic, &input.name, input.port(), input.decoding.is_some());
    }
    topics
}

/// Returns the user who will run the bridges, if the file names one or belongs to the packages' services.
pub fn writing_user(config: &Config, request: &Request) -> Option<String> {
    let is_packaged = ["/etc/eventstream", "/etc/eventstream-gateway"].iter().any(|it| request.path.starts_with(it));
    let of_service =
        (is_packaged && Path::new("/run/systemd/system").exists()).then(|| "eventstream-gateway".to_owned());
    config.process.user.clone().filter(|_| request.text.is_some()).or(of_service)
}

/// The inner error means that the bridges are invalid, and the outer one that the gateway could not check them.
pub fn review(
    request: &Request,
    spawn: impl FnOnce(Command) -> io::Result<Child>,
) -> Result<Result<Review, String>, String> {
    GatewayProcess::start(request, spawn)?.receive()
}

/// Returns the gateway's warnings, and those that follow from the inputs, whose lookup tables must be loaded.
pub fn warnings(config: &Config, path: &Path, review: &Review) -> Vec<String> {
    let feeds = Feed::all(config);
    let own = review.bridges.iter().flat_map(|bridge| fields::warnings(config, &feeds, bridge));
    let own = own.chain(review.bridges.iter().flat_map(|bridge| decoding::warnings(&feeds, bridge)));
    let own = own.chain(review.bridges.iter().filter_map(|bridge| overlap_warning(config, review, bridge)));
    super::distinct(review.warnings.iter().cloned().chain(own).map(|warning| format!("{}: {warning}", path.display())))
}

/// Returns the warning for a bridge without `stream`, if another one sends one of its streams to the same target.
pub(crate) fn overlap_warning(config: &Config, review: &Review, bridge: &BridgeOutline) -> Option<String> {
    if bridge.stream.is_some() || !bridge.reads_all_streams {
        return None;
    }
    let feeds = Feed::all(config);
    let mut alike = review.bridges.iter().filter(|it| {
        it.target == bridge.target && it.path_hash == bridge.path_hash && it.condition == bridge.condition
    });
    let other = alike.find(|other| {
        let mut shared = feeds.iter().filter(|feed| feed.reaches(&bridge.filter) && feed.reaches(&other.filter));
        shared.any(|feed| other.stream.as_deref() == Some(feed.streams(config)[0]))
    })?;
    let (name, other) = (&bridge.name, &other.name);
    Some(format!("bridge {name}: without `stream`, it can repeat the events of bridge {other}; set its `stream`"))
}
