//! An HTTP server that records requests and returns scripted responses.

use std::io::{BufRead as _, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};

use rustls::{ServerConfig, ServerConnection, StreamOwned};

/// A server that has reserved an address but is not listening yet.
pub struct Server {
    address: SocketAddr,
    tls: Option<Arc<ServerConfig>>,
}

pub struct Serving {
    requests: Arc<Mutex<Vec<Request>>>,
}

#[derive(Clone, Debug)]
pub struct Request {
    pub path: String,
    /// The request line and the headers.
    pub head: String,
    pub body: String,
    /// The body, if it is not UTF-8.
    pub binary_body: Vec<u8>,
}

/// The status with which the server closes the connection instead of responding.
pub const DISCONNECT: u16 = 0;

pub struct Reply {
    pub status: u16,
    pub body: String,
}

impl Default for Server {
    fn default() -> Self {
        Self::new()
    }
}

impl Server {
    pub fn new() -> Self {
        Self { address: SocketAddr::from(([127, 0, 0, 1], crate::ports::reserved())), tls: None }
    }

    pub fn with_tls(config: Arc<ServerConfig>) -> Self {
        Self { tls: Some(config), ..Self::new() }
    }

    pub fn port(&self) -> u16 {
        self.address.port()
    }

    pub fn url(&self) -> String {
        format!("{}://{}", if self.tls.is_some() { "https" } else { "http" }, self.address)
    }

    /// Starts serving with `answer`, and records each request.
    pub fn answer(self, answer: impl FnMut(&str) -> Reply + Send + 'static) -> Serving {
        let requests = Arc::<Mutex<Vec<Request>>>::default();
        let (seen, answer) = (requests.clone(), Mutex::new(answer));
        self.listen(move |request| {
            let answered = answer.lock().unwrap_or_else(PoisonError::into_inner)(&request.body);
            seen.lock().unwrap_or_else(PoisonError::into_inner).push(request);
            answered
        });
        Serving { requests }
    }

    /// Accepts every request and only counts its lines, because storing gigabytes would take longer than sending them.
    pub fn count_lines(self) -> Arc<AtomicU64> {
        let lines = Arc::<AtomicU64>::default();
        let counted = lines.clone();
        self.listen(move |request| {
            counted.fetch_add(request.body.lines().count() as u64, Ordering::Relaxed);
            Reply { status: 200, body: String::new() }
        });
        lines
    }

    /// Starts serving with `answer`, without recording requests.
    pub fn listen(self, answer: impl Fn(Request) -> Reply + Send + Sync + 'static) {
        let (listener, answer) = (TcpListener::bind(self.address).unwrap(), Arc::new(answer));
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let (answer, tls) = (answer.clone(), self.tls.clone());
                std::thread::spawn(move || match tls {
                    Some(tls) => serve(StreamOwned::new(ServerConnection::new(tls).unwrap(), stream), &*answer),
                    None => serve(stream, &*answer),
                });
            }
        });
    }
}

impl Serving {
    pub fn requests(&self) -> Vec<Request> {
        self.requests.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }
}

/// Serves one connection. Returns `None` when the client closes it.
fn serve(stream: impl Read + Write, answer: impl Fn(Request) -> Reply) -> Option<()> {
    let mut reader = BufReader::new(stream);
    loop {
        let mut head = Vec::new();
        while !head.ends_with(&[String::new()]) {
            let mut line = String::new();
            (reader.read_line(&mut line).ok()? > 0).then_some(())?;
            head.push(line.trim_end().to_owned());
        }
        let length = head.iter().find_map(|line| line.to_lowercase().strip_prefix("content-length: ")?.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        reader.read_exact(&mut body).ok()?;
        let path = head[0].split(' ').nth(1)?.to_owned();
        let (body, binary_body) =
            String::from_utf8(body).map_or_else(|error| (String::new(), error.into_bytes()), |text| (text, Vec::new()));
        let Reply { status, body } = answer(Request { path, head: head.join("\n"), body, binary_body });
        (status != DISCONNECT).then_some(())?;
        // Send the response in one packet, to avoid the client's delayed TCP ack.
        let answer = format!("HTTP/1.1 {status} -\r\netag: \"1\"\r\ncontent-length: {}\r\n\r\n{body}", body.len());
        reader.get_mut().write_all(answer.as_bytes()).ok()?;
    }
}
