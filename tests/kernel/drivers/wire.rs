//! Sets up the connection between the VM's two NICs, and generates traffic on it.

use std::fs::{self, File};
use std::os::fd::AsFd as _;
use std::process::Command;
use std::time::Instant;

use eventstream_support::process::{Process, capture};
use eventstream_support::testbed::Link;
use eventstream_support::wait;
use eventstream_tests::blast::Blast;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::engine_process::Engine;
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

pub const ENGINE_IP: &str = "198.18.50.1";
pub const ENGINE_MAC: &str = "52:54:00:00:00:02";
/// The rate that the guest's emulated CPUs can send without loss, in datagrams per second.
const RATE: u32 = 2_000;

pub fn ip(arguments: &str) -> String {
    capture(Command::new("ip").args(arguments.split_whitespace())).unwrap_or_else(|error| panic!("{error}"))
}

/// The connection between the two NICs. One end has the engine's address, and the other is in the senders' namespace.
/// Dropping it returns both NICs to this namespace and removes their addresses.
pub struct Wire(Link);

impl Wire {
    /// Connects the NICs, with the engine's address on `interface`: the second NIC or a device stacked on it.
    pub fn to(interface: &str) -> Self {
        Self::between("nic0", interface)
    }

    /// Like `to`, but puts the senders' address on `peer`: the first NIC or a VLAN on it.
    pub fn between(peer: &str, interface: &str) -> Self {
        ip("netns add senders");
        ip("link set nic0 netns senders");
        ip("-netns senders link set lo up");
        ip("-netns senders link set nic0 up");
        if let Some(vlan) = peer.strip_prefix("nic0.") {
            ip(&format!("-netns senders link add link nic0 name {peer} type vlan id {vlan}"));
            ip(&format!("-netns senders link set {peer} up"));
        }
        ip(&format!("-netns senders address add 198.18.50.2/24 dev {peer}"));
        ip(&format!("address replace {ENGINE_IP}/24 dev {interface}"));
        ip("link set nic1 up");
        ip(&format!("link set {interface} up"));
        let wire = Self(Link {
            iface: interface.to_owned(),
            peer: peer.to_owned(),
            namespace: "senders".to_owned(),
            engine_mac: ENGINE_MAC.to_owned(),
            peer_mac: "52:54:00:00:00:01".to_owned(),
            engine_ip: ENGINE_IP.parse().unwrap(),
            peer_ip: "198.18.50.2".parse().unwrap(),
            engine_ip6: "fd00::1".parse().unwrap(),
            peer_ip6: "fd00::2".parse().unwrap(),
        });
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !wire.responds_to_ping() {
            assert!(Instant::now() < deadline, "the engine's address does not respond to ping");
        }
        wire
    }

    /// Returns a command that runs a shell line in the senders' namespace.
    pub fn senders(&self, line: &str) -> Command {
        let mut command = Command::new("ip");
        command.args(["netns", "exec", &self.0.namespace, "sh", "-c", line]);
        command
    }

