//! Tests which clients each port admits, on an engine without users and on the gateway in front of it.

use std::fs;
use std::net::UdpSocket;
use std::process::Command;

use eventstream_client::{Endpoint, Error, Message, Options, Publisher, Subscription};
use eventstream_core::frame::Priority;
use eventstream_support::process::workspace_root;
use eventstream_support::recipe::{ENGINE_FILE, names};
use eventstream_support::testbed::in_namespace;
use eventstream_support::testbed::network::{Network, address};
use eventstream_tests::client::{WAIT_TIMEOUT, event};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup, count, finding};
use eventstream_tests::recipe::Recipe;
use eventstream_tests::serve::Gateway;
use eventstream_tests::users::Users;
use eventstream_tests::{binaries, http, skipped};
use rustix::thread::{Uid, set_thread_res_uid};
use tempfile::TempDir;

use super::subscriber;

pub(super) const NOBODY: u32 = 65_534;
const SEARCH: &str = "/events/data?search=%7B%22filter%22%3A%22%23%22%7D";

const NOTHING: &[&str] = &[];
const METRICS: &[&str] = &["metrics"];
const PUBLISHING: &[&str] = &["tcp publish", "metrics"];
const EVERYTHING: &[&str] = &[
    "tcp publish",
    "tcp subscribe",
    "serve publish",
    "serve subscribe",
    "metrics",
    "statsd page",
    "summaries",
    "page",
];

#[derive(Clone, Copy, Debug)]
enum Client {
    Root,
    LocalUser,
    OtherHost,
    /// Another host, through an HTTP proxy that runs under an account of its own and adds no header.
    PlainProxy,
    /// Another host, through an HTTP proxy that runs as root and adds `X-Forwarded-For`.
    MarkingProxy,
}

/// An engine and its gateway on the first host of a network.
struct Site<'a> {
    network: &'a Network,
    engine: Engine,
    gateway: Gateway,
}

/// Runs `test` on the first of two hosts.
pub(super) fn on_a_network(name: &str, test: impl FnOnce(&Network) + Send) {
    match Network::create(2) {
        Ok(network) => in_namespace(network.namespace(0), || test(&network)).unwrap(),
        Err(error) => skipped(name, &error.to_string()),
    }
}

impl<'a> Site<'a> {
    fn start(network: &'a Network, setup: &Setup, gateway_address: &str) -> Self {
        let engine = setup.start();
        let gateway = Gateway::listening_on(&engine, gateway_address);
        Self { network, engine, gateway }
    }

    /// Runs `work` on a thread of `client`, and passes it the engine's address.
    fn run_as<R: Send>(&self, client: Client, work: impl FnOnce(&str) -> R + Send) -> R {
        let is_remote = matches!(client, Client::OtherHost);
        let run = || {
            if matches!(client, Client::LocalUser | Client::PlainProxy) {
                let nobody = Uid::from_raw(NOBODY);
                set_thread_res_uid(nobody, nobody, nobody).unwrap();
            }
            work(&if is_remote { address(0) } else { "127.0.0.1".to_owned() })
        };
        in_namespace(self.network.namespace(is_remote.into()), run).unwrap()
    }

    /// Tries every TCP port that `client` can use. Returns each attempt, with the error if it failed.
    fn attempts(&self, client: Client) -> Vec<(&'static str, Result<(), String>)> {
        let [tcp, admin, serve] = [self.engine.tcp_port(), self.engine.http_port(), self.gateway.port()];
        let headers =
            Vec::from_iter(matches!(client, Client::MarkingProxy).then_some(("x-forwarded-for", "192.0.2.7")));
        self.run_as(client, |host| {
            let endpoint = Endpoint::new(format!("{host}:{tcp}"));
            let is_reachable = std::net::TcpStream::connect((host, tcp)).map_err(|error| error.to_string());
            let tcp = |attempt: fn(&Endpoint) -> Result<(), Error>| {
                is_reachable.as_ref().map_err(Clone::clone)?;
                attempt(&endpoint).map_err(|error| error.to_string())
            };
            let http = |method, port, path: &str| request(method, &format!("http://{host}:{port}{path}"), &headers);
            let mut attempts = match client {
                Client::PlainProxy | Client::MarkingProxy => Vec::new(),
                _ => vec![
                    ("tcp publish", tcp(publish)),
                    ("tcp subscribe", tcp(|endpoint| subscriber(endpoint, Subscription::new("#")).map(drop))),
                ],
            };
            attempts.extend([
                ("serve publish", http("POST", serve, "/v1/events?topic=tcp")),
                ("serve subscribe", http("GET", serve, "/v1/events?filter=%23")),
                ("metrics", http("GET", admin, "/metrics")),
                ("statsd page", http("GET", admin, "/metrics/statsd")),
                ("summaries", http("GET", admin, "/metrics/summaries")),
                ("page", http("GET", admin, "/events/sources")),
            ]);
            attempts
        })
    }

