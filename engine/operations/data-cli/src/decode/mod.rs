//! `eventstream decode`: runs lines of text or a capture through the inputs and bridges of a configuration, offline.

mod capture;
mod datagram;
mod duplicates;
mod fragments;
mod headers;
mod input;
mod output;
mod skipped;

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{BufRead, BufReader, Cursor, IsTerminal as _, Read as _};
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use eventstream_bridging::{InputTopics, Request, Task};
use eventstream_config::{Config, Decoder, Input, LookupFrom};
use eventstream_metrics::InputRecords;
use eventstream_text::file::Encoding;
use eventstream_text::lines::{Line, Lines};
use serde_json::json;

use self::datagram::{Datagram, Receiver};
use self::input::OfflineInput;
use self::output::Events;

/// Maximum length of a line, so that a file without line breaks cannot exhaust memory.
const LINE_BYTES_MAX: usize = 1 << 20;

#[derive(clap::Args)]
pub struct DecodeOptions {
    /// A text file with one message per line, or a capture in pcap or pcapng format, which may be compressed with gzip.
    /// If omitted or `-`, standard input is read.
    file: Option<PathBuf>,
    /// The configuration file whose inputs and bridges are tried.
    #[arg(long)]
    config: PathBuf,
    /// Pass everything to this input. By default, a datagram goes to the input that has its destination port, and text
    /// to the first input that is not for flows.
    #[arg(long, value_name = "NAME")]
    input: Option<String>,
    /// Read lines of text, whatever the file starts with.
    #[arg(long)]
    text: bool,
    /// The sender of the lines. Default: the first address in the input's `allow`, or else 192.0.2.1.
    #[arg(long, value_name = "ADDRESS")]
    source: Option<IpAddr>,
    /// Explain a capture in the same way as text.
    #[arg(long)]
    explain: bool,
    /// Also show the bridges in a gateway's own file. Implies --explain.
    #[arg(long, value_name = "FILE")]
    gateway: Option<PathBuf>,
}

