//! A NATS server with JetStream on loopback. If NATS is not installed, the Debian package is unpacked and used instead.

use std::path::{Path, PathBuf};
use std::process::Child;

use eventstream_support::debian::Suite;
use eventstream_support::process::{child_command, find_program};

use crate::data_directory::DataDir;

pub struct NatsServer {
    program: PathBuf,
    dir: DataDir,
    port: u16,
    process: Child,
}

fn program() -> eventstream_support::Result<PathBuf> {
    if let Some(installed) = find_program("nats-server") {
        return Ok(installed);
    }
    let suite = Suite::open("bookworm")?;
    Ok(suite.programs("nats", &["nats-server"])?.join("usr/sbin/nats-server"))
}

fn serve(program: &Path, dir: &Path, port: u16) -> Child {
    let mut server = child_command(program);
    server.args(["-js", "-a", "127.0.0.1", "-l", "/dev/null", "-p", &port.to_string(), "-sd"]).arg(dir);
    server.spawn().unwrap()
}

impl NatsServer {
    pub fn start() -> eventstream_support::Result<Self> {
        let (program, dir) = (program()?, DataDir::new());
        let port = crate::ports::reserved();
        let process = serve(&program, &dir.path(), port);
        Ok(Self { program, dir, port, process })
    }

    pub fn url(&self) -> String {
        format!("nats://127.0.0.1:{}", self.port)
    }

    /// Kills the server with SIGKILL and restarts it with the same files.
    pub fn kill(&mut self) {
        self.process.kill().unwrap();
        self.process.wait().unwrap();
        self.process = serve(&self.program, &self.dir.path(), self.port);
    }
}

impl Drop for NatsServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}