    fn allowed(&self, client: Client) -> Vec<&'static str> {
        self.attempts(client).into_iter().filter(|(_, result)| result.is_ok()).map(|(name, _)| name).collect()
    }

    /// Returns whether a frame from the other host is accepted. A local user's frame always is.
    fn accepts_remote_datagrams(&self) -> bool {
        let outcomes =
            |report: &_| ["/events/accepted", "/datagrams/socket_source_refused"].map(|it| count(report, it));
        let [accepted, refused] = outcomes(&self.engine.status());
        let port = self.engine.udp_port();
        for client in [Client::OtherHost, Client::LocalUser] {
            let frame = event(Priority::Low, "udp", b"1");
            self.run_as(client, |host| UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&frame, (host, port)).unwrap());
        }
        let has_both = |report: &_| outcomes(report).iter().sum::<u64>() >= accepted + refused + 2;
        let [accepted_now, refused_now] = outcomes(&self.engine.wait_until("both datagrams", has_both));
        assert!(accepted_now > accepted);
        refused_now == refused
    }

    fn stop(self) {
        assert!(self.gateway.stop().success());
        self.engine.drain().assert_balanced();
    }
}

pub(super) fn publish(endpoint: &Endpoint) -> Result<(), Error> {
    let publisher = Publisher::connect(endpoint, Options { give_up_after: Some(WAIT_TIMEOUT), ..Options::default() })?;
    publisher.publish(Message::new("tcp", "1"))?.wait_for(WAIT_TIMEOUT).expect("an ack before the timeout").map(drop)
}

/// Reads the body only of a refusal, because a subscription's body never ends.
fn request(method: &str, url: &str, headers: &[(&str, &str)]) -> Result<(), String> {
    let body = if method == "POST" { "1" } else { "" };
    let response = http::send(http::config(), method, url, headers, body).map_err(|error| error.to_string())?;
    if response.status().is_success() {
        return Ok(());
    }
    Err(format!("{}: {}", response.status().as_u16(), std::io::read_to_string(response.into_body()).unwrap()))
}

#[test]
fn the_package_and_the_recipes_admit_no_other_host_and_hide_stored_events() {
    on_a_network("the_package_and_the_recipes_admit_no_other_host_and_hide_stored_events", |network| {
        let check = |name: &str, setup: Setup| {
            let site = Site::start(network, &setup.default_udp_port(), "127.0.0.1");
            assert_eq!(site.allowed(Client::OtherHost), NOTHING, "{name}");
            assert!(!site.accepts_remote_datagrams(), "{name}");
            assert_eq!(site.allowed(Client::LocalUser), PUBLISHING, "{name}");
            assert_eq!(site.allowed(Client::Root), EVERYTHING, "{name}");
            site.stop();
        };
        let data = TempDir::new().unwrap();
        let package = fs::read_to_string(workspace_root().join("packaging/eventstream.yaml")).unwrap();
        let package = package.replace("/var/lib/eventstream", &data.path().display().to_string());
        check("the package", Setup::default().with_http().config(&package));
        for name in names() {
            let recipe = Recipe::install(&name);
            let text = fs::read_to_string(recipe.file(ENGINE_FILE)).unwrap();
            // The bridges are the last section, and their targets do not exist here.
            fs::write(recipe.file(ENGINE_FILE), text.split("\nbridges:").next().unwrap().to_owned() + "\n").unwrap();
            check(&name, recipe.engine());
        }
    });
}

#[test]
fn each_port_admits_only_the_clients_that_a_setting_names() {
    use Client::{LocalUser, MarkingProxy, OtherHost, PlainProxy, Root};
    on_a_network("each_port_admits_only_the_clients_that_a_setting_names", |network| {
        let users = Users::new();
        users.add("shop", &["--publish", "#"]);
        let rollout = Users::new();
        rollout.add("anonymous", &["--no-token", "--admin", "metrics"]);
        // These pages are empty for a user who may subscribe to nothing.
        let scraping = &["metrics", "statsd page", "summaries"][..];
        let clients = [Root, LocalUser, OtherHost, PlainProxy, MarkingProxy];
        for (access, expected) in [
            (String::new(), [EVERYTHING, PUBLISHING, METRICS, METRICS, METRICS]),
            (users.section(""), [NOTHING; 5]),
            (users.section("allow_anonymous: true"), [NOTHING; 5]),
            (rollout.section("allow_anonymous: true"), [scraping; 5]),
        ] {
            for storage in [None, Some(DataDir::new())] {
                let config = access.clone() + &storage.as_ref().map(|dir| dir.storage("")).unwrap_or_default();
                // The engine chooses its UDP port, as if the operator had moved it.
                let setup = Setup::default().with_http().listen("tcp_address: '::'").admin("address: '::'");
                let site = Site::start(network, &setup.config(&config), "0.0.0.0");
                assert!(!site.accepts_remote_datagrams(), "{config}");
                assert_eq!(clients.map(|client| site.allowed(client)), expected, "{config}");
                site.stop();
            }
        }
    });
}

