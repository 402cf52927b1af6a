//! Tests the Debian packages in a fresh Debian system. Covers installation, startup with the unit's command line,
//! upgrade, removal and purge.

mod policy;
mod recipe;
mod restarts;
mod root;
mod service;
mod systemd;
mod upgrade;

use std::fs;
use std::path::PathBuf;

use eventstream_packaging::{Contents, ENGINE, GATEWAY, Product};
use eventstream_support::process::{Process, capture, tool};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::supervisor::Supervisor;
use eventstream_tests::{binaries, skipped};

use policy::assert_follows_policy;
use root::Root;
use service::{DROP_INS, Service, UNIT, Unit};

const CONFIGURATION: &str = "etc/eventstream/eventstream.yaml";

/// Builds a package from the binary under test.
fn package(product: &'static Product, version: &str, dir: &DataDir) -> PathBuf {
    let program = if product.name == ENGINE.name { binaries::engine() } else { binaries::gateway() };
    let contents = Contents { product, program: program.into(), version: version.into() };
    eventstream_packaging::build(&contents, dir.path().parent().unwrap()).unwrap_or_else(|error| panic!("{error}"))
}

/// Verifies the installed unit with `systemd-analyze`.
fn assert_unit_is_sound(root: &Root, product: &Product) {
    // systemd-analyze supports `--root` only since release 250.
    if !capture(tool("systemd-analyze").arg("--help")).is_ok_and(|help| help.contains("--recursive-errors")) {
        return skipped("the_package (unit)", "there is no systemd-analyze of release 250 or later");
    }
    let root = format!("--root={}", root.path("").display());
    let analyze = |arguments: &[&str]| {
        let mut command = tool("systemd-analyze");
        capture(command.arg(&root).args(arguments).arg(format!("{}.service", product.name)))
            .unwrap_or_else(|error| panic!("{error}"))
    };
    // Other units are not under test.
    analyze(&["--recursive-errors=no", "--man=no", "verify"]);
    // The threshold is an exposure score in tenths. A service without hardening scores 96.
    analyze(&["security", "--offline=true", "--threshold=30"]);
}

/// Checks that the capabilities in `xdp.conf` are sufficient for AF_XDP.
fn assert_xdp_works(root: &Root) {
    fs::create_dir_all(root.path(DROP_INS)).unwrap();
    fs::copy(root.path("usr/share/eventstream/xdp.conf"), root.path(DROP_INS).join("xdp.conf")).unwrap();
    // The test's own limit of locked memory may be low.
    fs::write(root.path(CONFIGURATION), "xdp: {interface: nic0, frames: 512, rx_ring: 512}\n").unwrap();
    let service = Service::start(root);
    service.supervisor.wait_for("READY=1");
    let status: serde_json::Value = serde_json::from_str(&service.command(&["status", "--json"])).unwrap();
    let queue = &status["queues"][0];
    assert!(queue["mode"].as_str().unwrap().starts_with("xdp-native"), "{queue}");
    service.stop();
}

#[test]
fn install_upgrade_and_removal_keep_the_events() {
    const NAME: &str = "install_upgrade_and_removal_keep_the_events";
    let root = match Root::unpack() {
        Ok(root) => root,
        Err(reason) => return skipped(NAME, &reason.to_string()),
    };
    let dir = DataDir::new();
    let data = "/var/lib/eventstream/log/default";
    root.install(&package(&ENGINE, "0.0.1", &dir));
    assert!(
        root.path("etc/systemd/system/multi-user.target.wants/eventstream.service").is_symlink(),
        "the unit is enabled"
    );
    let old = Service::start(&root);
    old.supervisor.wait_for("READY=1");
    old.command(&["send", "jobs/new", "one"]);
    old.stop();

    fs::write(root.path(CONFIGURATION), "storage: {directory: /var/lib/eventstream}\nlog: {level: warn}\n").unwrap();
    let current = package(&ENGINE, "0.1.0", &dir);
    assert_follows_policy(&current, &ENGINE);
    root.install(&current);
    assert!(
        fs::read_to_string(root.path(CONFIGURATION)).unwrap().contains("level: warn"),
        "an edited configuration stays"
    );
    assert_unit_is_sound(&root, &ENGINE);
    let new = Service::start(&root);
    new.supervisor.wait_for("READY=1");
    new.supervisor.wait_for("WATCHDOG=1");
    new.command(&["send", "jobs/new", "two"]);
    let tail = ["tail", "-p", "--start", "earliest", "--timeout", "20", "-n", "2", "jobs/#"];
    assert_eq!(new.command(&tail), "one\ntwo\n");
    let reload = Unit::of(&root, &ENGINE).value("ExecReload");
    let reload: Vec<&str> = reload.split_whitespace().skip(1).collect();
    assert_eq!(new.command(&reload).trim(), "configuration reloaded");
    new.stop();
    assert_xdp_works(&root);

    root.run(&["dpkg", "--remove", "eventstream"]);
    assert!(!root.path("usr/bin/eventstream").exists() && !root.path(UNIT).exists());
    assert!(root.path(CONFIGURATION).exists() && root.path(data).exists());
    let reported = root.run(&["dpkg", "--purge", "eventstream"]);
    assert!(reported.contains("stays in /var/lib/eventstream"), "{reported}");
    assert!(!root.path("etc/eventstream").exists() && root.path(data).exists());
}

#[test]
fn the_gateways_package_waits_for_a_configuration_and_runs_with_it() {
    let root = match Root::unpack() {
        Ok(root) => root,
        Err(reason) => {
            return skipped("the_gateways_package_waits_for_a_configuration_and_runs_with_it", &reason.to_string());
        }
    };
    let dir = DataDir::new();
    let package = package(&GATEWAY, "0.1.0", &dir);
    assert_follows_policy(&package, &GATEWAY);
    root.install(&package);
    assert_unit_is_sound(&root, &GATEWAY);
    let unit = Unit::of(&root, &GATEWAY);
    let config = unit.value("ConditionPathExists");
    assert!(!root.path(&config).exists());
    fs::create_dir_all(root.path(&config).parent().unwrap()).unwrap();
    fs::copy(root.path("usr/share/doc/eventstream-gateway/examples/gateway/postgres.yaml"), root.path(&config))
        .unwrap();
    let supervisor = Supervisor::at(root.path("run/notify"));
    let (user, start) = (&unit.value("User"), unit.value("ExecStart"));
    let mut arguments = vec!["setpriv", "--reuid", user, "--regid", user, "--init-groups", "--bounding-set", "-all"];
    // Changing the user clears the signal that kills the process with this test.
    arguments.extend(["--pdeathsig", "KILL"].into_iter().chain(start.split_whitespace()));
    let mut service = Process::spawn(root.command(&arguments).env("NOTIFY_SOCKET", "/run/notify")).unwrap();
    supervisor.wait_for("READY=1");
    assert!(service.terminate(WAIT_TIMEOUT).success());
    supervisor.wait_for("STOPPING=1");
    root.run(&["dpkg", "--purge", "eventstream-gateway"]);
    assert!(!root.path("usr/bin/eventstream-gateway").exists() && root.path(&config).exists());
}
