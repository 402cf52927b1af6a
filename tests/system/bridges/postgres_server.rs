//! A private PostgreSQL server on loopback that tests can kill, and a PgBouncer in front of it.

use std::fs;
use std::net::TcpStream;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use eventstream_support::process::{Daemon, Process, capture, find_program};
use eventstream_support::wait;
use eventstream_tests::bridge::{WAIT_TIMEOUT, wait_until};
use eventstream_tests::certificates::Signed;
use tempfile::TempDir;

/// The server refuses to run as root.
const NOBODY: u32 = 65_534;

pub struct Postgres {
    server: Daemon,
    dir: TempDir,
    port: u16,
}

/// Returns the directory of the server binaries, which Debian does not add to `PATH`.
fn programs() -> Result<PathBuf, String> {
    let by_version = fs::read_dir("/usr/lib/postgresql").into_iter().flatten().flatten();
    let found = by_version.map(|version| version.path().join("bin")).find(|dir| dir.join("initdb").exists());
    let on_path = || find_program("initdb").and_then(|path| path.parent().map(Path::to_path_buf));
    let dir = found.or_else(on_path).ok_or("no PostgreSQL server is installed")?;
    find_program("psql").ok_or("psql is not installed")?;
    Ok(dir)
}

/// Returns a command that runs `program` as a non-root user.
fn command(program: &Path) -> Command {
    let mut command = Command::new("setpriv");
    if rustix::process::geteuid().is_root() {
        let user = NOBODY.to_string();
        command.args(["--reuid", &user, "--regid", &user, "--clear-groups"]);
    }
    command.args(["--pdeathsig", "KILL", "--"]).arg(program).stdin(Stdio::null());
    command
}

impl Postgres {
    /// Starts a server. The error explains why that is not possible on this host.
    pub fn start() -> Result<Self, String> {
        let programs = programs()?;
        let dir = TempDir::new().map_err(|error| error.to_string())?;
        if rustix::process::geteuid().is_root() {
            std::os::unix::fs::chown(&dir, Some(NOBODY), Some(NOBODY)).map_err(|error| error.to_string())?;
        }
        let mut made = command(&programs.join("initdb"));
        made.args(["--auth", "trust", "--username", "test", "--no-sync", "--no-locale", "--encoding", "UTF8", "-D"]);
        capture(made.arg(dir.path().join("data")).current_dir(&dir)).map_err(|error| error.to_string())?;
        let port = eventstream_tests::ports::reserved();
        let server = serve(&programs, dir.path(), port);
        let mut database = Self { server, dir, port };
        database.wait();
        Ok(database)
    }

    pub fn url(&self) -> String {
        format!("postgresql://test@127.0.0.1:{}/postgres", self.port)
    }

    pub fn port(&self) -> u16 {
        self.port
    }

    pub fn enable_tls(&self, signed: &Signed) {
        for (from, name) in [(&signed.certificate, "server.crt"), (&signed.key, "server.key")] {
            let path = self.dir.path().join("data").join(name);
            fs::copy(from, &path).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o600)).unwrap();
            if rustix::process::geteuid().is_root() {
                std::os::unix::fs::chown(&path, Some(NOBODY), Some(NOBODY)).unwrap();
            }
        }
        self.ask("ALTER SYSTEM SET ssl = on");
        self.reload();
    }

    /// Lets a user connect over TCP only with TLS, or only without it.
    pub fn restrict(&self, user: &str, needs_tls: bool) {
        let path = self.dir.path().join("data/pg_hba.conf");
        let refused = if needs_tls { "hostnossl" } else { "hostssl" };
        fs::write(&path, format!("{refused} all {user} all reject\n{}", fs::read_to_string(&path).unwrap())).unwrap();
        self.reload();
    }

    /// Makes new connections use the changed settings.
    pub fn reload(&self) {
        let loaded_at = self.ask("SELECT pg_conf_load_time() FROM pg_reload_conf()");
        wait_until("the reload", || self.ask("SELECT pg_conf_load_time()") != loaded_at);
    }

    pub fn socket_directory(&self) -> &Path {
        self.dir.path()
    }

    fn try_ask(&self, question: &str) -> Result<String, String> {
        let mut psql = Command::new("psql");
        psql.args(["--no-psqlrc", "-v", "ON_ERROR_STOP=1", "-Atqc", question]).arg(self.url());
        capture(&mut psql).map(|answer| answer.trim().to_owned()).map_err(|error| error.to_string())
    }

    pub fn ask(&self, question: &str) -> String {
        self.try_ask(question).unwrap_or_else(|error| panic!("{error}"))
    }

    /// Returns the number of rows in a table, or 0 while the server is starting.
    pub fn count(&self, table: &str) -> u64 {
        self.try_ask(&format!("SELECT count(*) FROM {table}")).ok().and_then(|count| count.parse().ok()).unwrap_or(0)
    }

    /// Kills the server, and starts it again.
    pub fn kill(&mut self) {
        self.server.restart();
        self.wait();
    }

    /// Waits until the server responds. The children of a killed server linger briefly and make a new server exit, so
    /// restart it as needed.
    fn wait(&mut self) {
        let responded = wait::poll(WAIT_TIMEOUT, 50, || {
            if self.server.exited().is_some() {
                self.server.restart();
            }
            self.try_ask("SELECT 1")
        });
        responded.unwrap();
    }
}

fn serve(programs: &Path, dir: &Path, port: u16) -> Daemon {
    let mut server = command(&programs.join("postgres"));
    server.arg("-D").arg(dir.join("data")).args(["-p", &port.to_string(), "-c", "listen_addresses=127.0.0.1"]);
    server.arg("-k").arg(dir).stdout(Stdio::null()).stderr(Stdio::null()).current_dir(dir);
    Daemon::start(server).expect("setpriv is part of every Linux")
}

/// PgBouncer in transaction mode, for the user `writer`.
pub struct PgBouncer {
    pub port: u16,
    _process: Process,
}

impl PgBouncer {
    pub fn start(database: &Postgres) -> Result<Self, String> {
        let program = find_program("pgbouncer").ok_or("pgbouncer is not installed")?;
        let (dir, port) = (database.dir.path(), eventstream_tests::ports::reserved());
        // The reset after each transaction makes any reliance on session state fail, even with a single server connection.
        let config = format!(
            "[databases]\npostgres = host=127.0.0.1 port={}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\n\
             unix_socket_dir =\nauth_type = trust\nauth_file = users\npool_mode = transaction\nserver_reset_query_always = 1\n",
            database.port
        );
        for (name, text) in [("users", "\"writer\" \"\"\n"), ("pgbouncer.ini", &config)] {
            fs::write(dir.join(name), text).unwrap();
            fs::set_permissions(dir.join(name), fs::Permissions::from_mode(0o644)).unwrap();
        }
        let process = Process::spawn(command(&program).args(["--quiet", "pgbouncer.ini"]).current_dir(dir));
        let mut process = process.map_err(|error| error.to_string())?;
        process.ready_when(WAIT_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()).unwrap();
        Ok(Self { port, _process: process })
    }
}
