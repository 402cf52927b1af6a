//! Private ClickHouse servers on loopback: Debian's version 18 with its own HTTP interface, and a current version
//! behind `clickhouse_server.py`.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use eventstream_support::debian::Suite;
use eventstream_support::process::{Daemon, child_command};
use eventstream_support::python::Package;
use eventstream_support::{Result, http};
use eventstream_tests::bridge::{WAIT_TIMEOUT, schema};
use eventstream_tests::certificates::TestCa;
use eventstream_tests::ports::reserved;
use tempfile::TempDir;

pub const PASSWORD: &str = "p:ss w0rd";

pub struct ClickHouse {
    daemon: Daemon,
    dir: TempDir,
    pub port: u16,
    /// The HTTPS port and the CA for the name `clickhouse.test`. Only version 18 has them, and the user `writer`.
    pub tls: Option<(u16, TestCa)>,
}

impl ClickHouse {
    /// Starts a server on which the gateway has only the grants that the manual lists. It is both shards of the
    /// cluster `twice`.
    pub fn current() -> Result<Self> {
        let (package, dir, port) = (Package::install("chdb-core==26.12.0")?, TempDir::new().unwrap(), reserved());
        let grants = include_str!("../../../docs/databases.md").lines().filter_map(|it| it.strip_suffix(" TO writer;"));
        let (grants, path) = (Vec::from_iter(grants).join("</query><query>"), dir.path().join("config.xml"));
        let shard = "<shard><replica><host>127.0.0.1</host><port>9000</port></replica></shard>";
        let config = format!(
            "<clickhouse><users_config>{}</users_config><profiles><default/></profiles>\
             <roles><writer><grants><query>{grants}</query></grants></writer>\
             <owner><grants><query>GRANT ALL ON *.*</query></grants></owner></roles>\
             <users><default><password/><grants><query>GRANT owner, writer</query></grants></default></users>\
             <tcp_port>9000</tcp_port><remote_servers><twice>{shard}{shard}</twice></remote_servers></clickhouse>",
            path.display()
        );
        fs::write(path, config).unwrap();
        let mut command = child_command("python3");
        command.env("PYTHONPATH", package.path()).args(["-c", include_str!("clickhouse_server.py")]);
        command.arg(dir.path()).arg(port.to_string());
        Ok(Self::start(command, dir, port, None))
    }

    pub fn version_18() -> Result<Self> {
        let root = Suite::open("bookworm")?.programs("clickhouse", &["clickhouse-server"])?;
        let (dir, port, tls_port, authority) = (TempDir::new().unwrap(), reserved(), reserved(), TestCa::new());
        let signed = authority.sign("clickhouse.test");
        let user = |name: &str, password: &str| {
            format!(
                "<{name}><password>{password}</password><networks><ip>127.0.0.1</ip></networks>\
                 <profile>default</profile><quota>default</quota></{name}>"
            )
        };
        let config = format!(
            "<yandex><logger><level>error</level><console>1</console></logger><listen_host>127.0.0.1</listen_host>\
             <http_port>{port}</http_port><https_port>{tls_port}</https_port><path>{}/</path>\
             <openSSL><server><certificateFile>{}</certificateFile><privateKeyFile>{}</privateKeyFile>\
             <verificationMode>none</verificationMode></server></openSSL><mark_cache_size>100000000</mark_cache_size>\
             <profiles><default/></profiles><quotas><default/></quotas><users>{}{}</users></yandex>",
            dir.path().display(),
            signed.certificate.display(),
            signed.key.display(),
            user("default", ""),
            user("writer", PASSWORD),
        );
        fs::write(dir.path().join("config.xml"), config).unwrap();
        let paths = ["usr/lib", "lib"].map(|path| root.join(format!("{path}/{}-linux-gnu", std::env::consts::ARCH)));
        let mut command = child_command(root.join("usr/sbin/clickhouse-server"));
        command.env("LD_LIBRARY_PATH", std::env::join_paths(paths).unwrap()).stdout(Stdio::null());
        command.arg("--config-file").arg(dir.path().join("config.xml")).current_dir(&dir);
        Ok(Self::start(command, dir, port, Some((tls_port, authority))))
    }

    fn start(command: Command, dir: TempDir, port: u16, tls: Option<(u16, TestCa)>) -> Self {
        let mut server = Self { daemon: Daemon::start(command).unwrap(), dir, port, tls };
        server.wait();
        server
    }

    fn wait(&mut self) {
        let is_ready = || http::agent().post(http::url(self.port, "/?query=")).send("SELECT 1").is_ok();
        self.daemon.ready_when(WAIT_TIMEOUT, is_ready).unwrap();
    }

    pub fn is_current(&self) -> bool {
        self.tls.is_none()
    }

    pub fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn post(&self, query: &str, body: &[u8]) -> std::result::Result<Vec<u8>, String> {
        let request = http::agent().post(http::url(self.port, "/")).config().http_status_as_error(false).build();
        let mut response = request
            .query_pairs([("user", "default"), ("query", query)])
            .send(body)
            .map_err(|error| error.to_string())?;
        let body = response.body_mut().with_config().read_to_vec().map_err(|error| error.to_string())?;
        if response.status() == 200 { Ok(body) } else { Err(String::from_utf8_lossy(&body).into_owned()) }
    }

    pub fn ask(&self, query: &str) -> String {
        let result = self.post("", query.as_bytes()).unwrap_or_else(|error| panic!("{query}: {error}"));
        String::from_utf8(result).unwrap().trim_end_matches('\n').to_owned()
    }

    /// Runs the statements that `eventstream-gateway schema` prints.
    pub fn create(&self, records: &str, table: &str) {
        let definition = schema(records, if self.is_current() { "clickhouse" } else { "clickhouse-18" }, table);
        definition.split_terminator(";\n").for_each(|statement| _ = self.ask(statement));
    }

    pub fn target(&self, table: &str) -> String {
        format!("clickhouse: {{url: 'http://127.0.0.1:{}', table: {table}}}", self.port)
    }

    /// Kills the server, and starts it again.
    pub fn kill(&mut self) {
        self.daemon.restart();
        self.wait();
    }
}