#[test]
fn ports_on_a_network_serve_other_hosts_only_metrics_until_they_are_opened() {
    on_a_network("ports_on_a_network_serve_other_hosts_only_metrics_until_they_are_opened", |network| {
        let dir = DataDir::new();
        let setup = Setup::default().with_http().listen("tcp_address: '::'").admin("address: '::'");
        let site = Site::start(network, &setup.config(&dir.storage("")), "0.0.0.0");
        site.engine.wait_until("the finding", |report| finding(report, "remote_clients_refused").is_some());
        let check =
            Command::new(binaries::engine()).args(["check", "--config"]).arg(site.engine.config_file()).output();
        let check = check.unwrap();
        assert!(!check.status.success() && String::from_utf8_lossy(&check.stderr).contains("listen.tcp_address"));

        for (client, allowed, step) in
            [(Client::OtherHost, METRICS, "access.users_file"), (Client::LocalUser, PUBLISHING, "usermod -aG")]
        {
            for (name, result) in site.attempts(client) {
                assert_eq!(result.is_ok(), allowed.contains(&name), "{client:?}, {name}: {result:?}");
                assert!(result.as_ref().err().is_none_or(|error| error.contains(step)), "{client:?}: {result:?}");
            }
        }
        assert_eq!(site.allowed(Client::Root), EVERYTHING);

        site.engine.rewrite_config(&(dir.storage("") + "access: {allow_anonymous: true}\n"));
        site.engine.ask(&["reload", "--strict"]);
        assert_eq!(site.allowed(Client::LocalUser), EVERYTHING);
        // The admin port shows other hosts no event data without users.
        assert_eq!(site.allowed(Client::OtherHost), EVERYTHING[..5]);
        site.engine.wait_until("no finding", |report| finding(report, "remote_clients_refused").is_none());

        site.engine.rewrite_config(&dir.storage(""));
        let closing = site.engine.command(&["reload", "--strict"]).output().unwrap();
        assert!(!closing.status.success(), "only a restart closes the ports again: {closing:?}");
        site.stop();
    });
}

#[test]
fn a_group_admits_a_local_user_at_once_and_a_proxy_does_not() {
    on_a_network("a_group_admits_a_local_user_at_once_and_a_proxy_does_not", |network| {
        let dir = DataDir::new();
        let files = TempDir::new().unwrap();
        let groups = files.path().join("group");
        fs::write(&groups, "").unwrap();
        let script = format!("mount --bind {} /etc/group && exec \"$@\"", groups.display());
        let setup = Setup::default().with_http().wrapped_by(&["unshare", "--mount", "sh", "-c", &script, "sh"]);
        let site = Site::start(network, &setup.config(&dir.storage("")), "127.0.0.1");
        for (group, allowed) in [
            ("eventstream-readers:x:64000:nobody", EVERYTHING),
            ("eventstream-readers:x:64000:daemon", PUBLISHING),
            // The engine runs as root.
            ("root:x:0:nobody", EVERYTHING),
        ] {
            fs::write(&groups, format!("{group}\n")).unwrap();
            assert_eq!(site.allowed(Client::LocalUser), allowed, "{group}");
        }

        for (method, url) in [
            ("GET", http::url(site.engine.http_port(), SEARCH)),
            ("GET", http::url(site.engine.http_port(), "/metrics/statsd")),
            ("GET", site.gateway.url("/v1/search?filter=%23")),
            ("POST", site.gateway.url("/v1/events?topic=tcp")),
        ] {
            assert_eq!(request(method, &url, &[]), Ok(()));
            for header in [("x-forwarded-for", "192.0.2.7"), ("host", "192.0.2.1")] {
                let refusal = request(method, &url, &[header]).unwrap_err();
                assert!(refusal.starts_with("403") && refusal.contains("proxy"), "{url}, {header:?}: {refusal}");
            }
        }
        site.stop();
    });
}