    /// Runs `work` on a thread in the senders' namespace. The sockets that it creates stay there.
    pub fn at_senders<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace = File::open(format!("/run/netns/{}", self.0.namespace)).unwrap();
        let enter = || move_into_link_name_space(namespace.as_fd(), Some(LinkNameSpaceType::Network));
        std::thread::scope(|scope| scope.spawn(|| enter().map(|()| work())).join().unwrap().unwrap())
    }

    /// Tries three times, because a queue reset or a flood can drop a single packet.
    pub fn responds_to_ping(&self) -> bool {
        (0..3).any(|_| self.senders(&format!("ping -c 1 -W 5 {ENGINE_IP}")).output().unwrap().status.success())
    }

    /// Sends single-event datagrams through ordinary sockets, and checks that the link dropped none.
    pub fn send(&self, engine: &Engine, datagrams: u32) {
        self.send_events(engine, datagrams, 1);
    }

    /// Like `send`, with `events` events of 64 bytes in each datagram.
    pub fn send_events(&self, engine: &Engine, datagrams: u32, events: u32) {
        let rate = RATE / events.isqrt();
        let load = format!("--datagram-rate {rate} --events-per-datagram {events} --count {datagrams} --seconds 60");
        let sent = Blast::datagrams(&self.0, engine.udp_port(), &load).finish();
        assert_eq!((sent.datagrams, sent.link_dropped), (u64::from(datagrams), 0));
    }

    /// Sends datagrams using the load generator's pktgen mode.
    pub fn send_pktgen(&self, engine: &Engine, datagrams: u32) {
        // The network is private to the VM.
        let load = format!("pktgen --i-own-this-network --rate {RATE} --count {datagrams} --seconds 60");
        assert_eq!(Blast::packets(&self.0, engine.udp_port(), &load).finish().datagrams, u64::from(datagrams));
    }

    /// Starts pktgen with 64 senders and one datagram every `delay_ns`. It sends `count` datagrams, or runs until
    /// stopped if `count` is 0.
    pub fn flood(&self, port: u16, count: u32, delay_ns: u32) -> Flood<'_> {
        self.flood_with(port, count, delay_ns, "clone_skb 0")
    }

    /// Like `flood`, with a further pktgen `option`.
    pub fn flood_with(&self, port: u16, count: u32, delay_ns: u32, option: &str) -> Flood<'_> {
        let settings = [
            format!("count {count}"),
            format!("delay {delay_ns}"),
            "pkt_size 60".to_owned(),
            format!("dst_min {ENGINE_IP}"),
            format!("dst_max {ENGINE_IP}"),
            "src_min 198.18.50.10".to_owned(),
            "src_max 198.18.50.73".to_owned(),
            format!("dst_mac {ENGINE_MAC}"),
            "udp_src_min 9000".to_owned(),
            "udp_src_max 9063".to_owned(),
            format!("udp_dst_min {port}"),
            format!("udp_dst_max {port}"),
            "flag UDPSRC_RND".to_owned(),
            "flag IPSRC_RND".to_owned(),
            option.to_owned(),
        ];
        let mut script =
            "cd /proc/net/pktgen; echo rem_device_all > kpktgend_0; echo add_device nic0 > kpktgend_0\n".to_owned();
        for setting in settings {
            script += &format!("echo '{setting}' > nic0\n");
        }
        capture(&mut self.senders(&script)).unwrap();
        let writer = Process::spawn(&mut self.senders("echo start > /proc/net/pktgen/pgctrl")).unwrap();
        Flood { wire: self, writer }
    }
}

impl Drop for Wire {
    fn drop(&mut self) {
        // Deleting the namespace returns its NIC to the initial namespace.
        let _ = Command::new("ip").args(["netns", "delete", &self.0.namespace]).status();
        let _ = Command::new("ip").args(["address", "flush", "dev", &self.0.iface]).status();
        wait::until(WAIT_TIMEOUT, 100, || fs::exists("/sys/class/net/nic0").unwrap_or(false));
    }
}

/// A running pktgen flood. Dropping it stops the flood.
pub struct Flood<'a> {
    wire: &'a Wire,
    /// The shell that started pktgen. It exits when the last packet has been sent.
    writer: Process,
}

impl Flood<'_> {
    /// Waits for the flood to finish, and returns the number of datagrams sent.
    pub fn finish(mut self) -> u64 {
        assert!(self.writer.wait().success());
        self.sent()
    }

    /// Stops the flood, and returns the number of datagrams sent.
    pub fn stop(mut self) -> u64 {
        self.end();
        self.sent()
    }

    fn end(&mut self) {
        let _ = self.wire.senders("echo stop > /proc/net/pktgen/pgctrl").status();
        self.writer.wait();
    }

    /// Parses the number of packets sent from pktgen's status: `pkts-sofar: 20000  errors: 0`.
    fn sent(&self) -> u64 {
        let output = capture(&mut self.wire.senders("cat /proc/net/pktgen/nic0")).unwrap();
        let mut words = output.split_whitespace().skip_while(|word| *word != "pkts-sofar:").skip(1);
        words.next().and_then(|count| count.parse().ok()).unwrap_or_else(|| panic!("no count in {output}"))
    }
}

impl Drop for Flood<'_> {
    fn drop(&mut self) {
        if self.writer.exited().is_none() {
            self.end();
        }
    }
}
