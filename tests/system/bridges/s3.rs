//! The bridge to Parquet files in S3, against a private SeaweedFS on loopback.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Stdio;

use eventstream_support::process::{Daemon, capture, child_command, target_directory, tool};
use eventstream_support::{Result, http};
use eventstream_tests::bridge::conformance::{Condition, Target, record, run};
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::{WAIT_TIMEOUT, parquet};
use eventstream_tests::ports::free_ports;
use rustix::process::Signal;
use serde_json::{Value, json};
use tempfile::TempDir;

use super::full_run::in_full_run;

const PACKAGE: &str = "seaweedfs=4.18";
const SECRET: &str = "a/secret+key";

pub struct SeaweedFs {
    daemon: Daemon,
    dir: TempDir,
    pub port: u16,
    /// The port of SeaweedFS's own file interface, through which the tests look at the bucket.
    filer_port: u16,
    agent: ureq::Agent,
}

fn install() -> Result<PathBuf> {
    let directory = target_directory()?.join("conda");
    fs::create_dir_all(&directory).unwrap();
    let lock = fs::File::create(directory.join("lock")).unwrap();
    lock.lock().unwrap();
    let prefix = directory.join(PACKAGE);
    if !prefix.join("bin/weed").exists() {
        capture(
            tool("micromamba").args(["create", "--yes", "--channel", "conda-forge", PACKAGE, "--prefix"]).arg(&prefix),
        )?;
    }
    Ok(prefix.join("bin/weed"))
}

impl SeaweedFs {
    pub fn start() -> Result<Self> {
        let (mut command, dir) = (child_command(install()?), TempDir::new().unwrap());
        let credentials = json!([{"accessKey": "gateway", "secretKey": SECRET}]);
        let identity = json!({"name": "gateway", "credentials": credentials, "actions": ["Read", "List", "Write"]});
        fs::write(dir.path().join("s3.json"), json!({"identities": [identity]}).to_string()).unwrap();
        fs::write(dir.path().join("secret"), SECRET).unwrap();
        // By default, SeaweedFS listens on the host's outer address and reports usage to its makers.
        command.args(["server", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args([
            "-dir=.",
            "-s3",
            "-s3.config=s3.json",
            "-s3.port.iceberg=0",
            "-master.volumeSizeLimitMB=256",
            "-volume.max=32",
        ]);
        command.args(["-filer.localSocket=filer.sock", "-s3.localSocket=s3.sock"]);
        let ports: [u16; 8] = free_ports();
        for (service, pair) in ["s3", "filer", "master", "volume"].iter().zip(ports.chunks(2)) {
            command.args([format!("-{service}.port={}", pair[0]), format!("-{service}.port.grpc={}", pair[1])]);
        }
        command.current_dir(&dir).stdout(Stdio::null()).stderr(Stdio::null());
        let agent = http::agent();
        let mut server =
            Self { daemon: Daemon::start(command).unwrap(), dir, port: ports[0], filer_port: ports[2], agent };
        server.wait();
        Ok(server)
    }

    /// Waits until a file can be stored. This also creates the bucket.
    fn wait(&mut self) {
        let url = self.filer_url("/buckets/archive/ready");
        let is_ready = || {
            self.agent.put(&url).send("ready").is_ok() && std::net::TcpStream::connect(("127.0.0.1", self.port)).is_ok()
        };
        self.daemon.ready_when(WAIT_TIMEOUT, is_ready).unwrap();
    }

    fn filer_url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{}", self.filer_port, path.replace(' ', "%20"))
    }

    /// Returns the `s3` key of a target that connects to `port`.
    pub fn config(&self, port: u16, timeout: &str) -> String {
        format!(
            "s3: {{endpoint: 'http://127.0.0.1:{port}', bucket: archive, prefix: 'my events', timeout_ms: {timeout}, \
             access_key_id: gateway, secret_access_key_file: {}}}",
            self.dir.path().join("secret").display()
        )
    }

    /// Copies the bridge's files to a local directory, and returns it.
    pub fn download(&self) -> PathBuf {
        let copy = self.dir.path().join("copy");
        self.copy("/buckets/archive/my events", &copy);
        copy
    }

    fn copy(&self, from: &str, to: &Path) {
        let request = self.agent.get(self.filer_url(from) + "/?limit=100000").header("accept", "application/json");
        let Ok(mut listing) = request.call() else { return };
        let listing: Value = serde_json::from_reader(listing.body_mut().as_reader()).unwrap();
        fs::create_dir_all(to).unwrap();
        for path in listing["Entries"].as_array().into_iter().flatten().map(|entry| entry["FullPath"].as_str().unwrap())
        {
            let to = to.join(path.rsplit('/').next().unwrap());
            if path.ends_with(".parquet") {
                let mut file = self.agent.get(self.filer_url(path)).call().unwrap();
                fs::write(to, file.body_mut().with_config().read_to_vec().unwrap()).unwrap();
            } else {
                self.copy(path, &to);
            }
        }
    }

    /// Kills the server, and starts it again.
    pub fn kill(&mut self) {
        self.daemon.restart();
        self.wait();
    }
}

struct Bucket(SeaweedFs, Relay);

impl Target for Bucket {
    fn config(&self) -> String {
        format!("parquet: {{{}, file_age_ms: 20, columns: {{text: text, n: uint8}}}}", self.0.config(self.1.port, "2s"))
    }

    fn set(&mut self, condition: Condition, is_on: bool) {
        match condition {
            Condition::Down => self.1.set_cut(is_on),
            Condition::Throttled => self.0.daemon.signal(if is_on { Signal::STOP } else { Signal::CONT }),
            Condition::Misconfigured => {
                fs::write(self.0.dir.path().join("secret"), if is_on { "wrong" } else { SECRET }).unwrap()
            }
            Condition::SmallRequests => {}
        }
    }

    fn relay(&self) -> Option<&Relay> {
        Some(&self.1)
    }

    fn stored(&mut self) -> Vec<String> {
        parquet::column(&self.0.download(), "text")
    }

    fn payload(&self, text: String) -> String {
        record(&text)
    }
}

#[test]
fn parquet_in_seaweedfs_conforms() {
    let Some(server) = in_full_run("parquet_in_seaweedfs_conforms", SeaweedFs::start) else { return };
    let relay = Relay::to(server.port);
    run(&mut Bucket(server, relay));
}
