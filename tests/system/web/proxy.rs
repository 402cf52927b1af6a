//! The page behind nginx with TLS, configured as the manual says.

use std::fs;
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::time::Duration;

use eventstream_support::debian::Suite;
use eventstream_support::process::{Process, child_command, workspace_root};
use eventstream_support::wait;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::Setup;
use eventstream_tests::ports::{free_ports, reserved};
use eventstream_tests::skipped;
use eventstream_tests::users::Users;
use serde_json::json;

use super::browser::Browser;
use crate::bridges::full_run::in_full_run;

/// Browsers resolve the names below `localhost` to loopback themselves.
const HOST: &str = "events.localhost";

/// Starts nginx with the manual's `server` block, and with its files in the CA's directory.
fn start_nginx(programs: &Path, ca: &TestCa, port: u16, admin_port: u16) -> Process {
    let manual = fs::read_to_string(workspace_root().join("docs/web.md")).unwrap();
    let signed = ca.sign(HOST);
    let mut server = manual.split("```nginx\n").nth(1).unwrap().split("```").next().unwrap().to_owned();
    for (in_manual, own) in [
        ("443", format!("127.0.0.1:{port}")),
        ("127.0.0.1:8080", format!("127.0.0.1:{admin_port}")),
        ("events.example.org", HOST.to_owned()),
        ("/etc/nginx/events.pem", signed.certificate.display().to_string()),
        ("/etc/nginx/events.key", signed.key.display().to_string()),
    ] {
        assert!(server.contains(in_manual), "{in_manual}");
        server = server.replacen(in_manual, &own, 1);
    }
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"].map(|name| format!("{name}_temp_path {name};\n"));
    let main = "daemon off; master_process off; pid nginx.pid; events {}";
    let config = format!("{main}\nhttp {{ access_log off; {} {server} }}", paths.concat());
    fs::write(ca.dir().join("nginx.conf"), config).unwrap();
    let mut command = child_command(programs.join("usr/sbin/nginx"));
    command.env("LD_LIBRARY_PATH", programs.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)));
    let nginx = Process::spawn(command.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(ca.dir())).unwrap();
    assert!(wait::until(Duration::from_secs(60), 30, || TcpStream::connect(("127.0.0.1", port)).is_ok()));
    nginx
}

#[test]
fn the_page_works_behind_nginx_with_tls() {
    const TEST: &str = "the_page_works_behind_nginx_with_tls";
    let Some(programs) = in_full_run(TEST, || Suite::open("bookworm")?.programs("nginx", &["nginx"])) else { return };
    let mut browser = match Browser::open("about:blank") {
        Ok(browser) => browser,
        Err(reason) => return skipped(TEST, reason),
    };
    let dir = DataDir::new();
    let users = Users::new();
    let ca = TestCa::new();
    let [syslog] = free_ports();
    let admin = reserved();
    let https = reserved();
    let token = users.add("noc", &["--admin", "report", "--admin", "control", "--subscribe", "#"]);
    let input = format!("inputs: [{{udp_port: {syslog}, decode: syslog, topic: syslog}}]\n");
    let config = dir.storage("") + &users.section("") + &input;
    let setup = Setup::default().http_port(admin).admin(&format!("hosts: [{HOST}]")).config(&config);
    let engine = setup.start();
    let _nginx = start_nginx(&programs, &ca, https, admin);
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    let send = |text| socket.send_to(format!("<14>1 - web01 app - - - {text}").as_bytes(), ("127.0.0.1", syslog));

    send("stored").unwrap();
    browser.call("Security.setIgnoreCertificateErrors", json!({"ignore": true}));
    browser.call("Page.navigate", json!({"url": format!("https://anyone:{token}@{HOST}:{https}/")}));
    browser.wait_for_text("#shortcuts .legend", "info");
    browser.click("#view-logs");
    browser.wait_for_text("#events", "stored");
    browser.click("#live");
    browser.wait_for_text("#status", "1 event · live");
    send("followed").unwrap();
    browser.wait_for_text("#events", "followed");

    engine.drain().assert_balanced();
    browser.wait_for_text("#engine", "a proxy responds with HTTP status 502");
    let engine = setup.start();
    send("after the restart").unwrap();
    browser.wait_for_text("#status", "3 events · live");
    browser.click("#view-senders");
    browser.click("#senders button[data-address]");
    browser.wait_for_text("#status", "0 senders");
    engine.drain().assert_balanced();
}
