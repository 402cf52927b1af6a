//! A cluster network: a switch and one host per node, each in its own network namespace and isolated from the machine's
//! network.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};

use crate::process::{capture, child_command, find_program, tool};
use crate::testbed::end_processes_in;
use crate::{Error, Result};

const DIRECTORY: &str = "/run/netns";
const PREFIX: &str = "esc-cluster-";

/// A cluster network. Dropping it removes the namespaces and kills the processes in them.
pub struct Network {
    switch: String,
    hosts: Vec<String>,
}

impl Network {
    pub fn create(hosts: usize) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotPermitted("network namespaces need root".into()));
        }
        remove_leftovers();
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        let number = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let name = |what: &str| format!("{PREFIX}{}-{number}-{what}", std::process::id());
        let mut this = Self { switch: name("switch"), hosts: Vec::new() };
        ip(&["netns", "add", &this.switch])?;
        ip(&["-netns", &this.switch, "link", "add", "switch", "up", "type", "bridge"])?;
        for number in 1..=hosts {
            let (host, port) = (name(&number.to_string()), port(number - 1));
            this.hosts.push(host.clone());
            ip(&["netns", "add", &host])?;
            let cable = ["type", "veth", "peer", "name", "eth0", "netns", &host];
            ip(&[&["-netns", &this.switch, "link", "add", &port][..], &cable].concat())?;
            ip(&["-netns", &this.switch, "link", "set", &port, "master", "switch", "up"])?;
            ip(&["-netns", &host, "address", "add", &format!("{}/24", address(number - 1)), "dev", "eth0"])?;
            ip(&["-netns", &host, "link", "set", "eth0", "up"])?;
            ip(&["-netns", &host, "link", "set", "lo", "up"])?;
        }
        Ok(this)
    }

    /// Connects a host to the switch, or disconnects it.
    pub fn connect(&self, host: usize, is_connected: bool) -> Result<()> {
        let state = if is_connected { "up" } else { "down" };
        ip(&["-netns", &self.switch, "link", "set", &port(host), state])
    }

    /// The name of a host's namespace.
    pub fn namespace(&self, host: usize) -> &str {
        &self.hosts[host]
    }

    /// Returns a command that runs on a host and is killed when this process exits.
    pub fn command(&self, host: usize, program: &Path) -> Command {
        let mut command = child_command(find_program("ip").unwrap_or_else(|| "ip".into()));
        command.args(["netns", "exec", &self.hosts[host]]).arg(program);
        command
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.hosts.iter().chain([&self.switch]).for_each(|namespace| remove(namespace));
    }
}

/// Returns a host's address, from the range that is reserved for benchmarking network devices.
pub fn address(host: usize) -> String {
    format!("198.18.200.{}", host + 1)
}

fn port(host: usize) -> String {
    format!("port-{}", host + 1)
}

fn ip(arguments: &[&str]) -> Result<()> {
    capture(tool("ip").args(arguments)).map(drop)
}

fn remove(namespace: &str) {
    end_processes_in(namespace);
    let _ = ip(&["netns", "delete", namespace]);
}

/// Removes namespaces left behind by killed runs.
fn remove_leftovers() {
    let names =
        fs::read_dir(DIRECTORY).into_iter().flatten().flatten().filter_map(|file| file.file_name().into_string().ok());
    for name in names {
        let process = name.strip_prefix(PREFIX).and_then(|rest| rest.split('-').next());
        if process.is_some_and(|process| !Path::new("/proc").join(process).exists()) {
            remove(&name);
        }
    }
}
