//! What the tests in this folder share: a pipeline stepped by hand, and the engine and its load as real processes.
//!
//! ```text
//! acks            what a client asks for and is told
//! binaries        the programs under test, built as the tests are
//! engine_process  the engine as a child: started, asked, steered, ended
//! blast           the load generator as a child
//! browser         a real one, for pages
//! certificates    authorities, and what they sign
//! client          an ordinary client's bytes
//! consumer        a client that subscribes and says what is done
//! publisher       a client that sends again what was not acknowledged
//! data_folder     what an engine keeps on disk, how that fails, and what is left of it
//! flag            what threads of a test watch
//! forms           texts as people save them
//! http            what a program answers over HTTP
//! local           configurations of engines in a test's own process
//! nats            a real server with JetStream
//! pipeline        agents stepped by hand on one thread
//! ports           reserved for servers that start later
//! random          seeded choices
//! users           a file of an engine's users
//! supervisor      the socket on which an engine says how it is
//! veth            a link of one's own, one test at a time
//! ```
#![forbid(unsafe_code)]

pub mod acks;
pub mod binaries;
pub mod blast;
pub mod browser;
pub mod certificates;
pub mod client;
pub mod consumer;
pub mod data_folder;
pub mod engine_process;
pub mod flag;
pub mod forms;
pub mod handler;
pub mod http;
pub mod local;
pub mod nats;
pub mod pipeline;
pub mod ports;
pub mod publisher;
pub mod random;
pub mod subscriber;
pub mod supervisor;
pub mod users;
pub mod veth;

use std::io::{self, Write as _};

/// Written past the test harness, which keeps what a passing test prints to itself.
pub fn skipped(test: &str, reason: &str) {
    writeln!(io::stdout(), "SKIPPED: {test}: {reason}").expect("stdout");
}

/// The size of a test's load: the number in an environment variable, or `otherwise`.
pub fn chosen(name: &str, otherwise: u64) -> u64 {
    let text = std::env::var(name);
    text.map_or(otherwise, |text| text.parse().unwrap_or_else(|_| panic!("{name} is no number: {text}")))
}
