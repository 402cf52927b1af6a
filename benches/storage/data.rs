//! Generated syslog messages, and logs that contain them.

use std::io::Write;
use std::sync::Arc;

use eventstream_core::frame::{Class, Priority};
use eventstream_core::log_options::{Fsync, LogOptions};
use eventstream_core::runtime::clock::unix_now;
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_storage::disk::RealDisk;
use eventstream_storage::format::Record;
use eventstream_storage::log::EventLog;
use eventstream_tests::client::event;
use eventstream_tests::data_directory::DataDir;
use eventstream_tools::devices::{Generator, Syslog, Traffic};

pub const DAY_NS: u64 = 24 * 3_600_000_000_000;

/// Returns `count` messages with their times, which are spread over the day that starts at `start_ns`.
pub fn messages(count: usize, start_ns: u64) -> impl Iterator<Item = (u64, Vec<u8>)> {
    let mut hosts = Generator::new(Traffic::Syslog(Syslog::default()), 1);
    let times = (0..count as u64).map(move |number| start_ns + number * (DAY_NS / count as u64));
    times.map(move |time_ns| (time_ns, hosts.next(time_ns).0.to_vec()))
}

/// Returns `count` messages as consecutive frames.
pub fn frames(count: usize) -> Vec<u8> {
    messages(count, unix_now()).flat_map(|(_, message)| event(Priority::Medium, "syslog", &message)).collect()
}

/// A data directory with one day of messages, which ended a day ago.
pub struct History {
    pub dir: DataDir,
    pub start_ns: u64,
}

impl History {
    /// Writes the log, and also writes each message as a line to `lines`.
    pub fn new(count: usize, is_compressed: bool, mut lines: impl Write) -> Self {
        let (dir, start_ns) = (DataDir::new(), unix_now() - 2 * DAY_NS);
        let directory = DataDirectory::lock_or_make(&dir.path(), Owner::this("the benchmark", "")).unwrap();
        let options = LogOptions { fsync: Fsync::Never, ..LogOptions::new("default") };
        let (mut log, _) = EventLog::open(Arc::new(RealDisk), &directory.stream("default"), options).unwrap();
        let compress = |log: &EventLog| {
            if is_compressed {
                log.view().compress_closed().unwrap();
            }
        };
        for (time_ns, message) in messages(count, start_ns) {
            let frame = event(Priority::Medium, "syslog", &message);
            lines.write_all(&[&message[..], b"\n"].concat()).unwrap();
            if log.append(&Record::event(time_ns, Class::Transactional, &frame)).unwrap() % 10_000 == 0 {
                log.write(0).unwrap();
                compress(&log);
            }
        }
        log.write(0).unwrap();
        log.close(0).unwrap();
        compress(&log);
        Self { dir, start_ns }
    }
}
