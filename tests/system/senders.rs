//! The senders that people have, from another host: `logger`, rsyslog, softflowd and a statsd client.
//!
//! They are Debian's packages, unpacked into the target folder.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use eventstream_support::debian::Suite;
use eventstream_support::process::{capture, find_program, terminate};
use eventstream_tests::client::PATIENCE;
use eventstream_tests::data_folder::DataFolder;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::skipped;
use eventstream_tests::subscriber::{Delivered, Subscriber};
use eventstream_tests::veth::Veth;

const MESSAGES: usize = 200;
const FLOWS: usize = 40;
/// The most flows that a datagram of NetFlow version 5 has.
const FLOWS_A_DATAGRAM: usize = 30;

/// Where the packages are unpacked.
struct Programs(PathBuf);

impl Programs {
    fn unpack() -> eventstream_support::Result<Self> {
        let suite = Suite::open("bookworm")?;
        suite.programs("senders", &["rsyslog", "softflowd", "python3-statsd"]).map(Self)
    }

    fn find(&self, name: &str) -> PathBuf {
        self.0.join("usr/sbin").join(name)
    }

    fn libraries(&self) -> PathBuf {
        self.0.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH))
    }

    /// A command on the other side of the link.
    fn command(&self, link: &Veth, program: PathBuf) -> Command {
        let mut command = link.command(program);
        let libraries = self.libraries();
        command.env("LD_LIBRARY_PATH", &libraries).env("PYTHONPATH", self.0.join("usr/lib/python3/dist-packages"));
        command
    }
}

/// Sends numbered messages to a relay, which forwards each over UDP and over TCP with octet counting. Returns it: once told to end, it reads
/// no more.
fn relay(programs: &Programs, link: &Veth, folder: &Path, [datagrams, stream]: [u16; 2]) -> Child {
    let modules = programs.libraries().join("rsyslog");
    let socket = folder.join("log");
    let to = |port: u16, protocol: &str| {
        format!("action(type=\"omfwd\" target=\"{}\" port=\"{port}\" protocol=\"{protocol}\"", link.engine_ip)
    };
    let config = format!(
        "global(workDirectory=\"{}\")\nmodule(load=\"imuxsock\" SysSock.Use=\"off\")\n\
         input(type=\"imuxsock\" Socket=\"{}\")\n{})\n{} TCP_Framing=\"octet-counted\")\n",
        folder.display(),
        socket.display(),
        to(datagrams, "udp"),
        to(stream, "tcp"),
    );
    fs::write(folder.join("rsyslog.conf"), config).unwrap();
    let mut command = programs.command(link, programs.find("rsyslogd"));
    command.arg("-n").arg("-f").arg(folder.join("rsyslog.conf")).arg("-i").arg(folder.join("pid"));
    command.arg("-M").arg(modules);
    let mut relay = command.spawn().unwrap();
    let deadline = Instant::now() + PATIENCE;
    while !socket.exists() {
        assert!(Instant::now() < deadline, "rsyslogd makes no socket");
        assert!(relay.try_wait().unwrap().is_none(), "rsyslogd has ended");
        std::thread::sleep(Duration::from_millis(20));
    }
    capture(Command::new("logger").arg("--socket").arg(&socket).arg("--file").arg(folder.join("messages"))).unwrap();
    relay
}

/// A capture of one UDP packet for each flow.
fn write_flows(path: &Path) {
    let mut file = Vec::new();
    for field in [0xa1b2_c3d4_u32, 0x0004_0002, 0, 0, 65_535, 1] {
        file.extend(field.to_le_bytes());
    }
    for flow in 0..FLOWS as u8 {
        let ethernet = [2, 0, 0, 0, 0, 1, 2, 0, 0, 0, 0, 2, 8, 0];
        let ip = [0x45, 0, 0, 32, 0, 0, 0, 0, 64, 17, 0, 0, 198, 18, 9, flow, 198, 18, 9, 200];
        let udp = [0x30, 0x39, 0, 53, 0, 12, 0, 0, 1, 2, 3, 4];
        let packet = [&ethernet[..], &ip, &udp].concat();
        for field in [1_000 + u32::from(flow), 0, packet.len() as u32, packet.len() as u32] {
            file.extend(field.to_le_bytes());
        }
        file.extend(packet);
    }
    fs::write(path, file).unwrap();
}

