//! The candidates of the cases that extract fields and look up names.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::Path;

use super::candidate::Candidate;
use super::collector::{Collector, RSYSLOG_TUNED, RSYSLOG_TUNING, Stored, rsyslog};
use super::decoding::{NFACCTD, SOCKET, nfacctd, peer, with_xdp};

const EXTRACT: Candidate = Candidate { input: "decode: syslog, topic: syslog, extract: [{as: key_value}]", ..SOCKET };
const LOOK_UP: Candidate = Candidate {
    input: "decode: flow, keep: none, lookup: [{key: src_addr, table: networks.csv, prefix: src_}, \
            {key: dst_addr, table: networks.csv, prefix: dst_}], summaries: [\
            {topic: customers, every: 1m, by: [src_customer], sum: [bytes, packets]}, \
            {topic: sums, every: 1m, by: [src_asn, dst_asn], sum: [bytes, packets]}]",
    ..SOCKET
};

pub const EXTRACTS: &[Candidate] = &[EXTRACT, with_xdp(EXTRACT), peer("rsyslog, tuned", &RSYSLOG_PAIRS)];
pub const LOOKUPS: &[Candidate] = &[LOOK_UP, with_xdp(LOOK_UP), peer("nfacctd", &NFACCTD_NETWORKS)];

const RSYSLOG_PAIRS: Collector = Collector {
    settings: "`mmnormalize` with the `name-value-list` parser, `batchSize` 128, no main queue, and a 256 KiB output buffer; \
               writes the header's fields and the pairs as JSON, and never syncs",
    configure: |command, setup| {
        let rules = r#"module(load="mmnormalize")
            template(name="pairs" type="string" string="%timereported:::date-rfc3339% %hostname% %programname% %$!%\n")
            action(type="mmnormalize" rule=["rule=: %.:name-value-list%", "rule=:%.:name-value-list%"])"#;
        let [input, queue, output] = RSYSLOG_TUNING;
        rsyslog(command, setup, rules, [input, queue, &format!(r#"{output} template="pairs""#)])
    },
    stored: |directory| {
        let text = fs::read_to_string(directory.join("messages"))?;
        let records = text.lines().filter(|line| line.contains(r#""rcvdbyte":"#)).count() as u64;
        Ok(Stored { records: Some(records), flow_bytes: None })
    },
    ..RSYSLOG_TUNED
};

const NFACCTD_NETWORKS: Collector = Collector {
    settings: "a `networks_file`, and two `print` plugins, by `src_as` for the customer and by `src_as,dst_as`; an \
               8 MiB socket buffer, and 64 MiB queues with 64 KiB buffers between its processes",
    configure: |command, setup| {
        let networks = setup.directory.join("networks.lst");
        fs::write(&networks, String::from_iter(self::networks().map(|(network, asn)| format!("{asn},{network}\n"))))?;
        let settings = format!(
            "networks_file: {}\nnfacctd_as: file\nplugins: print[customers], print[sums]\n\
             aggregate[customers]: src_as\naggregate[sums]: src_as,dst_as\nprint_output_file[customers]: {}\n",
            networks.display(),
            setup.directory.join("customers.csv").display()
        );
        nfacctd(command, setup, &settings)
    },
    ..NFACCTD
};

/// Returns 109,056 networks that cover the generator's addresses, each with one of 1,000 AS numbers.
fn networks() -> impl Iterator<Item = (String, u32)> {
    let starts = (10_u32 << 24..223 << 24).step_by(1 << 15);
    starts.zip((1..=1_000).cycle()).map(|(start, asn)| (format!("{}/17", Ipv4Addr::from(start)), asn))
}

/// Writes the table of the engine's lookups.
pub fn write_table(directory: &Path) -> io::Result<()> {
    let rows = String::from_iter(networks().map(|(network, asn)| format!("{network},customer {asn},{asn}\n")));
    fs::write(directory.join("networks.csv"), format!("network,customer,asn\n{rows}"))
}
