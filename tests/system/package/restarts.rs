//! Under real systemd, the packaged service loses no datagram in a restart, an upgrade or a failed start, and few in a
//! crash.

use std::fs;
use std::ops::Range;
use std::time::Instant;

use eventstream_packaging::ENGINE;
use eventstream_support::process::{capture, tool};
use eventstream_support::{UDP_PORT, wait};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::numbered::{self, Sender, assert_each_once, restart_load};
use eventstream_tests::skipped;
use eventstream_tests::veth::Veth;
use serde_json::Value;

use super::root::Root;
use super::service::DROP_INS;
use super::systemd::Systemd;
use super::{CONFIGURATION, package};

const DATA: &str = "var/lib/eventstream";
/// Collects the log and the final report of every run. A container cannot raise its limit of locked memory, so the
/// rings need `CAP_IPC_LOCK`.
const DROP_IN: &str = "[Service]
ExecStart=
ExecStart=/usr/bin/eventstream run --quiet --config /etc/eventstream/eventstream.yaml --report /tmp/report.json
ExecStopPost=-/bin/sh -c 'cat /tmp/report.json >> /var/lib/eventstream/reports && rm /tmp/report.json'
CapabilityBoundingSet=CAP_IPC_LOCK
AmbientCapabilities=CAP_IPC_LOCK
StandardOutput=null
StandardError=append:/engine.log
";

/// The packaged service in a container, with a link to a sender.
struct Host {
    systemd: Systemd,
    root: Root,
    link: Veth,
}

impl Host {
    fn systemctl(&self, verb: &str) {
        let result = self.systemd.try_run(&["systemctl", verb, "eventstream"]);
        result.unwrap_or_else(|error| panic!("{error}\n{}\n{}", self.property("ExecStart"), self.log()));
    }

    fn property(&self, name: &str) -> String {
        self.systemd.run(&["systemctl", "show", "--value", "--property", name, "eventstream"]).trim().to_owned()
    }

    fn log(&self) -> String {
        fs::read_to_string(self.root.path("engine.log")).unwrap_or_default()
    }

    /// Starts the service with an empty data directory.
    fn start_empty(&self, config: &str) {
        let _ = fs::remove_dir_all(self.root.path(DATA));
        fs::write(self.root.path(CONFIGURATION), config).unwrap();
        self.systemctl("start");
    }

    /// Starts the service with the packaged configuration plus `more`, and starts a sender.
    fn start(&self, packaged: &str, more: &str) -> Sender {
        self.start_empty(&[packaged, more].concat());
        let sockets = self.link.in_namespace(numbered::sockets).unwrap();
        Sender::start(sockets, (self.link.engine_ip, UDP_PORT).into(), restart_load().1)
    }

    /// Stops the service, and returns the final reports.
    fn stop(&self) -> Vec<Value> {
        self.systemctl("stop");
        assert_eq!([self.property("Result"), self.property("NFileDescriptorStore")], ["success", "0"]);
        let text = fs::read_to_string(self.root.path(DATA).join("reports")).unwrap();
        serde_json::Deserializer::from_str(&text).into_iter().map(Result::unwrap).collect()
    }

    fn restart_and_upgrade(&self, sender: Sender, uses_xdp: bool) {
        for _ in 0..restart_load().0 {
            sender.send_more();
            self.systemctl("restart");
        }
        sender.send_more();
        self.systemd.run(&["dpkg", "--force-unsafe-io", "--install", "/package.deb"]);
        sender.send_more();
        let sent = sender.stop();
        let reports = self.stop();
        assert_eq!(reports.len(), restart_load().0 + 2, "{}", self.log());
        assert_each_once(&self.root.path(DATA), &reports, sent);
        assert!(reports.iter().all(|report| (report["ledger"]["datagrams"]["consumed"] != 0) == uses_xdp));
    }

    /// Restarts with an invalid configuration, and corrects it after systemd has retried.
    fn restart_with_a_mistake(&self, valid: &str) {
        let path = self.root.path(CONFIGURATION);
        self.start_empty(valid);
        // A slow sender, because the socket's buffer must cover several attempts.
        let sockets = self.link.in_namespace(numbered::sockets).unwrap();
        let sender = Sender::start(sockets, (self.link.engine_ip, UDP_PORT).into(), 1000);
        fs::write(&path, format!("{valid}inptus: []\n")).unwrap();
        assert!(self.systemd.try_run(&["systemctl", "restart", "eventstream"]).is_err(), "the failure is reported");
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while self.log().matches("systemd keeps the queued").count() < 2
            || !self.property("StatusText").contains("inptus")
        {
            assert!(Instant::now() < deadline, "{}", self.log());
            sender.send_more();
        }
        fs::write(&path, valid).unwrap();
        self.wait_until(|report| report["restart"]["is_after_crash"] == false);
        let sent = sender.stop();
        assert_each_once(&self.root.path(DATA), &self.stop(), sent);
    }