/// The number at the end of each message.
fn numbers(events: &[Delivered]) -> Vec<usize> {
    let number = |event: &Delivered| {
        let text = String::from_utf8(event.payload.clone()).unwrap();
        text.rsplit(' ').next().unwrap().parse().unwrap_or_else(|_| panic!("{text:?}"))
    };
    let mut numbers: Vec<usize> = events.iter().map(number).collect();
    numbers.sort_unstable();
    numbers
}

#[test]
fn ordinary_senders_arrive_whole_under_their_topics() {
    const TEST: &str = "ordinary_senders_arrive_whole_under_their_topics";
    let programs = match Programs::unpack() {
        Ok(programs) => programs,
        Err(error) => return skipped(TEST, &error.to_string()),
    };
    let Some(link) = Veth::create(TEST) else { return };
    let [syslog, relayed, stream, netflow, statsd] = free_ports();
    let config = format!(
        "inputs:\n- {{udp_port: {syslog}, format: datagram, topic: 'syslog/{{source}}'}}\n\
         - {{udp_port: {relayed}, format: datagram, topic: 'relayed/{{source}}'}}\n\
         - {{tcp_port: {stream}, address: {}, format: lines, topic: 'stream/{{source}}'}}\n\
         - {{udp_port: {netflow}, format: datagram, topic: netflow}}\n\
         - {{udp_port: {statsd}, format: lines, topic: statsd}}\n",
        link.engine_ip
    );
    let engine = Setup::default().interface(&link.iface).config(&config).start();
    let mut subscriber = Subscriber::connect(engine.tcp_port());
    subscriber.subscribe(r##"{"sub":1,"filter":"#"}"##);
    let files = DataFolder::new();
    let folder = files.path();
    fs::create_dir_all(&folder).unwrap();
    let messages: String = (0..MESSAGES).map(|number| format!("message {number}\n")).collect();
    fs::write(folder.join("messages"), messages).unwrap();

    let to = |port: u16| [link.engine_ip.to_string(), port.to_string()];
    let [host, port] = to(syslog);
    let mut logger = link.command(find_program("logger").unwrap());
    logger.args(["--udp", "--server", &host, "--port", &port, "--file"]).arg(folder.join("messages"));
    capture(&mut logger).unwrap();
    let mut relay = relay(&programs, &link, &folder, [relayed, stream]);
    write_flows(&folder.join("flows"));
    let mut exporter = programs.command(&link, programs.find("softflowd"));
    exporter.args(["-v", "5", "-n", &to(netflow).join(":"), "-r"]).arg(folder.join("flows"));
    // Reading a file it may wait for somebody to talk to it, unless nobody can.
    exporter.args(["-c", "none", "-p"]).arg(folder.join("exporter.pid"));
    capture(&mut exporter).unwrap();
    let mut client = programs.command(&link, find_program("python3").unwrap());
    let program = "import statsd, sys\nwith statsd.StatsClient(sys.argv[1], int(sys.argv[2])).pipeline() as pipe:\n \
                   [pipe.incr('requests', number) for number in range(int(sys.argv[3]))]";
    client.args(["-c", program]).args(to(statsd)).arg(MESSAGES.to_string());
    capture(&mut client).unwrap();

    let mut topics: BTreeMap<String, Vec<Delivered>> = BTreeMap::new();
    let datagrams = FLOWS.div_ceil(FLOWS_A_DATAGRAM);
    for event in subscriber.events(4 * MESSAGES + datagrams) {
        topics.entry(event.topic.clone()).or_default().push(event);
    }
    assert!(terminate(&mut relay, Duration::from_secs(20)).unwrap().success());
    let from = |name: &str| format!("{name}/{}", link.peer_ip);
    for topic in ["syslog", "relayed", "stream"] {
        assert_eq!(numbers(&topics[&from(topic)]), (0..MESSAGES).collect::<Vec<_>>(), "{topic}");
    }
    let counters: Vec<Vec<u8>> = topics["statsd"].iter().map(|event| event.payload.clone()).collect();
    assert_eq!(counters, (0..MESSAGES).map(|number| format!("requests:{number}|c").into_bytes()).collect::<Vec<_>>());
    let flows = |event: &Delivered| usize::from(u16::from_be_bytes([event.payload[2], event.payload[3]]));
    assert_eq!(topics["netflow"].iter().map(flows).sum::<usize>(), FLOWS);
    assert_eq!(topics.len(), 5, "{:?}", topics.keys());
    drop(subscriber);
    engine.drain().assert_balanced();
}
