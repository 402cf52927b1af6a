//! Under real systemd, an upgrade leaves the old processes running until the new version accepts their files.
//!
//! The upgrades reinstall one version, which runs the same scripts and replaces the binary too. A file gets its unknown
//! key while its service is running.

use std::fs;

use eventstream_packaging::{ENGINE, GATEWAY, Product};
use eventstream_support::wait;
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::skipped;

use super::root::Root;
use super::service::DROP_INS;
use super::systemd::Systemd;
use super::{CONFIGURATION, package};

/// The engine's file is valid only with both variables, and the last command must not run for a check.
const DROP_IN: &str = r#"[Service]
Environment="UNUSED=a b" \
    LEVEL=warn
EnvironmentFile=/etc/eventstream/variables
ExecStopPost=/usr/bin/touch /var/lib/eventstream/has-stopped
"#;
/// Only the bridges' service has the variable `NAME`.
const ENGINE_FILE: &str = "log: {level: '${LEVEL}'}
storage: {directory: '${DATA}'}
bridges: [{name: all, filter: '#', target: {file: {path: '/var/log/eventstream-gateway/${NAME}.log'}}}]
";
const BRIDGE_FILE: &str = "engine: {address: '127.0.0.1:8081'}
bridges: [{name: own, filter: '#', target: {file: {path: /var/log/eventstream-gateway/own.log}}}]
";
const SERVE_FILE: &str = "engine: {address: '127.0.0.1:8081'}\n";
const BRIDGE_PATH: &str = "etc/eventstream-gateway/eventstream-gateway.yaml";
const SERVE_PATH: &str = "etc/eventstream-gateway/serve.yaml";
const SERVICES: [&str; 4] = ["eventstream", "eventstream-bridges", "eventstream-gateway", "eventstream-gateway-serve"];

/// A container with both packages.
struct Host {
    systemd: Systemd,
    root: Root,
}

impl Host {
    fn write(&self, path: &str, text: &str) {
        let path = self.root.path(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(path, text).unwrap();
    }

    /// Returns the main process of each of `SERVICES`, which must all be running.
    fn pids(&self) -> [String; 4] {
        let pid = |unit| self.systemd.run(&["systemctl", "show", "--value", "--property", "MainPID", unit]);
        let running = wait::poll(WAIT_TIMEOUT, 50, || {
            let pids = SERVICES.map(pid);
            if pids.iter().any(|pid| pid.trim() == "0") { Err(pids) } else { Ok(pids) }
        });
        running.unwrap_or_else(|pids| panic!("{SERVICES:?} have the processes {pids:?}"))
    }

    /// Returns the services whose processes are not those of `before`.
    fn restarted_since(&self, before: &[String; 4]) -> Vec<&'static str> {
        let now = self.pids();
        (0..SERVICES.len()).filter(|&index| now[index] != before[index]).map(|index| SERVICES[index]).collect()
    }

    /// Checks that `serve`, which cannot see other users, shows the stored `payload` only to the readers' group.
    fn assert_serve_admits_only_readers(&self, payload: &str) {
        let search = || {
            let script =
                r"exec 3<>/dev/tcp/127.0.0.1/8090; printf 'GET /v1/search?filter=%%23 HTTP/1.0\r\n\r\n' >&3; cat <&3";
            self.systemd.run(&[
                "setpriv",
                "--reuid",
                "nobody",
                "--regid",
                "nogroup",
                "--clear-groups",
                "bash",
                "-c",
                script,
            ])
        };
        let refused = search();
        assert!(refused.contains("usermod -aG eventstream-readers nobody") && !refused.contains(payload), "{refused}");
        self.systemd.run(&["usermod", "-aG", "eventstream-readers", "nobody"]);
        let found = search();
        assert!(found.contains(payload), "{found}");
    }

    /// Returns all that dpkg prints, followed by its exit code.
    fn upgrade(&self, product: &Product) -> String {
        let script = format!("dpkg --force-unsafe-io --install /{}.deb 2>&1; echo exit code $?", product.name);
        self.systemd.run(&["sh", "-c", &script])
    }