impl DecodeOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let mut config = Config::load(&self.config).map_err(|errors| errors.to_string())?;
        config.load_tables()?;
        let (file, is_text) = self.open()?;
        crate::restrict_stdout();
        let explains = is_text || self.explain || self.gateway.is_some();
        let fits = |input: &&Input| match &input.decoding {
            _ if self.input.as_deref().is_some_and(|name| name != &*input.name) => false,
            decoding if is_text => decoding.as_ref().is_none_or(|decoding| decoding.decode != Decoder::Flow),
            decoding => (explains || decoding.is_some()) && (self.input.is_some() || input.udp_port.is_some()),
        };
        let inputs = config.inputs.iter().filter(fits).map(|input| OfflineInput::new(input, &config, is_text));
        let inputs: Vec<_> = inputs.collect::<Result<_, _>>()?;
        if inputs.is_empty() {
            let (any, path) = (if is_text { "input" } else { "UDP input" }, self.config.display());
            let wanted = self.input.as_ref().map_or(any.to_owned(), |name| format!("input `{name}`"));
            return Err(match is_text {
                true => self.in_file(format!("not a pcap or pcapng file, and {path} has no {wanted} for text")),
                false => format!("{path} has no {wanted}{}", if explains { "" } else { " with a `decode` key" }),
            });
        }
        let own = config.bridges.file_text().map(|text| (self.config.clone(), Some(text.to_owned())));
        let files = own.into_iter().chain(self.gateway.clone().map(|path| (path, None)));
        let mut topics = InputTopics::default();
        config.inputs.iter().for_each(|it| topics.add(it.topic.as_str(), &it.name, it.port(), it.decoding.is_some()));
        let bridges = Vec::from_iter(files.map(|(path, text)| {
            // A separate gateway does not know the inputs.
            let inputs = if text.is_some() { topics.clone() } else { InputTopics::default() };
            Request { task: Task::Preview, path, text, inputs, ..Request::default() }
        }));
        let out = &mut Events::new(&config, explains, &bridges)?;
        let read = if is_text { Self::read_lines } else { Self::read_capture };
        read(self, file, inputs, &config, out).map(|()| ExitCode::SUCCESS)
    }

    fn path(&self) -> Option<&Path> {
        self.file.as_deref().filter(|path| path.as_os_str() != "-")
    }

    fn in_file(&self, error: impl std::fmt::Display) -> String {
        format!("{}: {error}", self.path().unwrap_or(Path::new("standard input")).display())
    }

    /// Returns the file, and whether it has text.
    fn open(&self) -> Result<(Box<dyn BufRead>, bool), String> {
        let mut file: Box<dyn BufRead> = match self.path() {
            Some(path) => Box::new(BufReader::new(File::open(path).map_err(|error| self.in_file(error))?)),
            None if std::io::stdin().is_terminal() && !self.text => {
                return Err("specify a text or capture file, pipe one in, or use --text to type lines".to_owned());
            }
            None => Box::new(std::io::stdin().lock()),
        };
        let mut start = Vec::new();
        file.by_ref().take(4).read_to_end(&mut start).map_err(|error| self.in_file(error))?;
        // Of the magic numbers of captures and compressors, only those of pcapng and bzip2 are valid text.
        let is_binary = matches!(start[..], [] | [b'\n', b'\r', b'\r', b'\n'] | [b'B', b'Z', b'h', _])
            || str::from_utf8(&start).is_err_and(|error| error.error_len().is_some())
            || start.iter().any(|byte| byte.is_ascii_control() && !b"\t\r\n".contains(byte));
        let is_text = self.text || !is_binary || Encoding::for_bom(&start).is_some();
        Ok((Box::new(Cursor::new(start).chain(file)), is_text))
    }

    fn read_lines(
        &self,
        file: Box<dyn BufRead>,
        mut inputs: Vec<OfflineInput<'_>>,
        config: &Config,
        out: &mut Events<'_>,
    ) -> Result<(), String> {
        let mut chosen = inputs.remove(0);
        if !inputs.is_empty() {
            let (name, others) =
                (&chosen.input.name, Vec::from_iter(inputs.iter().map(|one| &*one.input.name)).join(", "));
            eprintln!("eventstream: warning: the lines go to input {name}; use --input to try another: {others}");
        }
        let allowed = chosen.input.allow.networks().first().map(|network| network.ip());
        let source = match self.source.or(allowed).unwrap_or([192, 0, 2, 1].into()) {
            IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
            IpAddr::V6(address) => address.octets(),
        };
        let now_ns = std::time::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as i64;
        let mut lines = Lines::new(file, None);
        while let Some(Line { number, bytes: payload, .. }) = lines.next_line().map_err(|it| self.in_file(it))? {
            if payload.len() >= LINE_BYTES_MAX {
                return Err(self.in_file(format!("line {number} has {LINE_BYTES_MAX} bytes or more")));
            }
            if !payload.is_empty() {
                chosen.receive(
                    &Datagram { source, source_port: 0, payload },
                    now_ns,
                    || format!("line {number}"),
                    out,
                )?;
                out.flush()?;
            }
        }
        let mut warnings = Vec::new();
        finish(vec![chosen], config, &mut warnings, out)?;
        warnings.iter().for_each(|warning| eprintln!("eventstream: warning: {warning}"));
        Ok(())
    }

    fn read_capture(
        &self,
        file: Box<dyn BufRead>,
        mut inputs: Vec<OfflineInput<'_>>,
        config: &Config,
        out: &mut Events<'_>,
    ) -> Result<(), String> {
        // A pipe may come from a running capture, whose next packet can take a long time.
        let is_live = !self.path().is_some_and(|path| path.is_file());
        let (mut packet_count, mut receiver) = (0_u64, Receiver::default());
        let read = capture::read(file, |packet| {
            packet_count += 1;
            let route = |port| inputs.iter().position(|one| self.input.is_some() || one.input.port() == port);
            if let Some((index, datagram)) = receiver.receive(&packet, route) {
                inputs[index].receive(&datagram, packet.time_ns, || format!("packet {packet_count}"), out)?;
            }
            if is_live { out.flush() } else { Ok(()) }
        });
        let (skipped, mut warnings) = receiver.finish();
        let hint = warnings.first().cloned().unwrap_or_else(|| "try --input NAME".to_owned());
        // A capture that was interrupted still has results up to that point.
        let records = finish(inputs, config, &mut warnings, out)?;
        if read.is_ok() || packet_count > 0 {
            let mut counts = json!({"packets": packet_count, "skipped": skipped, "inputs": records});
            if !warnings.is_empty() {
                counts["warnings"] = json!(warnings);
            }
            eprintln!("{counts:#}");
        }
        read.map_err(|error| self.in_file(error))?;
        if packet_count > 0 && skipped.0.values().sum::<u64>() == packet_count {
            return Err(self.in_file(format!("no packet is a UDP datagram for an input's port; {hint}")));
        }
        Ok(())
    }
}

/// Prints the open windows, appends the warnings, and returns the counts of each input that has a decoder.
fn finish<'a>(
    inputs: Vec<OfflineInput<'a>>,
    config: &Config,
    warnings: &mut Vec<String>,
    out: &mut Events<'_>,
) -> Result<BTreeMap<&'a str, InputRecords>, String> {
    let mut records = BTreeMap::new();
    for (name, decoder) in inputs.into_iter().filter_map(|one| Some((&*one.input.name, one.decoder?))) {
        warnings.extend(decoder.plan.take_warnings().iter().map(|text| format!("input {name}: {text}")));
        if decoder.plan.is_external_unmatched() {
            warnings.push(format!("input {name}: `external` matches no interface, so totals leave out all flows"));
        }
        records.insert(name, decoder.finish(out)?);
    }
    warnings.extend(config.table_warnings());
    if config.lookups().any(|lookup| lookup.from == Some(LookupFrom::Dns)) {
        warnings.push("this command does not query DNS, so lookups with `from: dns` find nothing".to_owned());
    }
    out.flush().map(|()| records)
}
