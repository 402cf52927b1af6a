//! `eventstream doctor` detects injected host problems, and the commands that it suggests fix them.

use std::fs;
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, chown};
use std::process::Command;

use eventstream_support::process::{capture, find_program};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::veth::Veth;
use eventstream_tests::{binaries, ports, skipped};
use serde_json::Value;

/// The JSON output and exit code of `doctor`.
struct Findings {
    code: Option<i32>,
    reported: Value,
}

impl Findings {
    fn of(command: &mut Command) -> Self {
        let output = command.arg("--json").output().unwrap();
        let reported = serde_json::from_slice(&output.stdout);
        let reported = reported.unwrap_or_else(|error| panic!("{error}: {}", String::from_utf8_lossy(&output.stderr)));
        Self { code: output.status.code(), reported }
    }

    fn on(interface: &str) -> Self {
        Self::of(doctor().args(["--iface", interface]))
    }

    /// Returns the level and suggested fix of a check's first finding. Asserts that the finding describes its impact.
    fn finding(&self, check: &str) -> Option<(&str, &str)> {
        let checks = self.reported["checks"].as_array().unwrap();
        let found = checks.iter().find(|found| found["check"] == check && found["level"] != "ok")?;
        assert!(found["costs"].is_string(), "{found}");
        Some((found["level"].as_str()?, found["fix"].as_str()?))
    }
}

fn doctor() -> Command {
    let mut command = Command::new(binaries::engine());
    command.arg("doctor");
    command
}

fn sh(script: &str) {
    capture(Command::new("sh").args(["-c", script])).unwrap_or_else(|error| panic!("{error}"));
}

#[test]
fn interface_problems_are_found_and_fixed_by_the_suggested_command() {
    let Some(link) = Veth::create("interface_problems_are_found_and_fixed_by_the_suggested_command") else {
        return;
    };
    let name = &link.iface;
    let planted = [
        ("nic link", "problem", format!("ip link set dev {name} down")),
        ("nic mtu", "advice", format!("ip link set dev {name} mtu 3000")),
        ("nic offloads", "advice", format!("ethtool -K {name} rxvlan on")),
    ];
    for (check, level, plant) in planted {
        sh(&plant);
        let findings = Findings::on(name);
        let (found, fix) = findings.finding(check).unwrap_or_else(|| panic!("no {check} in {:#}", findings.reported));
        assert_eq!(found, level, "{check}");
        if level == "problem" {
            assert_eq!(findings.code, Some(1));
        }
        sh(fix);
        let findings = Findings::on(name);
        assert_eq!(findings.finding(check), None, "after {fix}");
        assert_eq!(findings.code, Some(i32::from(findings.reported["problems"] != 0)));
    }
    sh(&format!("ip link set dev {name} mtu 9001"));
    let findings = Findings::on(name);
    assert_eq!(findings.finding("nic mtu"), None);
    assert!(findings.reported.to_string().contains("multi-buffer AF_XDP receives up to 9023 bytes"));
    assert_eq!(findings.finding("nic frames"), None);
    let config = tempfile::NamedTempFile::new().unwrap();
    fs::write(&config, "xdp: {frames: 4096, rx_ring: 4096}").unwrap();
    let findings = Findings::of(doctor().args(["--iface", name, "--config"]).arg(config.path()));
    assert_eq!(findings.finding("nic frames").unwrap().0, "advice");
    assert_eq!(Findings::on("no-such-nic").finding("nic").unwrap().0, "problem");
}

#[test]
fn missing_privileges_used_ports_and_low_disk_space_are_problems() {
    let dir = DataDir::new();
    // Reserve the port, so that no other test takes it after the listener closes. `doctor` ignores the reservation,
    // which never listens.
    let taken = ports::reserved();
    let listener = TcpListener::bind(("127.0.0.1", taken)).unwrap();
    let config = dir.path().with_file_name("config.yaml");
    let listen = format!("listen: {{udp_port: 514, tcp_port: {taken}}}\n");
    fs::write(&config, listen + &dir.storage("retention_bytes: 1125899906842624")).unwrap();
    let stripped = ["setpriv", "--bounding-set=-all", "--inh-caps=-all"];
    let before = fs::read_dir(dir.path().parent().unwrap()).unwrap().count();
    let findings = Findings::of(doctor().arg("--config").arg(&config));
    assert_eq!(findings.code, Some(1));
    let own = format!("(process {}) is using port {taken}", std::process::id());
    assert!(findings.reported.to_string().contains(&own), "{:#}", findings.reported);
    assert_eq!(findings.finding("ports").unwrap().0, "problem");
    let (level, fix) = findings.finding("disk space").unwrap();
    assert!(level == "problem" && fix.starts_with("storage.retention_bytes: "), "{fix}");
    assert_eq!(fs::read_dir(dir.path().parent().unwrap()).unwrap().count(), before, "doctor must not create files");
    drop(listener);
    assert_eq!(Findings::of(doctor().arg("--config").arg(&config)).finding("ports"), None);

    if find_program(stripped[0]).is_none() {
        return skipped(
            "missing_privileges_used_ports_and_low_disk_space_are_problems (privileges)",
            "there is no setpriv here",
        );
    }
    let mut without = Command::new(stripped[0]);
    without.args(&stripped[1..]).arg(binaries::engine()).args(["doctor", "--iface", "lo", "--config"]).arg(&config);
    let findings = Findings::of(&mut without);
    let (level, fix) = findings.finding("rights").unwrap();
    assert!(level == "problem" && fix.starts_with("setcap cap_bpf,"), "{fix}");
    assert!(fix.contains("cap_net_bind_service+ep"), "for port 514: {fix}");
}

