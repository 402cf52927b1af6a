//! Starts third-party servers and queries their message counts.

use std::io::{Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;
use std::process::{Command, Stdio};
use std::time::Duration;

use eventstream_support::{Error, Result, http};
use serde_json::Value;

use super::candidate::Server;
use super::child::pinned;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

impl Server {
    /// Returns the protocol name to pass to the generator.
    pub fn protocol(self) -> &'static str {
        match self {
            Server::Nats => "nats",
            Server::Redis => "redis",
            Server::RedisStream => "redis-stream",
        }
    }

    /// Returns the command that starts the server, pinned to `cpu` if given. `monitor` is its HTTP monitoring port.
    pub fn command(self, cpu: Option<usize>, port: u16, monitor: u16, directory: &Path) -> Result<Command> {
        let mut command = pinned(self.program(), cpu)?;
        command.current_dir(directory).stderr(Stdio::null());
        let port = port.to_string();
        match self {
            Server::Nats => command.args(["-a", "127.0.0.1", "-p", &port, "-m", &monitor.to_string()]),
            Server::Redis => command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--appendonly", "no"]),
            Server::RedisStream => {
                command.args(["--bind", "127.0.0.1", "--port", &port, "--save", "", "--appendonly", "yes"]);
                command.args(["--appendfsync", "always", "--auto-aof-rewrite-percentage", "0"])
            }
        };
        Ok(command)
    }

    /// Returns the number of messages that the server reports having received.
    pub fn messages(self, port: u16, monitor: u16) -> Result<u64> {
        let (output, count) = match self {
            Server::Nats => {
                let output = http::get(monitor, "/varz").map_err(|error| Error::of_io("querying NATS", &error))?.body;
                let count = in_msgs(&output);
                (output, count)
            }
            Server::Redis | Server::RedisStream => {
                let output = query(port, "INFO commandstats\r\nQUIT\r\n")?;
                let count = calls(&output, if self == Server::Redis { "publish" } else { "xadd" });
                (output, count)
            }
        };
        count.ok_or_else(|| {
            let start: String = output.chars().take(200).collect();
            Error::failed(format!("{} did not report a message count: {start:?}", self.program()))
        })
    }
}

/// Sends a Redis request and reads the response until the server closes the connection.
fn query(port: u16, request: &str) -> Result<String> {
    let exchange = || {
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
        stream.write_all(request.as_bytes())?;
        let mut response = Vec::new();
        stream.read_to_end(&mut response)?;
        Ok(String::from_utf8_lossy(&response).into_owned())
    };
    exchange().map_err(|error: std::io::Error| Error::of_io(&format!("querying the server on port {port}"), &error))
}

fn in_msgs(body: &str) -> Option<u64> {
    serde_json::from_str::<Value>(body).ok()?["in_msgs"].as_u64()
}

/// Parses the number of calls of a command. Redis omits the line until the first call.
fn calls(response: &str, command: &str) -> Option<u64> {
    let (_, rest) = response.split_once(&format!("cmdstat_{command}:calls="))?;
    rest.split(',').next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_responses_are_parsed() {
        assert_eq!(in_msgs("{\"in_msgs\": 7, \"out_msgs\": 0}"), Some(7));
        assert_eq!(in_msgs("404 page not found"), None);
        assert_eq!(calls("$9\r\n# Commandstats\r\ncmdstat_publish:calls=12,usec=3\r\n+OK\r\n", "publish"), Some(12));
        assert_eq!(calls("+OK\r\n", "publish"), None);
    }
}
