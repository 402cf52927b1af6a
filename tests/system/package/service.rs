//! Starts the service as systemd would, with the unit's command line, user, capabilities and directories.

use std::fs;
use std::process::Stdio;

use eventstream_packaging::{ENGINE, Product};
use eventstream_support::process::{Process, capture};
use eventstream_tests::client::WAIT_TIMEOUT;
use eventstream_tests::supervisor::Supervisor;

use super::root::Root;

pub const UNIT: &str = "usr/lib/systemd/system/eventstream.service";

/// Directory of the unit's drop-in files.
pub const DROP_INS: &str = "etc/systemd/system/eventstream.service.d";

/// The concatenated text of a unit and its drop-ins.
pub struct Unit(String);

impl Unit {
    pub fn of(root: &Root, product: &Product) -> Self {
        let drop_ins = root.path(&format!("etc/systemd/system/{}.service.d", product.name));
        let added = fs::read_dir(drop_ins).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = [root.path(&product.service())].into_iter().chain(added);
        Self(files.map(|file| fs::read_to_string(file).unwrap()).collect())
    }

    /// Returns all values of a key, joined as systemd accumulates them.
    pub fn value(&self, key: &str) -> String {
        let values = self.0.lines().filter_map(|line| line.strip_prefix(key)?.strip_prefix('='));
        let values = values.collect::<Vec<_>>().join(" ");
        assert!(!values.is_empty(), "the unit has no {key}");
        values
    }
}

/// A running engine.
pub struct Service<'a> {
    root: &'a Root,
    process: Process,
    pub supervisor: Supervisor,
}

impl<'a> Service<'a> {
    pub fn start(root: &'a Root) -> Self {
        let unit = Unit::of(root, &ENGINE);
        let (user, start) = (&unit.value("User"), unit.value("ExecStart"));
        for dir in
            [format!("/var/lib/{}", unit.value("StateDirectory")), format!("/run/{}", unit.value("RuntimeDirectory"))]
        {
            root.run(&["install", "--directory", "--owner", user, "--group", user, &dir]);
        }
        let supervisor = Supervisor::at(root.path("run/notify"));
        let capability_list = |key: &str| {
            let named = unit.value(key).to_lowercase().replace("cap_", "+");
            format!("-all,{}", named.split_whitespace().collect::<Vec<_>>().join(","))
        };
        let ambient = capability_list("AmbientCapabilities");
        let bounding = capability_list("CapabilityBoundingSet");
        let mut arguments = vec!["setpriv", "--reuid", user, "--regid", user, "--init-groups", "--no-new-privs"];
        arguments.extend(["--inh-caps", &ambient, "--ambient-caps", &ambient, "--bounding-set", &bounding]);
        arguments.extend(start.split_whitespace());
        let mut command = root.command(&arguments);
        command.env("NOTIFY_SOCKET", "/run/notify").env("WATCHDOG_USEC", "30000000");
        let process = Process::spawn(command.stdout(Stdio::null())).unwrap();
        Self { root, process, supervisor }
    }

    /// Runs an engine command as root in the service's namespaces.
    pub fn command(&self, arguments: &[&str]) -> String {
        let arguments = [&["/usr/bin/eventstream"], arguments].concat();
        capture(&mut self.root.beside(&self.process, &arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    pub fn stop(mut self) {
        assert!(self.process.terminate(WAIT_TIMEOUT).success(), "the ledger balances");
    }
}
