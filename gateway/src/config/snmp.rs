//! Configuration of the routers that are polled by SNMP.

use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;

use eventstream_settings::{
    Item, Kind, Settings as _, Shape, Text, Written, list, nullable, range, section, settings, text, words,
};

use super::kinds::{PATH, STRING};
use super::target::missing_feature;

/// Each router has a socket while it is polled. A process can usually open 1,024 files.
const ROUTERS_MAX: usize = 900;
const PORT: u16 = 161;
const EXPORTER: Text<IpAddr> = text("an IP address", |text| {
    text.parse().map(|address: IpAddr| address.to_canonical()).map_err(|_| format!("{text:?} is not an IP address"))
});

settings! {
    #[derive(Clone, Debug)]
    pub struct Snmp {
        /// The routers to poll. An address alone stands for `{exporter: ADDRESS}`.
        pub routers: Vec<Router> => list(ROUTERS_MAX, "routers", OneRouter).each(Router::check_unique), required;
        /// The SNMPv2c community, for routers without their own credentials.
        community: Option<String> => nullable(STRING);
        /// File with that community, to keep it out of the configuration.
        community_file: Option<PathBuf> => nullable(PATH);
        /// The SNMPv3 user, for routers without their own credentials.
        v3: Option<User> => nullable(section());
        /// Absolute path of the CSV table to write. Every user who can enter its directory can read it.
        /// Its columns are `exporter`, `index`, `name` (ifName or ifDescr), `description` (ifAlias) and `speed`. If
        /// `snmp` is in a gateway's own file, look it up as an `optional` table, with `key_columns` and `types`.
        pub file: PathBuf = "/var/cache/eventstream-gateway/interfaces.csv".into() => PATH;
        /// Time between two polls of a router. After a failure, it is at most a minute.
        pub interval as "interval_ms": Duration = Duration::from_secs(600) => range(100, 86_400_000, "ms");
        /// Timeout for one request, which is tried three times.
        pub timeout as "timeout_ms": Duration = Duration::from_secs(3) => range(10, 60_000, "ms");
    }
    then Self::complete;
}

settings! {
    #[derive(Clone, Debug)]
    pub struct Router {
        /// The `exporter` field of the router's flows.
        pub exporter: IpAddr = [0; 4].into() => EXPORTER, required;
        /// The host name or address of its SNMP agent, optionally with a port.
        address: Option<String> => nullable(text("a host", with_port)), defaults_to("`exporter`, and port 161");
        /// Its SNMPv2c community.
        pub community: Option<String> => nullable(STRING);
        /// File with that community.
        pub community_file: Option<PathBuf> => nullable(PATH);
        /// Its SNMPv3 user.
        pub v3: Option<User> => nullable(section());
    }
}

settings! {
    #[derive(Clone, Debug)]
    pub struct User {
        /// The user's name.
        pub username: String => STRING, required;
        /// The authentication protocol. Routers call `sha1` SHA.
        pub auth: Authentication = Authentication::Sha1 => Authentication::WORDS, required;
        /// The authentication password.
        pub auth_password: Option<String> => nullable(STRING);
        /// File with that password.
        pub auth_password_file: Option<PathBuf> => nullable(PATH);
        /// The cipher. The `-cisco` variants extend a short key as Cisco does, and the others as Net-SNMP does.
        pub privacy: Privacy = Privacy::Aes128 => Privacy::WORDS;
        /// The privacy password.
        pub privacy_password: Option<String> => nullable(STRING);
        /// File with that password.
        pub privacy_password_file: Option<PathBuf> => nullable(PATH);
    }
    then Self::check;
}

words! {
    Authentication {
        Md5 = "md5",
        Sha1 = "sha1",
        Sha224 = "sha224",
        Sha256 = "sha256",
        Sha384 = "sha384",
        Sha512 = "sha512",
    }
}

words! {
    Privacy {
        None = "none",
        Aes128 = "aes128",
        Aes192 = "aes192",
        Aes256 = "aes256",
        Aes192Cisco = "aes192-cisco",
        Aes256Cisco = "aes256-cisco",
    }
}

