//! Under real systemd, one command installs a recipe, which then survives restarts, reloads and kills.

use std::fs;

use eventstream_packaging::{ENGINE, GATEWAY};
use eventstream_storage::log::Trust;
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::{DataDir, map_records};

use super::package;
use super::root::Root;
use super::systemd::Systemd;
use crate::bridges::full_run::in_full_run;

const INSTALL: &str = "set -e
    umask 077; OPENSSL_CONF=/dev/null eventstream recipe install syslog-to-files
    printf '<14>Mar 14 09:26:53 db1 Demo[7]: hello' > /dev/udp/127.0.0.1/514";

/// Sends numbered messages during each fault, and waits after it until the file grows again. Only a reload keeps the
/// gateway's process.
const FAULTS: &str = r#"set -e; file=/var/log/eventstream-gateway/hosts/db1/load.log
    send() { printf "<14>Mar 14 09:26:53 db1 load: n=$1" > /dev/udp/127.0.0.1/514; }
    (for ((n = 0; ; n++)); do send $n; ((n % 20)) || sleep 0.01; done) &> /dev/null & sender=$!
    trap 'kill $sender 2> /dev/null || true' EXIT
    main() { systemctl show --property MainPID --value $1; }
    resume() {
        echo "$SECONDS s: $1" >&2
        while [ -e /proc/$old ]; do sleep 0.05; done
        until grep -qs "n=$1" $file; do send $1; sleep 0.2; done; old=$(main eventstream-bridges)
    }
    old=none; resume started
    systemctl restart eventstream; resume restarted
    sed -i s/sudo.log/root.log/ /etc/eventstream/eventstream.yaml; systemctl reload eventstream
    kept=$old; old=none; resume reloaded; [ $old = $kept ]
    kill -KILL $old; resume gateway
    kill -KILL $(main eventstream); resume engine
    kill $sender; wait; send last; until grep -q n=last $file; do sleep 0.1; done"#;

/// Adds a router that does not respond. The engine can learn that only from the table that the other user writes.
const SNMP: &str = "set -e; cd /etc/eventstream
    echo 'inputs: [{udp_port: 2055, decode: flow, topic: flows, lookup: [{key: in_if, from: snmp}]}]' > eventstream.yaml
    echo 'gateway: {snmp: {community: a, routers: [127.0.0.1]}}' >> eventstream.yaml
    systemctl start eventstream
    until eventstream status --config eventstream.yaml | grep 'cannot be polled'; do sleep 0.2; done";

#[test]
fn the_services_run_a_recipe() {
    let Some(root) = in_full_run("the_services_run_a_recipe", Root::unpack) else { return };
    let directory = DataDir::new();
    root.install(&package(&ENGINE, "0.1.0", &directory));
    root.install(&package(&GATEWAY, "0.1.0", &directory));
    // The root is of the host's release, and has OpenSSL's libraries.
    fs::copy("/usr/bin/openssl", root.path("usr/bin/openssl")).unwrap();
    let systemd = Systemd::boot(&root).unwrap();
    systemd.run(&["bash", "-c", INSTALL]);

    let file = "/var/log/eventstream-gateway/hosts/db1/demo.log";
    let text = || fs::read_to_string(root.path(file)).unwrap_or_default();
    wait::until(WAIT_TIMEOUT, 50, || !text().is_empty());
    assert_eq!(text(), "Mar 14 09:26:53 db1 Demo[7]: hello\n");
    assert_eq!(systemd.run(&["stat", "--format", "%G %a", file]).trim(), "adm 640");
    // systemd has copies of the engine's sockets. The exit code depends on the host, so it is ignored.
    let checks = systemd.run(&["sh", "-c", "eventstream doctor --config /etc/eventstream/eventstream.yaml || true"]);
    assert!(checks.contains("no other process is using"), "{checks}");

    systemd.run(&["timeout", "120", "bash", "-c", FAULTS]);
    let refusal = systemd.try_run(&["eventstream", "recipe", "install", "firewall-archive"]).unwrap_err();
    assert!(refusal.to_string().contains("has been edited"), "{refusal}");
    systemd.run(&["systemctl", "stop", "eventstream"]);
    assert!(!systemd.run(&["sh", "-c", "cat /proc/[0-9]*/comm || true"]).contains("eventstream"));
    let line = |payload: &[u8]| String::from_utf8_lossy(payload).replace("<14>", "") + "\n";
    let log = root.path("var/lib/eventstream/log/default");
    let (stored, _) = map_records(&log, Trust::Nothing, |record| line(record.event().payload()));
    let written = text() + &fs::read_to_string(root.path(&file.replace("demo", "load"))).unwrap();
    assert!(written == stored.concat(), "{} lines for {} events", written.lines().count(), stored.len());
    systemd.run(&["timeout", "60", "bash", "-c", SNMP]);
}