#[test]
fn the_service_is_judged_by_its_own_user_capabilities_and_limits() {
    const NOBODY: u32 = 65534;
    if !rustix::process::geteuid().is_root() {
        return skipped(
            "the_service_is_judged_by_its_own_user_capabilities_and_limits",
            "only root can change its user",
        );
    }
    let dir = DataDir::new();
    let (data, config) = (dir.path(), dir.path().with_file_name("config.yaml"));
    let units = data.parent().unwrap();
    fs::set_permissions(units, fs::Permissions::from_mode(0o755)).unwrap();
    fs::create_dir(&data).unwrap();
    fs::write(&config, dir.storage("") + "xdp: {interface: lo}\n").unwrap();
    let unit = include_str!("../../packaging/eventstream.service");
    let unit = unit.replace("/etc/eventstream/eventstream.yaml", config.to_str().unwrap());
    fs::write(units.join("eventstream.service"), unit).unwrap();
    let drop_ins = units.join("eventstream.service.d");
    fs::create_dir(&drop_ins).unwrap();
    let with = |settings: &str| {
        fs::write(drop_ins.join("a.conf"), format!("[Service]\nUser=nobody\nGroup={NOBODY}\n{settings}")).unwrap();
        Findings::of(doctor().arg("--config").arg(&config).env("SYSTEMD_UNIT_PATH", units))
    };
    let findings = with("MemoryMax=8M\nCPUQuota=50%\n");
    for (check, fix) in
        [("rights", "xdp.conf"), ("memory", "MemoryMax="), ("cpu limit", "CPUQuota="), ("files", "ReadWritePaths=")]
    {
        let found = findings.finding(check);
        assert!(found.is_some_and(|found| found.0 == "problem" && found.1.contains(fix)), "{check}: {found:?}");
    }
    fs::write(drop_ins.join("xdp.conf"), include_str!("../../packaging/xdp.conf")).unwrap();
    let writable = format!("ReadWritePaths={}\n", data.display());
    let findings = with(&writable);
    assert_eq!(findings.finding("rights"), None);
    assert!(findings.finding("files").is_some(), "the directory is root's");

    let as_user = config.with_file_name("user.yaml");
    fs::write(&as_user, dir.storage("") + "process: {user: nobody}\n").unwrap();
    let by_process_user = || Findings::of(doctor().arg("--config").arg(&as_user));
    assert_eq!(by_process_user().finding("user").unwrap().0, "problem");
    chown(&data, Some(NOBODY), None).unwrap();
    assert_eq!(by_process_user().finding("user"), None);
    assert_eq!(with(&writable).finding("files"), None);
}

#[test]
fn doctor_prints_a_list_and_rejects_an_invalid_configuration() {
    let text = String::from_utf8(doctor().output().unwrap().stdout).unwrap();
    assert!(text.lines().any(|line| line.starts_with("advice   kernel")), "{text}");
    assert!(text.lines().last().unwrap().starts_with("problems: "), "{text}");
    let dir = DataDir::new();
    let config = dir.path().with_file_name("config.yaml");
    fs::write(&config, "listen: {udp_prot: 1}\n").unwrap();
    let refused = doctor().arg("--config").arg(&config).output().unwrap();
    let reported = String::from_utf8(refused.stderr).unwrap();
    assert!(refused.status.code() == Some(2) && reported.contains("udp_prot"), "{reported}");
}

#[test]
fn a_configuration_that_cannot_start_on_this_host_is_a_problem() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let input = |keys: &str| format!("inputs: [{{format: lines, topic: t, {keys}}}]");
    for (check, config) in [
        ("ports", input("tcp_port: 6010, address: 203.0.113.77")),
        ("multicast", input("udp_port: 6010, multicast_groups: [239.1.1.1], multicast_interface: missing0")),
        ("files", input("tcp_port: 6010, tls: {cert_file: /missing.pem, key_file: /missing.key}")),
        ("files", "access: {users_file: /missing.yaml}".to_owned()),
    ] {
        fs::write(file.path(), &config).unwrap();
        let findings = Findings::of(doctor().arg("--config").arg(file.path()));
        assert_eq!(
            (findings.code, findings.finding(check).map(|found| found.0)),
            (Some(1), Some("problem")),
            "{config}"
        );
    }
}
