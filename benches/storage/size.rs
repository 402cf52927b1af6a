//! Compares the size of a compressed log with that of its payloads under `zstd -3`.

use std::fs;
use std::io::Write as _;
use std::path::Path;
use std::sync::Arc;

use eventstream_harness::row::{Better, Row};
use eventstream_storage::disk::RealDisk;
use eventstream_storage::log::{Query, Survey, Trust};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Setup, sum};
use eventstream_tests::ports;
use eventstream_tools::devices::{Flows, Syslog, Traffic};

use crate::Scale;
use crate::peers::send;

/// Rate of the load. The default socket buffer holds more than a second of it.
const RECORDS_PER_SECOND: f64 = 10_000.0;
/// Maximum number of records. They fill dozens of blocks, and more would not change the result.
const RECORDS_MAX: usize = 60_000;

pub fn raw_syslog(case: &str, scale: Scale) -> Vec<Row> {
    measure(case, scale, Traffic::Syslog(Syslog::default()), "format: datagram, topic: 'syslog/{source}'")
}

pub fn decoded_syslog(case: &str, scale: Scale) -> Vec<Row> {
    measure(case, scale, Traffic::Syslog(Syslog::default()), "decode: syslog, topic: 'syslog/{hostname}'")
}

pub fn decoded_flows(case: &str, scale: Scale) -> Vec<Row> {
    measure(case, scale, Traffic::Flows(Flows::varied()), "decode: flow, topic: flows")
}

pub fn directory_bytes(directory: &Path) -> u64 {
    fs::read_dir(directory).unwrap().map(|file| file.unwrap().metadata().unwrap().len()).sum()
}

fn measure(case: &str, scale: Scale, traffic: Traffic, input: &str) -> Vec<Row> {
    let (dir, [port]) = (DataDir::new(), ports::free_ports());
    let setup = Setup::default().config(&dir.storage("")).config(&format!("inputs: [{{udp_port: {port}, {input}}}]\n"));
    let engine = setup.start();
    let records = send(traffic, port, scale.events.min(RECORDS_MAX), RECORDS_PER_SECOND);
    engine.wait_until("the events", |status| sum(status, "/events/processed") == records);
    engine.drain().assert_balanced();
    // The shutdown closed the last segment, so the next run compresses it.
    let engine = setup.start();
    engine.wait_until("compression", |status| status["storage"]["compression_backlog_segments"] == 0);
    engine.drain().assert_balanced();

    let stream = dir.path().join("log/default");
    let log_bytes = directory_bytes(&stream);
    let mut lines = zstd::Encoder::new(Vec::new(), 3).unwrap();
    let survey = Survey::of_live(&RealDisk, &stream, "default", Trust::Indexes).unwrap();
    let mut search = Arc::new(survey.into_view(Arc::new(RealDisk), stream, "default").0).search(Query::default());
    while search.advance().unwrap().is_some() {
        search.records().for_each(|record| lines.write_all(&[record.event().payload(), b"\n"].concat()).unwrap());
    }
    let [ours, theirs] = [log_bytes, lines.finish().unwrap().len() as u64].map(|bytes| [bytes as f64 / records as f64]);
    vec![Row::of_rounds((case, "disk use", "bytes/event"), &ours, "zstd -3", &theirs, Better::Less)]
}
