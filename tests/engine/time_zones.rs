//! Inputs and bridges read the same time zone rules.

use std::fs;
use std::net::UdpSocket;

use eventstream_support::process::{capture, tool};
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::free_ports;
use eventstream_tests::{binaries, skipped};

#[test]
fn the_systems_zones_come_before_the_bundled_ones() {
    if let Err(error) = capture(tool("unshare").args(["--mount", "true"])) {
        return skipped("the_systems_zones_come_before_the_bundled_ones", &error.to_string());
    }
    let dir = DataDir::new();
    let root = dir.path().with_file_name("files");
    // A version 1 file (RFC 8536) without transitions, in which Berlin has moved to +07:00. Tokyo, at +09:00, is absent.
    let counts = [0, 0, 0, 0, 1, 4].map(u32::to_be_bytes).concat();
    let zone = [b"TZif".as_slice(), &[0; 16], &counts, &(7 * 3600_u32).to_be_bytes(), b"\0\0NEW\0"].concat();
    fs::create_dir_all(root.join("zoneinfo/Europe")).unwrap();
    fs::write(root.join("zoneinfo/Europe/Berlin"), zone).unwrap();
    let bridge = |name: &str, zone: &str| {
        let path = root.join(format!("{name}-{{time:%H}}"));
        format!(
            "- {{name: {name}, filter: a, time_zone: {zone}, batch: {{wait_ms: 1}}, target: {{file: {{path: {path:?}}}}}}}\n"
        )
    };
    let [port] = free_ports();
    let input =
        format!("inputs: [{{udp_port: {port}, decode: syslog, topic: a, time_zone: Europe/Berlin}}]\nbridges:\n");
    let config = dir.storage("") + &input + &bridge("berlin", "Europe/Berlin") + &bridge("tokyo", "Asia/Tokyo");
    // The engine finds its gateway beside itself.
    binaries::gateway();
    let mount = format!("mount --bind {root:?} /usr/share && exec \"$@\"");
    let engine = Setup::default().wrapped_by(&["unshare", "--mount", "sh", "-c", &mount, "sh"]).config(&config).start();
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    socket.send_to(b"<11>Jan  5 10:00:00 host app: text", ("127.0.0.1", port)).unwrap();
    let has_files = || ["berlin-10", "tokyo-12"].iter().all(|name| root.join(name).exists());
    assert!(wait::until(WAIT_TIMEOUT, 20, has_files), "{:?}", Vec::from_iter(root.read_dir().unwrap()));
    engine.drain().assert_balanced();
}

#[test]
fn inputs_and_bridges_default_to_the_hosts_zone() {
    // As in the C library, an invalid zone is UTC.
    for (zone, file_name) in [("Asia/Tokyo", "10+0900"), ("Mars/Olympus", "10+0000")] {
        let (dir, [port]) = (DataDir::new(), free_ports());
        let root = dir.path().with_file_name("files");
        let path = root.join("{time:%H%z}");
        let config = format!(
            "inputs: [{{udp_port: {port}, decode: syslog, topic: a}}]\n\
             bridges: [{{name: a, filter: a, batch: {{wait_ms: 1}}, target: {{file: {{path: {path:?}}}}}}}]\n"
        );
        binaries::gateway();
        let engine = Setup::default().environment("TZ", zone).config(&(dir.storage("") + &config)).start();
        UdpSocket::bind("127.0.0.1:0").unwrap().send_to(b"<11>Jan  5 10:00:00 h a: x", ("127.0.0.1", port)).unwrap();
        assert!(wait::until(WAIT_TIMEOUT, 20, || root.join(file_name).exists()), "{zone}");
        engine.drain().assert_balanced();
    }
}
