//! The Rust and the C reader behind one interface. The engine's tests include this file too.

use std::io::{BufRead as _, BufReader, Write as _};
use std::path::Path;
use std::process::{Child, Command, Stdio};

use eventstream_broadcast::{Delivery, Reader};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Seen {
    Event {
        ring: usize,
        sequence: u64,
        digest: u64,
        is_too_large: bool,
        arrival_ns: u64,
    },
    Missed(u64),
    Gap,
    /// The state after all available events.
    Delayed,
    Error(String),
}

/// Returns the digest of an event's topic, payload and id.
pub fn digest(topic: &[u8], payload: &[u8], id: Option<[u8; 16]>) -> u64 {
    let add = |hash: u64, value: u64| hash.wrapping_mul(31).wrapping_add(value);
    let part =
        |hash, bytes: &[u8]| add(bytes.iter().fold(hash, |hash, byte| add(hash, (*byte).into())), bytes.len() as u64);
    [topic, payload, id.as_slice().as_flattened()].into_iter().fold(0, part)
}

pub enum AnyReader {
    Rust(Option<Reader>),
    C(Child),
}

impl AnyReader {
    /// Returns a reader of each language. `clients` is the repository's directory of that name.
    pub fn both(clients: &Path, compiler_flags: &[&str]) -> [Self; 2] {
        let directory = tempfile::tempdir().unwrap();
        // An emulated machine has no compiler.
        let program = std::env::var_os("EVENTSTREAM_TEST_C_READER").unwrap_or_else(|| {
            let program = directory.path().join("driver");
            let mut gcc = Command::new("gcc");
            gcc.args(["-O1", "-Ic", "broadcast/tests/buffers/driver.c"]).args(compiler_flags).arg("-o").arg(&program);
            assert!(gcc.current_dir(clients).status().unwrap().success());
            program.into()
        });
        [Self::Rust(None), Self::C(Command::new(program).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap())]
    }

    /// Returns the error, if there is one.
    pub fn open(&mut self, path: &Path) -> Vec<Seen> {
        self.start(path, false)
    }

    /// Like `open`, or like `Reader::watch` if it `waits`.
    pub fn start(&mut self, path: &Path, waits: bool) -> Vec<Seen> {
        match self {
            Self::C(child) => request(child, &format!("{}{}", if waits { "+" } else { "" }, path.display())),
            Self::Rust(reader) => {
                let opened = if waits { Reader::watch(path) } else { Reader::open(path) };
                let opened = opened.map(|opened| *reader = Some(opened));
                Vec::from_iter(opened.err().map(|error| Seen::Error(error.to_string())))
            }
        }
    }

    /// Reads until nothing is available, or an error occurs.
    pub fn drain(&mut self) -> Vec<Seen> {
        let reader = match self {
            Self::C(child) => return request(child, ""),
            Self::Rust(reader) => reader.as_mut().unwrap(),
        };
        let mut seen = Vec::new();
        while !matches!(seen.last(), Some(Seen::Error(_))) {
            seen.push(match reader.poll() {
                Ok(None) => {
                    seen.extend(reader.delay().map(|_| Seen::Delayed));
                    break;
                }
                Ok(Some(Delivery::Event(event))) => Seen::Event {
                    ring: event.ring,
                    sequence: event.sequence,
                    digest: digest(event.topic, event.payload, event.id),
                    is_too_large: event.is_too_large,
                    arrival_ns: event.arrival_ns,
                },
                Ok(Some(Delivery::Missed(count))) => Seen::Missed(count),
                Ok(Some(Delivery::Gap)) => Seen::Gap,
                Err(error) => Seen::Error(error.to_string()),
            });
        }
        seen
    }
}

impl Drop for AnyReader {
    fn drop(&mut self) {
        if let Self::C(child) = self {
            assert!(child.wait().unwrap().success() || std::thread::panicking(), "the C reader failed");
        }
    }
}

fn request(child: &mut Child, line: &str) -> Vec<Seen> {
    writeln!(child.stdin.as_mut().unwrap(), "{line}").unwrap();
    let lines = BufReader::new(child.stdout.as_mut().unwrap()).lines().map(Result::unwrap);
    let parse = |line: String| {
        let (kind, rest) = line.split_once(' ').unwrap_or((&line, ""));
        match (kind, &Vec::from_iter(rest.split(' ').filter_map(|word| word.parse::<u64>().ok()))[..]) {
            ("event", &[ring, sequence, digest, too_large, arrival_ns]) => {
                Seen::Event { ring: ring as usize, sequence, digest, is_too_large: too_large == 1, arrival_ns }
            }
            ("missed", &[count]) => Seen::Missed(count),
            ("gap", _) => Seen::Gap,
            ("delayed", _) => Seen::Delayed,
            _ => Seen::Error(rest.to_owned()),
        }
    };
    lines.take_while(|line| !line.is_empty()).map(parse).collect()
}
