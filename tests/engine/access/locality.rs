//! Tests which clients count as local, and as which account, where the usual evidence is missing or misleading.

use std::io::Write as _;
use std::net::{SocketAddr, TcpStream};
use std::process::Command;

use eventstream_client::Endpoint;
use eventstream_support::testbed::network::address;
use eventstream_tests::engine_process::{Engine, Setup};
use rustix::thread::{Uid, set_thread_res_uid};
use socket2::{Domain, Socket, Type};

use super::ports::{NOBODY, on_a_network, publish};

/// Returns whether the user `uid` gets event data on a connection to `host`, whose socket is bound to `device`.
fn reads(engine: &Engine, uid: u32, host: &str, device: Option<&str>) -> bool {
    let server = SocketAddr::new(host.parse().unwrap(), engine.http_port());
    let request = || {
        set_thread_res_uid(Uid::from_raw(uid), Uid::from_raw(uid), Uid::from_raw(uid)).unwrap();
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        socket.bind_device(device.map(str::as_bytes)).unwrap();
        socket.connect(&server.into()).unwrap();
        let mut stream = TcpStream::from(socket);
        stream.write_all(b"GET /metrics/statsd HTTP/1.0\r\n\r\n").unwrap();
        std::io::read_to_string(stream).unwrap()
    };
    let response = std::thread::scope(|scope| scope.spawn(request).join().unwrap());
    assert!(["200", "403"].contains(&&response[9..12]), "{response}");
    &response[9..12] == "200"
}

#[test]
fn a_client_on_a_second_address_or_bound_to_a_device_is_local() {
    on_a_network("a_client_on_a_second_address_or_bound_to_a_device_is_local", |_| {
        let second = address(100);
        let added = Command::new("ip").args(["address", "add", &format!("{second}/24"), "dev", "eth0"]).status();
        assert!(added.unwrap().success());
        let engine =
            Setup::default().with_http().listen(&format!("tcp_address: {second}")).admin("address: '::'").start();
        // The kernel gives these connections the subnet's first address.
        assert_eq!(publish(&Endpoint::new(format!("{second}:{}", engine.tcp_port()))), Ok(()));
        for device in [None, Some("eth0")] {
            assert_eq!([0, NOBODY].map(|uid| reads(&engine, uid, &second, device)), [true, false], "{device:?}");
        }
        engine.drain().assert_balanced();
    });
}

#[test]
fn a_user_namespace_admits_only_its_own_account_on_loopback() {
    on_a_network("a_user_namespace_admits_only_its_own_account_on_loopback", |_| {
        // The engine sees this process as the user `inside`, and every other account as `nobody`.
        for inside in [0, NOBODY] {
            let mapping = format!("--map-user={inside}");
            let setup = Setup::default().with_http().listen("tcp_address: '::'").admin("address: '::'");
            let engine = setup.wrapped_by(&["unshare", &mapping, "--map-group=0"]).start();
            assert!(!reads(&engine, 1234, "127.0.0.1", None), "an account outside the namespace, with {mapping}");
            // A rootless container's port forwarder connects like this.
            assert!(!reads(&engine, 0, &address(0), None), "{mapping}");
            assert!(publish(&Endpoint::new(format!("{}:{}", address(0), engine.tcp_port()))).is_err(), "{mapping}");

            let pid = engine.pid().as_raw_pid().to_string();
            let port = format!("127.0.0.1:{}", engine.tcp_port());
            let mut own = Command::new("nsenter");
            own.args(["--user", "--preserve-credentials", "--target", &pid]).arg(engine.command(&[]).get_program());
            // A refusal would have a message.
            let output = own.args(["tail", "#", "--timeout", "1", "--address", &port]).output().unwrap();
            assert_eq!(String::from_utf8_lossy(&output.stderr), "", "{mapping}");
            engine.drain().assert_balanced();
        }
    });
}
