//! The recipe `syslog-to-files`, against rsyslog with the same rules, and with logrotate.

use std::fs;
use std::net::{TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command;

use eventstream_support::debian::Suite;
use eventstream_support::process::{Daemon, capture, child_command, feed};
use eventstream_tests::bridge::files::read_tree;
use eventstream_tests::bridge::{WAIT_TIMEOUT, wait_until};
use eventstream_tests::ports::free_ports;
use eventstream_tests::recipe::Recipe;
use eventstream_tests::{dns, skipped};

use crate::senders::Programs;

/// All have a timestamp, because two receivers can differ in the second of arrival. The last two are noise.
const MESSAGES: &[&[u8]] = &[
    b"<38>Mar 14 09:26:53 db1 sshd[4721]: Accepted publickey for ann",
    b"<85>Mar 04 09:26:53 db2 sudo:   ann : TTY=pts/0 ; COMMAND=/bin/ls\n",
    b"<78>Mar 4 09:05:01 DB1 CRON[912]: (root) CMD (true)\0",
    b"<22>Dec 31 23:59:60 mail.example.com postfix/smtpd[2210]:no space",
    b"<30>Feb 29 12:00:00 db1 app[2] no colon\r\n",
    b"<30>Mar 14 2026 09:26:53.123 db1 app: \x1b[31mL\xfcfter\x7f\tand\n<30>a second line",
    b"<46>Mar 14 09:26:53 db1 last message repeated 3 times",
    b"<30>Mar 14 09:26:53 db1 /usr/sbin/cron[55]: a path as the tag",
    b"<30>Mar 14 09:26:53 dnsmasq[811]: no host",
    b"<164>Mar 14 2026 09:26:53: %ASA-4-106023: Deny tcp",
    b"<189>Mar 14 09:26:53 sw1 4711: *Mar 14 09:26:52.123: %LINK-3-UPDOWN: down",
    b"<30>2026-03-14T09:26:53.123456+01:00 db1 app[2]:",
    b"Mar 14 09:26:53 db1 app: no priority",
    b"<165>1 2026-03-14T09:26:53.3-07:00 192.0.2.1 App 8710 ID47 [a@1 b=\"x\\] y\"][c] \xef\xbb\xbftext",
    b"<14>1 2026-03-14T09:26:53Z ../etc - - - -   indented",
    b"<14>1 2026-03-14T09:26:53Z .. .. - - -",
    b"<15>Mar 14 09:26:53 db1 sshd[1]: debug1: details",
    b"<30>Mar 14 09:26:53 db1 snmpd[9]: Connection from UDP: [192.0.2.7]:161",
];

fn start_rsyslog(programs: &Programs, root: &Path, port: u16) -> Daemon {
    let config = format!(
        r#"module(load="imudp") input(type="imudp" address="127.0.0.1" port="{port}" ruleset="remote")
        module(load="imtcp") input(type="imtcp" address="127.0.0.1" port="{port}" ruleset="remote")
        module(load="builtin:omfile" template="RSYSLOG_TraditionalFileFormat")
        template(name="host" type="string"
            string="{0}/hosts/%hostname:::secpath-replace%/%programname:::secpath-replace,lowercase%.log")
        template(name="program" type="string" string="{0}/programs/%programname%.log")
        template(name="cisco" type="string" string="{0}/hosts/%hostname:::secpath-replace%/messages.log")
        ruleset(name="remote") {{
            if $syslogseverity == 7 or $msg contains "Connection from UDP: [" then stop
            if $programname == ["sshd", "sudo"] then action(type="omfile" dynaFile="program")
            else if re_match($programname, '^([0-9]+$|[%*])') then action(type="omfile" dynaFile="cisco")
            else action(type="omfile" dynaFile="host")
        }}
        *.* /dev/null"#,
        root.display()
    );
    let file = root.with_extension("conf");
    fs::write(&file, config).unwrap();
    let mut command = child_command(programs.find("rsyslogd"));
    command.args(["-n", "-iNONE", "-f"]).arg(file).arg("-M").arg(programs.libraries().join("rsyslog"));
    command.env("LD_LIBRARY_PATH", programs.libraries());
    let mut daemon = Daemon::start(command).unwrap();
    daemon.ready_when(WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()).unwrap();
    daemon
}

#[test]
fn the_files_are_those_of_rsyslog_and_logrotate_rotates_them() {
    let logrotate = || Suite::open("bookworm")?.programs("logrotate", &["logrotate"]);
    let (programs, logrotate) = match Programs::unpack().and_then(|programs| Ok((programs, logrotate()?))) {
        Ok(both) => both,
        Err(error) => return skipped("the_files_are_those_of_rsyslog_and_logrotate_rotates_them", &error.to_string()),
    };
    if !dns::is_served(&[(1, "gw1")]) {
        return;
    }
    let (recipe, [port]) = (Recipe::install("syslog-to-files"), free_ports());
    let (ours, theirs) = (recipe.path("/var/log/eventstream-gateway"), recipe.path("/var/log/rsyslog"));
    let (_rsyslog, engine) = (start_rsyslog(&programs, &theirs, port), recipe.engine().start());
    let (gateway, socket) = (recipe.gateway(&engine), UdpSocket::bind("127.0.0.1:0").unwrap());
    for message in MESSAGES {
        recipe.send(514, message);
        socket.send_to(message, ("127.0.0.1", port)).unwrap();
    }
    let (count, metric) = (MESSAGES.len() as u64, |name| gateway.metric_of("files", name));
    let line_count = |root| read_tree(root).values().map(|text| text.lines().count() as u64).sum::<u64>();
    wait_until("all lines", || metric("events_delivered_total") == count && line_count(&theirs) == count - 2);
    // rsyslog keeps the leading dot of a name that is not `.` or `..`.
    let visible = |(path, text): (String, String)| (path.replace("/.", "/_"), text);
    assert_eq!(read_tree(&ours), read_tree(&theirs).into_iter().map(visible).collect());
    assert_eq!(metric("events_discarded_total"), 2);

    let mut rotate = Command::new(logrotate.join("usr/sbin/logrotate"));
    rotate.env("LD_LIBRARY_PATH", logrotate.join(format!("usr/lib/{}-linux-gnu", std::env::consts::ARCH)));
    capture(rotate.args(["--force", "--state", "/dev/null"]).arg(recipe.file("logrotate.conf"))).unwrap();
    let mut sender = Command::new("openssl");
    sender.args(["s_client", "-quiet", "-no_ign_eof", "-connect", &format!("127.0.0.1:{}", recipe.port(6514))]);
    feed(&mut sender, b"<38>Mar 15 00:00:01 db1 sshd[8]: over TLS\n").unwrap();
    wait_until("the line after the rotation", || metric("events_delivered_total") == count + 1);
    let files = read_tree(&ours);
    assert_eq!(files["programs/sshd.log"], "Mar 15 00:00:01 db1 sshd[8]: over TLS\n");
    assert_eq!(files["programs/sshd.log.1"], read_tree(&theirs)["programs/sshd.log"]);
    assert_eq!(files.keys().filter(|path| !path.ends_with(".log.1")).count(), 1, "{files:?}");
    let report = engine.drain();
    report.assert_balanced();
    assert_eq!(report.processed(), count + 1);
}