    /// Checks that an upgrade fails, prints `reason` and the next step, and restarts nothing.
    fn assert_refused(&self, product: &Product, reason: &str) {
        let before = self.pids();
        let printed = self.upgrade(product);
        for text in [reason, "dpkg --configure --pending", "exit code 1"] {
            assert!(printed.contains(text), "no `{text}` in {printed}");
        }
        assert_eq!(self.restarted_since(&before), [""; 0], "{reason}");
    }

    /// Completes a refused upgrade. Returns the services that it has restarted.
    fn complete(&self) -> Vec<&'static str> {
        let before = self.pids();
        self.systemd.run(&["dpkg", "--configure", "--pending"]);
        self.restarted_since(&before)
    }
}

#[test]
fn an_upgrade_restarts_nothing_until_the_files_are_valid() {
    let booted = Root::unpack().and_then(|root| {
        let dir = DataDir::new();
        for product in [&ENGINE, &GATEWAY] {
            let path = format!("/{}.deb", product.name);
            fs::copy(package(product, "0.1.0", &dir), root.path(&path)).unwrap();
            root.run(&["dpkg", "--force-unsafe-io", "--install", &path]);
        }
        Ok(Host { systemd: Systemd::boot(&root)?, root })
    });
    let host = match booted {
        Ok(host) => host,
        Err(reason) => return skipped("an_upgrade_restarts_nothing_until_the_files_are_valid", &reason.to_string()),
    };
    host.write(&format!("{DROP_INS}/test.conf"), DROP_IN);
    host.write("etc/eventstream/variables", "DATA=/var/lib/eventstream\n");
    host.write("etc/systemd/system/eventstream-bridges.service.d/test.conf", "[Service]\nEnvironment=NAME=all\n");
    for (path, text) in [(CONFIGURATION, ENGINE_FILE), (BRIDGE_PATH, BRIDGE_FILE), (SERVE_PATH, SERVE_FILE)] {
        host.write(path, text);
    }
    host.systemd.run(&["systemctl", "daemon-reload"]);
    host.systemd.run(&[&["systemctl", "start"][..], &SERVICES].concat());

    host.write(CONFIGURATION, &format!("{ENGINE_FILE}retired_key: 1\n"));
    host.assert_refused(&ENGINE, "retired_key");
    host.systemd.run(&["eventstream", "send", "jobs/new", "the old engine still stores events"]);
    host.systemd.run(&["eventstream", "status"]);
    host.assert_serve_admits_only_readers("still stores events");
    assert!(!host.root.path("var/lib/eventstream/has-stopped").exists());
    // root could read this file, but the service's user cannot.
    host.write(CONFIGURATION, ENGINE_FILE);
    host.systemd.run(&["chmod", "600", CONFIGURATION]);
    host.assert_refused(&ENGINE, "Permission denied");
    host.systemd.run(&["chmod", "644", CONFIGURATION]);
    assert_eq!(host.complete(), ["eventstream", "eventstream-bridges"]);

    for (path, valid, invalid) in [
        (CONFIGURATION, ENGINE_FILE, ENGINE_FILE.replace("path:", "retired_key: 1, path:")),
        (BRIDGE_PATH, BRIDGE_FILE, BRIDGE_FILE.replace("path:", "retired_key: 1, path:")),
        (SERVE_PATH, SERVE_FILE, format!("{SERVE_FILE}retired_key: 1\n")),
    ] {
        host.write(path, &invalid);
        host.assert_refused(&GATEWAY, "retired_key");
        host.write(path, valid);
    }
    assert_eq!(host.complete(), ["eventstream-bridges", "eventstream-gateway"]);

    // Stopped services do not hold up an upgrade, whether their files are invalid or missing.
    host.systemd.run(&[&["systemctl", "stop"][..], &SERVICES].concat());
    host.write(CONFIGURATION, "retired_key: 1\n");
    fs::remove_file(host.root.path(BRIDGE_PATH)).unwrap();
    for product in [&ENGINE, &GATEWAY] {
        let printed = host.upgrade(product);
        assert!(printed.contains("exit code 0"), "{printed}");
    }
    assert_eq!(host.systemd.run(&["find", "/run", "-name", "*upgrade-check*"]), "");
}