fn with_port(text: &str) -> Result<String, String> {
    if let Ok(address) = text.parse().or_else(|_| text.parse().map(|address| SocketAddr::new(address, PORT))) {
        return Ok(address.to_string());
    }
    let (host, port) = text.split_once(':').map_or((text, Ok(PORT)), |(host, port)| (host, port.parse()));
    let is_name = !host.is_empty() && host.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-._".contains(&byte));
    let address = port.ok().filter(|_| is_name).map(|port| format!("{host}:{port}"));
    address.ok_or_else(|| "expected a host with an optional port, such as core1 or [2001:db8::1]:161".to_owned())
}

/// The kind of a router: its address, or a mapping.
struct OneRouter;

impl Kind<Router> for OneRouter {
    fn read(&self, item: &Item<'_>, _: Option<&Router>) -> Option<Router> {
        match item.text() {
            Some(_) => EXPORTER.read(item, None).map(|exporter| Router { exporter, ..Router::initial() }),
            None => section().read(item, None),
        }
    }

    fn write(&self, _: &Router) -> Written {
        Written::Absent
    }

    fn shape(&self, _: Option<&Router>) -> Shape {
        Shape::text("an IP address").or(section::<Router>().shape(None))
    }
}

impl Snmp {
    /// Checks the section, and gives its credentials to the routers that have none.
    fn complete(&mut self, item: &Item<'_>) {
        if cfg!(not(feature = "snmp")) {
            item.error(missing_feature("snmp"));
        }
        if !self.file.is_absolute() || self.file.file_name().is_none() {
            item.key("file").error("must be the absolute path of a file");
        }
        let entries = item.key("routers");
        if item.has("routers") && entries.items().next().is_none() {
            entries.error("list at least one router, or remove `snmp`");
        }
        for (router, entry) in self.routers.iter_mut().zip(entries.items()) {
            if router.credential_count() == 0 {
                (router.community, router.community_file) = (self.community.clone(), self.community_file.clone());
                router.v3 = self.v3.clone();
            }
            if router.credential_count() != 1 {
                entry.error("needs exactly one of `community`, `community_file` and `v3`, here or under `snmp`");
            }
        }
    }
}

impl Router {
    /// Returns the host and port of the agent.
    pub fn address(&self) -> String {
        self.address.clone().unwrap_or_else(|| SocketAddr::new(self.exporter, PORT).to_string())
    }

    fn credential_count(&self) -> usize {
        [self.community.is_some(), self.community_file.is_some(), self.v3.is_some()].map(usize::from).iter().sum()
    }

    fn check_unique(&mut self, item: &Item<'_>, earlier: &[Self]) {
        if earlier.iter().any(|other| other.exporter == self.exporter) {
            item.error(format!("the exporter {} is listed twice", self.exporter));
        }
    }
}

impl User {
    fn check(&mut self, item: &Item<'_>) {
        if self.auth_password.is_some() == self.auth_password_file.is_some() {
            item.error("needs exactly one of `auth_password` and `auth_password_file`");
        }
        let ways =
            [self.privacy_password.is_some(), self.privacy_password_file.is_some(), self.privacy == Privacy::None];
        if ways.into_iter().filter(|is_set| *is_set).count() != 1 {
            item.error("needs exactly one of `privacy_password`, `privacy_password_file` and `privacy: none`");
        }
    }
}

#[cfg(all(test, feature = "snmp"))]
mod tests {
    use crate::config::Config;

    #[test]
    fn errors_have_the_rule_and_position_but_no_secret() {
        for (keys, rule) in [
            ("routers: ['::1']", "routers[0]: needs exactly one of `community`"),
            ("community: hunter2, routers: []", "at least one router"),
            ("community: hunter2, routers: [core1]", "not an IP address"),
            ("community: hunter2, routers: [127.0.0.1, '::ffff:127.0.0.1']", "listed twice"),
            ("community: hunter2, routers: [{exporter: '::1', address: 'a:b'}]", "optional port"),
            ("community: hunter2, routers: ['::1'], file: a.csv", "absolute"),
            ("v3: {username: a, auth: sha1, auth_password: hunter2}, routers: ['::1']", "`privacy: none`"),
        ] {
            let error = Config::parse(&format!("engine: {{address: 'a:1'}}\nsnmp: {{{keys}}}")).unwrap_err();
            assert!(error.contains(rule) && error.contains("line 2") && !error.contains("hunter2"), "{error}");
        }
    }
}
