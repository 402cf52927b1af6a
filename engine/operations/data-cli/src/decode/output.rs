//! Prints events as lines of JSON, or explains them together with what each bridge would send.

use std::io::{BufWriter, StdoutLock, Write as _};

use eventstream_bridging::{GatewayProcess, Request, Sample};
use eventstream_config::{Class, Config, Priority};
use eventstream_text::escape::{escaped, escaped_json};
use serde_json::json;

use crate::printed;

pub struct Events<'a> {
    config: &'a Config,
    pub explains: bool,
    /// One process for each file with bridges.
    gateways: Vec<GatewayProcess>,
    out: BufWriter<StdoutLock<'static>>,
}

impl<'a> Events<'a> {
    pub fn new(config: &'a Config, explains: bool, bridges: &[Request]) -> Result<Self, String> {
        let start = |request| {
            let mut gateway = GatewayProcess::start(request, |mut command| command.spawn())?;
            gateway.receive()?.map(|()| gateway)
        };
        let gateways = bridges.iter().filter(|_| explains).map(start).collect::<Result<_, String>>()?;
        Ok(Self { config, explains, gateways, out: BufWriter::new(std::io::stdout().lock()) })
    }

    /// Prints a line of an explanation.
    pub fn note(&mut self, text: impl FnOnce() -> String) -> Result<(), String> {
        if self.explains { printed(writeln!(self.out, "{}", escaped(text().as_bytes()))) } else { Ok(()) }
    }

    pub fn print(&mut self, topic: &[u8], payload: &[u8], (priority, time_ns): (Priority, i64)) -> Result<(), String> {
        let topic = String::from_utf8_lossy(topic);
        if !self.explains {
            // In valid JSON, these characters can only be whitespace between tokens.
            let payload = String::from_utf8_lossy(payload).replace(['\n', '\r', '\t'], " ");
            let line = format!("{{\"topic\":{},\"payload\":{payload}}}", json!(topic));
            return printed(writeln!(self.out, "{}", escaped_json(line)));
        }
        self.note(|| format!("  topic {topic}"))?;
        self.note(|| format!("  payload {}", escaped(payload)))?;
        let class = self.config.class_of(&topic, priority);
        if class == Class::Realtime || self.config.storage.directory.is_none() {
            let has_log = self.config.storage.directory.is_some();
            let reason = if has_log { "its class is realtime" } else { "storage.directory is not set" };
            return self.note(|| format!("  not stored, and sent to no bridge: {reason}"));
        }
        let (time_ns, priority, is_batch) = (time_ns as u64, priority as u8, class == Class::Batch);
        let (sample, mut lines) =
            (Sample { topic: topic.into(), payload: payload.into(), time_ns, priority, is_batch }, Vec::new());
        for gateway in &mut self.gateways {
            gateway.send(&sample)?;
            lines.extend(gateway.receive::<Vec<String>>()??);
        }
        lines.iter().try_for_each(|line| self.note(|| format!("  {line}")))
    }

    pub fn flush(&mut self) -> Result<(), String> {
        printed(self.out.flush())
    }
}
