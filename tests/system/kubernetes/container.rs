//! Emulates a container without a container runtime: the image's files, a manifest's capabilities and volumes, and a
//! private network.

use std::fs;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use eventstream_packaging as package;
use eventstream_support::process::{Process, capture, child_command, tool, workspace_root};
use eventstream_support::testbed::in_namespace;
use eventstream_support::{Error, Result, http};
use eventstream_tests::binaries;
use eventstream_tests::client::WAIT_TIMEOUT;
use serde_json::{Map, Value};
use tempfile::TempDir;

/// Script that sets up the container in new mount and network namespaces: an `eth0` link, the usual file systems, a
/// read-only root with writable volumes, and a typical locked memory limit. The engine also gets the capability that
/// `chroot` needs.
const ENTER: &str = "set -e; root=$1 capabilities=$2; shift 2; ip link set lo up; ip link add eth0 type veth peer name peer0; \
    ip link set eth0 up; ip link set peer0 up; \
    mount --bind $root $root; for volume in $VOLUMES; do mount -t tmpfs volume $root$volume; done; \
    mount -o remount,bind,ro $root; mount -t proc proc $root/proc; mount --rbind /sys $root/sys; mount --rbind /dev $root/dev; \
    exec prlimit --memlock=8388608 setpriv --bounding-set=-all,+sys_chroot$capabilities chroot $root \"$@\"";

/// An engine running in a container. Dropping it kills the process and deletes its files.
pub struct Container {
    process: Process,
    _directory: TempDir,
}

impl Container {
    /// Starts the container that `manifest` describes. Fails if this host cannot run it.
    pub fn start(manifest: &Value, files: &Map<String, Value>) -> Result<Self> {
        if !rustix::process::geteuid().is_root() {
            return Err(Error::NotPermitted("only root can mount file systems".into()));
        }
        let directory = TempDir::new().map_err(|error| Error::of_io("a temporary directory", &error))?;
        let root = package::container::fill(binaries::engine(), binaries::gateway(), directory.path().join("root"))?;
        let list = |value: &Value| {
            let items = value.as_array().expect("a list").iter();
            items.map(|item| item.as_str().expect("text").to_owned()).collect::<Vec<_>>()
        };
        let capability_list = &manifest["securityContext"]["capabilities"];
        assert_eq!(list(&capability_list["drop"]), ["ALL"]);
        let capability_list: String =
            list(&capability_list["add"]).iter().map(|right| format!(",+{}", right.to_lowercase())).collect();
        let mounts = manifest["volumeMounts"].as_array().expect("a list").iter();
        let (configuration, volumes): (Vec<_>, Vec<_>) = mounts.partition(|mount| mount["readOnly"] == true);
        let path = |mount: &Value| mount["mountPath"].as_str().expect("a path").to_owned();
        for (name, text) in files {
            let dir = root.join(path(configuration[0]).trim_start_matches('/'));
            fs::write(dir.join(name), text.as_str().expect("text")).expect("the directory is writable");
        }
        let mut command = child_command("unshare");
        command.args(["--mount", "--net", "sh", "-c", ENTER, "enter"]).arg(&root).arg(capability_list);
        command.arg(entry_point()).args(list(&manifest["args"]));
        command.env_clear().env("PATH", "/usr/sbin:/usr/bin:/sbin:/bin");
        for variable in manifest["env"].as_array().into_iter().flatten() {
            command.env(variable["name"].as_str().expect("a name"), variable["value"].as_str().expect("text"));
        }
        command.env("VOLUMES", volumes.into_iter().map(path).collect::<Vec<_>>().join(" "));
        let process = Process::spawn(command.stdout(Stdio::null()))?;
        Ok(Self { _directory: directory, process })
    }

    /// Runs an engine command in the container, like `kubectl exec`.
    pub fn command(&self, arguments: &[&str]) -> String {
        let mut command = tool("nsenter");
        command.args(["--target", &self.process.id().to_string(), "--mount", "--net", "--root", "--wd=/"]);
        capture(command.arg("/usr/bin/eventstream").args(arguments)).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Polls an HTTP probe from the host network, as the kubelet does, until it succeeds.
    pub fn wait_for_probe(&mut self, probe: &Value) {
        let [host, path] = ["host", "path"].map(|key| probe[key].as_str().expect("text"));
        let url = format!("http://{host}:{}{path}", probe["port"]);
        let (network, mut response) = (format!("/proc/{}/ns/net", self.process.id()), None);
        let ready = self.process.ready_when(WAIT_TIMEOUT, || {
            // The process shares this test's network until `unshare` has run.
            let is_isolated = fs::read_link(&network).ok() != fs::read_link("/proc/thread-self/ns/net").ok();
            response =
                is_isolated.then(|| in_namespace(&network, || http::request(http::config(), "GET", &url, &[], "")));
            matches!(response, Some(Ok(Ok(http::Answer { status: 200, .. }))))
        });
        ready.unwrap_or_else(|error| panic!("{error}; {url}: {response:?}"));
    }

    pub fn stop(mut self, timeout: Duration) {
        assert!(self.process.terminate(timeout).success(), "the ledger balances");
    }
}

/// Returns the image's entry point.
fn entry_point() -> String {
    let text = fs::read_to_string(workspace_root().join("configs/kubernetes/Containerfile"))
        .expect("the Containerfile exists");
    let line = text.lines().find_map(|line| line.strip_prefix("ENTRYPOINT ")).expect("an entry point");
    let program: Vec<String> = serde_json::from_str(line).expect("a list");
    assert!(text.contains("\nCOPY . /\n") && Path::new(&program[0]).is_absolute());
    program.into_iter().next().expect("a program")
}
