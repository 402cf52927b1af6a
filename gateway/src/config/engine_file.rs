//! Reads the sections `bridges` and `gateway` of the engine's file. Variables in other sections are not expanded.

use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, Hash};
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;

use eventstream_bridging::{BridgePlan, Request};
use eventstream_settings::Settings as _;
use eventstream_text::yaml::{Entry, Lookup, Node, Position, Value};

use super::properties::Destination;
use super::{Bridge, Config, Engine, TlsFiles, file_version};

/// The facts about a bridge in the engine's file, besides its settings. A reload restarts it if they change.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Origin {
    /// The hash of its text, and of the versions of its certificates and other files.
    pub fingerprint: u64,
    /// The hash of the text of `target`.
    pub target_fingerprint: u64,
    pub plan: BridgePlan,
    pub holder: Option<u64>,
    pub is_in_cluster: bool,
    /// The reason why its settings are invalid. It may then have only a name, a group and a filter.
    pub error: Option<String>,
    /// A bridge in the same file with the same group, but another filter.
    pub rival: Option<String>,
}

impl Origin {
    pub fn may_start(&self) -> bool {
        self.error.is_none() && self.plan.wait_reason.is_none()
    }
}

fn hash(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns the usual places of the system's CAs.
pub fn system_ca_paths() -> impl Iterator<Item = PathBuf> {
    let usual = ["/etc/ssl/certs", "/etc/ssl/certs/ca-certificates.crt", "/etc/pki/tls/certs/ca-bundle.crt"];
    let chosen = ["SSL_CERT_FILE", "SSL_CERT_DIR"].into_iter().filter_map(std::env::var_os);
    chosen.map(PathBuf::from).chain(usual.map(PathBuf::from))
}

impl Config {
    pub fn of_engine_file(request: &Request, text: &str, lookup: Lookup<'_>) -> Result<Self, String> {
        Self::read(request, text, lookup, None)
    }

    /// Like [`of_engine_file`](Self::of_engine_file), but an invalid bridge only gets an error in its [`Origin`].
    pub fn of_valid_bridges(request: &Request, text: &str, lookup: Lookup<'_>) -> Result<Self, String> {
        let Request { engine, plans, .. } = request;
        let document = eventstream_settings::parse(text, true).map_err(|error| error.to_string())?;
        let nodes = match document.child("bridges").map(|node| &node.value) {
            Some(Value::List(nodes)) => &nodes[..],
            _ => &[],
        };
        let mut config = Self::read(request, text, lookup, None).or_else(|error| {
            let each = Vec::from_iter((0..nodes.len()).map(|index| Self::read(request, text, lookup, Some(index))));
            let valid = each.iter().flatten().next().filter(|_| each.iter().any(Result::is_err)).ok_or(error)?.clone();
            let bridge = |(read, node): (Result<Self, String>, &Node<'_>)| {
                read.map(|mut config| config.bridges.remove(0)).unwrap_or_else(|error| {
                    let [name, filter, group] =
                        ["name", "filter", "group"].map(|key| Some(node.child(key)?.scalar(text)));
                    let (name, filter) = (name.unwrap_or_default(), filter.unwrap_or_default());
                    let origin = Origin { error: Some(error), ..Origin::default() };
                    Bridge { name, filter, group, origin, is_in_engine_file: true, ..Bridge::initial() }
                })
            };
            Ok::<_, String>(Self { bridges: each.into_iter().zip(nodes).map(bridge).collect(), ..valid })
        })?;
        config.find_rivals();
        for Bridge { origin, .. } in &mut config.bridges {
            if let Some(name) = &origin.rival {
                let error = format!("bridge {name} has the same group, but another filter; give each its own `group`");
                origin.error.get_or_insert(error);
            }
        }
        config.finishing.clone_from(&request.finishing);
        config.fingerprint = hash((engine, document.child("gateway").map(|node| node.fingerprint(text))));
        for (Bridge { target, origin, .. }, node) in config.bridges.iter_mut().zip(nodes) {
            let Destination { files, tls, .. } = target.destination();
            let files = tls.iter().chain(&config.engine.tls).flat_map(TlsFiles::files).chain(files);
            let uses_system_cas = tls.iter().chain(&config.engine.tls).any(|tls| tls.ca_file.is_none());
            let paths = files.map(|(_, path)| path.to_owned()).chain(system_ca_paths().filter(|_| uses_system_cas));
            let versions = paths.map(|path| file_version(&path));
            origin.fingerprint = hash((node.fingerprint(text), Vec::from_iter(versions), origin.error.is_some()));
            origin.target_fingerprint = hash(node.child("target").map(|target| target.fingerprint(text)));
            (origin.holder, origin.is_in_cluster) = (engine.holder, engine.is_in_cluster);
            let name = node.child("name").map(|name| name.scalar(text));
            origin.plan = plans.iter().find(|plan| Some(&plan.name) == name.as_ref()).cloned().unwrap_or_else(|| {
                let wait_reason = engine.holder.map(|_| "the engine has not accepted it; reload the file".to_owned());
                BridgePlan { wait_reason, ..BridgePlan::default() }
            });
        }
        Ok(config)
    }

    /// Finds bridges that would take one position from each other, and move it past each other's events.
    pub(super) fn find_rivals(&mut self) {
        let all = self.bridges.clone();
        for bridge in &mut self.bridges {
            let shares = |it: &&Bridge| (it.group(), it.is_exclusive()) == (bridge.group(), bridge.is_exclusive());
            let rival = all.iter().filter(shares).find(|other| other.filter != bridge.filter);
            bridge.origin.rival = rival.map(|it| it.name.clone());
        }
    }

    /// Reads all bridges, or `only` the one with this index.
    fn read(request: &Request, text: &str, lookup: Lookup<'_>, only: Option<usize>) -> Result<Self, String> {
        let Request { path, engine, .. } = request;
        let document = eventstream_settings::parse(text, true).map_err(|error| error.to_string())?;
        let (Value::Map(sections), mut entries) = (document.value, Vec::new()) else {
            return Err("expected a mapping".to_owned());
        };
        for section in sections {
            match (&*section.key, section.node.value) {
                ("bridges", mut value) => {
                    if let (Value::List(nodes), Some(index)) = (&mut value, only) {
                        *nodes = vec![nodes.remove(index)];
                    }
                    entries.push(Entry { node: Node::new(section.node.at, value), ..section });
                }
                ("gateway", Value::Map(inner)) => entries.extend(inner),
                ("gateway", Value::Null) => {}
                ("gateway", _) => return Err(format!("line {}: gateway: expected a mapping", section.at.line)),
                _ => {}
            }
        }
        let mut document = Node::new(Position::START, Value::Map(entries.into()));
        let is_public = path.metadata().is_ok_and(|metadata| metadata.mode() & 0o004 != 0);
        let secret = find_secret("", &document).filter(|_| is_public).map(|Position { line, column }| {
            format!(
                "line {line}, column {column}: every user of this host can read this secret; use a key that ends \
                 in `_file` or an environment variable, or let only the engine's and the gateway's users read the file"
            )
        });
        set_default(&mut document, &["engine", "address"], &engine.address);
        set_default(&mut document, &["log", "format"], if engine.logs_json { "json" } else { "text" });
        let (config, warnings) = eventstream_settings::read_redacted(document, text, lookup)
            .map_err(|error| error.to_string().replacen("bridges[0]", &format!("bridges[{}]", only.unwrap_or(0)), 1))?;
        let mut config = Self::complete((config, warnings.iter().map(ToString::to_string).chain(secret).collect()))?;
        config.bridges.iter_mut().for_each(|bridge| bridge.is_in_engine_file = true);
        if config.bridges.is_empty() {
            return Ok(config);
        }
        let Engine { token_file, tls, .. } = &config.engine;
        if engine.needs_tls && tls.is_none() {
            return Err("gateway.engine.tls: the engine's port uses TLS, so its bridges need this key".to_owned());
        }
        if engine.needs_credentials && token_file.is_none() && tls.as_ref().is_none_or(|tls| tls.cert_file.is_none()) {
            return Err("gateway.engine.token_file: the engine authenticates its clients, so its bridges need this \
                        key or a client certificate; see docs/bridges.md"
                .to_owned());
        }
        Ok(config)
    }
}

/// Sets the value at `path`, unless the document has one.
fn set_default<'a>(node: &mut Node<'a>, path: &[&'a str], default: &'a str) {
    let (mut entries, key) = match (&mut node.value, path.first()) {
        (Value::Null, None) => return node.value = Value::Text(default.into()),
        (Value::Null, Some(key)) => (Vec::new(), *key),
        (Value::Map(entries), Some(key)) => (std::mem::take(entries).into_vec(), *key),
        _ => return,
    };
    let index = entries.iter().position(|entry| entry.key == key).unwrap_or_else(|| {
        entries.push(Entry { key: key.into(), at: node.at, node: Node::new(node.at, Value::Null) });
        entries.len() - 1
    });
    set_default(&mut entries[index].node, &path[1..], default);
    node.value = Value::Map(entries.into());
}

/// Finds a credential that is written out in a URL, a header, or the settings of Kafka or SNMP.
fn find_secret(key: &str, node: &Node<'_>) -> Option<Position> {
    let is_literal = |node: &Node<'_>| !matches!(&node.value, Value::Text(text) if text.contains("${"));
    match &node.value {
        Value::Map(entries) if ["headers", "settings"].contains(&key) => entries.iter().find_map(|entry| {
            let endings = ["authorization", "password", "secret", "token", "key", "key.pem"];
            let is_secret = endings.iter().any(|ending| entry.key.to_ascii_lowercase().ends_with(ending));
            (is_secret && is_literal(&entry.node)).then_some(entry.node.at)
        }),
        Value::Map(entries) => entries.iter().find_map(|entry| find_secret(&entry.key, &entry.node)),
        Value::List(items) => items.iter().find_map(|item| find_secret(key, item)),
        Value::Null => None,
        _ if ["community", "auth_password", "privacy_password"].contains(&key) => is_literal(node).then_some(node.at),
        Value::Text(url) if key == "url" && is_literal(node) => {
            let user = url.split_once("://").and_then(|(_, rest)| rest.rsplit_once('@'));
            let has_parameter = ["password=", "token=", "&p=", "?p="].iter().any(|name| url.contains(name));
            (has_parameter || user.is_some_and(|(user, _)| user.contains(':'))).then_some(node.at)
        }
        _ => None,
    }
}