    /// Checks that only a member of the readers' group can read a broadcast buffer, also across a restart.
    fn read_a_broadcast_buffer(&self, packaged: &str) {
        self.start_empty(&format!("{packaged}broadcast: [{{name: prices, filter: 'md/#'}}]\n"));
        let tail = |groups: &str| {
            format!(
                "setpriv --reuid nobody --regid nogroup {groups} eventstream tail --broadcast prices -n 1 --timeout 20"
            )
        };
        let refused = self.systemd.try_run(&["sh", "-c", &tail("--clear-groups")]).unwrap_err().to_string();
        assert!(refused.contains("/run/eventstream-broadcast/prices.broadcast: Permission denied"), "{refused}");
        let script = format!(
            "{} & until grep -qs prices.broadcast /proc/$!/maps; do kill -0 $! || exit 1; done
             systemctl restart eventstream && eventstream send md/eur 1.08 >/dev/null && wait $!",
            tail("--groups eventstream-readers")
        );
        assert_eq!(self.systemd.run(&["sh", "-c", &script]).trim(), "md/eur 1.08");
        self.stop();
        assert!(self.root.path("usr/include/eventstream_broadcast.h").is_file());
    }

    /// Kills the engine, and returns the numbers of the datagrams that it may have had in memory.
    fn crash(&self, sender: &Sender) -> Range<u64> {
        let before = sender.sent();
        self.wait_until(|report| report["counters"]["log_records_appended"].as_u64() >= Some(before));
        // The log writer hands appended records to the kernel well within this time.
        (0..3).for_each(|_| sender.send_more());
        let pid = self.property("MainPID");
        self.systemd.run(&[
            "sh",
            "-c",
            &format!("kill -9 {pid}; while grep -qs '^Threads' /proc/{pid}/status; do :; done"),
        ]);
        before..sender.sent() + 1
    }

    fn wait_until(&self, is_done: impl Fn(&Value) -> bool) -> Value {
        let found = wait::poll(WAIT_TIMEOUT, 20, || {
            let text = self.systemd.try_run(&["eventstream", "status", "--json"]).unwrap_or_default();
            serde_json::from_str(&text).ok().filter(&is_done).ok_or(text)
        });
        found.unwrap_or_else(|text| panic!("{text}\n{}", self.log()))
    }
}

#[test]
fn restarts_upgrades_and_crashes_under_systemd_keep_the_sockets() {
    const NAME: &str = "restarts_upgrades_and_crashes_under_systemd_keep_the_sockets";
    let Some(link) = Veth::create(NAME) else { return };
    let booted = Root::unpack().and_then(|root| {
        let dir = DataDir::new();
        fs::copy(package(&ENGINE, "0.1.0", &dir), root.path("package.deb")).unwrap();
        root.run(&["dpkg", "--force-unsafe-io", "--install", "/package.deb"]);
        fs::create_dir_all(root.path(DROP_INS)).unwrap();
        fs::write(root.path(DROP_INS).join("test.conf"), DROP_IN).unwrap();
        fs::copy(root.path("usr/share/eventstream/xdp.conf"), root.path(DROP_INS).join("xdp.conf")).unwrap();
        Ok(Host { systemd: Systemd::boot(&root)?, root, link })
    });
    let host = match booted {
        Ok(host) => host,
        Err(reason) => return skipped(NAME, &reason.to_string()),
    };
    let (interface, pid) = (&host.link.iface, &host.systemd.pid);
    let script = format!(
        "ip link set {interface} netns {pid} && nsenter --target {pid} --net sh -c \
         'ip address add {}/30 dev {interface} && ip link set {interface} up'",
        host.link.engine_ip
    );
    capture(tool("sh").args(["-c", &script])).unwrap();
    // The sender is another host.
    let packaged = fs::read_to_string(host.root.path(CONFIGURATION)).unwrap() + "udp: {allow: all}\n";
    let xdp = format!("xdp: {{interface: {interface}, require: native, frames: 16384, rx_ring: 16384}}\n");
    host.restart_and_upgrade(host.start(&packaged, &xdp), true);
    // The gaps of the runs above have already used the kernel socket.
    if std::env::var_os("EVENTSTREAM_TEST_FULL").is_some() {
        host.restart_and_upgrade(host.start(&packaged, ""), false);
    }
    host.restart_with_a_mistake(&packaged);
    // The upgrade above has created the directory, which a host also does when it boots.
    host.read_a_broadcast_buffer(&packaged);

    let sender = host.start(&packaged, &xdp);
    sender.send_more();
    let in_memory = host.crash(&sender);
    let report = host.wait_until(|report| report["restart"]["gap_seconds"].is_f64());
    assert_eq!(report["restart"]["is_after_crash"], true);
    assert_eq!(report["udp_buffer_bytes"], 2 * (128 << 20), "the service has a larger default");
    assert!(host.log().contains("these losses cannot be counted"), "{}", host.log());
    sender.send_more();
    let sent = sender.stop();
    let reports = host.stop();
    assert_eq!(numbered::total(&reports, "/datagrams/socket_dropped"), 0);
    let missing = numbered::missing(&host.root.path(DATA), sent);
    assert!(missing.iter().all(|number| in_memory.contains(number)), "{missing:?} are not within {in_memory:?}");
    println!("kill -9 lost {} of {sent} datagrams; {}", missing.len(), report["restart"]);
}
