//! `eventstream search` gives the same results from an engine and from its directory.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, UdpSocket};
use std::process::{Command, Stdio};
use std::thread::JoinHandle;

use eventstream_client::Endpoint;
use eventstream_core::frame::Priority;
use eventstream_support::process::Process;
use eventstream_tests::binaries;
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tools::devices::{FlowFormat, Flows, Generator, Traffic};
use serde_json::Value;

use super::{address, publish_bulk, search};

#[test]
fn syslog_and_flows_are_found_in_an_engine_and_in_its_directory() {
    let (dir, [syslog_port, flow_port]) = (DataDir::new(), free_ports());
    let inputs = format!(
        "inputs: [{{udp_port: {syslog_port}, decode: syslog, topic: 'syslog/{{hostname}}'}}, \
         {{udp_port: {flow_port}, decode: flow, topic: flows}}]\n"
    );
    let storage = dir.storage("streams: [{name: flows, topics: [flows]}]");
    let engine = Setup::default().config(&(storage + &inputs)).start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let messages = [
        "<11>Dec 26 10:00:00 web-7 nginx: upstream \"api\" timed out",
        "<14>Dec 26 10:00:01 web-7 nginx: reloaded \x1b[2J",
        "<11>Dec 26 10:00:02 web-8 sshd: =cmd|' /C calc'!A0 timed out",
    ];
    for message in messages {
        socket.send_to(message.as_bytes(), ("127.0.0.1", syslog_port)).unwrap();
    }
    let sampled = Flows { format: FlowFormat::Sflow, sflow_sampling_rate: 512, ..Flows::default() };
    let mut routers = Generator::new(Traffic::Flows(sampled), 1);
    for _ in 0..30 {
        socket.send_to(routers.next(0).0, ("127.0.0.1", flow_port)).unwrap();
    }
    let (address, directory, sent) = (address(&engine), dir.path(), routers.totals());
    let total = format!("count\n{}\n", sent.records + 3);
    engine.wait_until("all events", |_| search(&["#", "--count", "--csv", "--address", &address]).stdout == total);

    let lines = |arguments: &[&str]| {
        let remote = search(&[arguments, &["--address", &address]].concat());
        assert_eq!((remote.code, &*remote.stderr), (Some(0), ""), "{arguments:?}");
        assert_eq!(remote, search(&[arguments, &["--directory", directory.to_str().unwrap()]].concat()));
        remote.stdout.lines().map(String::from).collect::<Vec<_>>()
    };
    let errors = lines(&["syslog/#", "--since", "1h", "--where", r#"hostname == "web-7" and severity <= err"#]);
    assert!(
        matches!(&errors[..], [line] if line.contains("Z syslog/web-7 {") && line.contains("upstream")),
        "{errors:?}"
    );
    assert_eq!(lines(&["#", "--text", "\"api\" timed"]), errors);
    let last = lines(&["syslog/#", "--since", "2020-01-01", "--text", "timed out", "--last", "1", "--json"]);
    assert_eq!(serde_json::from_str::<Value>(&last.concat()).unwrap()["topic"], "syslog/web-8");
    assert_eq!(lines(&["syslog/#", "--until", "2020-01-01"]), [""; 0]);
    let cells = lines(&["syslog/web-8", "--csv", "--fields", "app,message"]);
    assert!(cells[1].ends_with(",syslog/web-8,sshd,'=cmd|' /C calc'!A0 timed out"), "{cells:?}");
    assert!(lines(&["syslog/web-7", "--fields", "message"])[2].ends_with(r"reloaded \u{1b}[2J"));

    // Without a question about the routers, the engine would warn that they may report the same packets.
    let ports = lines(&["flows", "--where", "exporter", "--by", "dst_port", "--sum", "bytes", "--top", "3", "--json"]);
    let rows: Vec<Value> = ports.iter().map(|line| serde_json::from_str(line).unwrap()).collect();
    let bytes: Vec<u64> = rows.iter().map(|row| row["bytes"].as_u64().unwrap()).collect();
    assert!(rows.len() == 4 && rows[3]["other"] == true && bytes[0] >= bytes[1] && bytes[1] >= bytes[2], "{ports:?}");
    assert_eq!(bytes.iter().sum::<u64>(), 512 * sent.flow_bytes);

    let mistyped = search(&["#", "--where", "hostname > 3", "--address", &address]);
    assert!(mistyped.stderr.contains("warning: the field `hostname` is text"), "{mistyped:?}");
    let misspelled = search(&["#", "--where", "sevrity <= 3", "--address", &address]);
    assert!(misspelled.stderr.contains("no searched event has the field `sevrity`"), "{misspelled:?}");
    for (options, error) in [
        (&["--where", "a <"][..], "where: column 4"),
        (&["--since", "yesterday"], "since: `yesterday` is not a valid time"),
        (&["--since", "1h", "--until", "2h"], "must be later than since"),
        (&["--top", "3"], "needs `by`"),
        (&["--last", "3", "--count"], "cannot be combined"),
    ] {
        let refused = search(&[&["#", "--address", &address], options].concat());
        assert!(refused.code == Some(2) && refused.stderr.contains(error), "{refused:?}");
    }
    let exited = engine.drain();
    exited.assert_balanced();
    assert_eq!(exited.processed(), sent.records + 3);
}

#[test]
fn a_closed_pipe_stops_the_command_quietly() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    publish_bulk(&Endpoint::new(address(&engine)), "bulk");
    let mut command = Command::new(binaries::engine());
    command.args(["search", "bulk", "--address", &address(&engine)]).stderr(Stdio::piped());
    let (mut child, output) = Process::spawn_piped(&mut command).unwrap();
    output.into_inner().read_exact(&mut [0; 10]).unwrap();
    assert_eq!((child.wait().code(), child.stderr.text().as_str()), (Some(0), ""));
    engine.drain().assert_balanced();
}

/// Serves one connection with a greeting that lacks features. Returns the address, and a thread that returns the
/// client's requests.
fn older_engine() -> (String, JoinHandle<String>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let engine = std::thread::spawn(move || {
        let (mut client, _) = listener.accept().unwrap();
        let hello = br#"{"version":1,"max_frame":1048576,"features":["ack","subscribe"]}"#;
        client.write_all(&event(Priority::Critical, "$esc/ok", hello)).unwrap();
        let mut received = Vec::new();
        client.read_to_end(&mut received).unwrap();
        String::from_utf8_lossy(&received).into_owned()
    });
    (address, engine)
}

#[test]
fn an_older_engine_is_not_sent_a_search() {
    let (older, requests) = older_engine();
    let refused = search(&["#", "--address", &older]);
    assert!(refused.code == Some(2) && refused.stderr.contains("too old for this client"), "{refused:?}");
    assert!(!requests.join().unwrap().contains("$esc/search"));
}

#[test]
fn a_search_of_several_collectors_warns_that_it_covers_one() {
    let dir = DataDir::new();
    let engine = Setup::default().config(&dir.storage("")).start();
    super::publish(&Endpoint::new(address(&engine)), "a", ["not JSON"]);
    let both = format!("{0},{0}", address(&engine));
    let found = search(&["#", "--by", " topic", "--csv", "--address", &both]);
    assert_eq!((found.code, &*found.stdout), (Some(0), "topic,count,other\na,1,\n"));
    assert!(found.stderr.lines().count() == 1 && found.stderr.contains("search each collector"), "{found:?}");
    engine.drain().assert_balanced();
}
