//! Reads events from standard input or a file.

use std::fs::File;
use std::io::{self, ErrorKind, Read};

use eventstream_client::wire::FRAME_BYTES_MAX;
use eventstream_json::{Dialect, NewEvent, ParsedLine};
use eventstream_text::file;
use eventstream_text::lines::Line;

use super::SendOptions;
use super::sending::Sending;
use crate::parallel_lines::ParallelLines;

impl SendOptions {
    /// Reads and sends events until the end of the input, or until a line cannot be sent.
    pub(super) fn read(&self, topic: Option<&str>, sending: &mut Sending<'_>) -> Result<(), String> {
        let input: Box<dyn Read + Send> = match &self.file {
            Some(path) => Box::new(File::open(path).map_err(|error| self.unreadable(&error))?),
            None => Box::new(io::stdin()),
        };
        if self.json {
            return self.read_json(input, sending);
        }
        let topic = topic.ok_or("specify a topic, or use --json with a topic on each line")?;
        if self.lines {
            return self.read_lines(topic, input, sending);
        }
        let payload = file::read_to_end(input, FRAME_BYTES_MAX).map_err(|error| self.unreadable(&error))?;
        sending.send(&self.event(topic, &payload), None)
    }

    fn unreadable(&self, error: &io::Error) -> String {
        let hint =
            if error.kind() == ErrorKind::FileTooLarge { " for one event; use --lines to send each line" } else { "" };
        format!("{}: {error}{hint}", self.source())
    }

    fn read_json(&self, input: Box<dyn Read + Send>, sending: &mut Sending<'_>) -> Result<(), String> {
        let priority = self.priority;
        let parse = move |line: &Line<'_>, out: &mut Vec<u8>| -> Result<_, String> {
            let Some(parsed) = ParsedLine::of(line, Dialect::Text)? else { return Ok(None) };
            let NewEvent { topic, payload, priority, id } = parsed.event(priority)?;
            out.extend_from_slice(topic.as_bytes());
            out.extend_from_slice(&payload);
            Ok(Some((topic.len(), priority, id)))
        };
        self.send_each(input, parse, sending, |sending, number, parsed, bytes| match parsed {
            Ok(Some((topic_bytes, priority, id))) => {
                let (topic, payload) = bytes.split_at(topic_bytes);
                let topic = String::from_utf8_lossy(topic);
                sending.send(&NewEvent { topic, payload: payload.into(), priority, id }, Some(number))
            }
            Ok(None) => Ok(()),
            Err(why) => sending.refused(Some(number), &why),
        })
    }

    /// Calls `send` with each line's number and the results of `parse`, and handles acks while it waits for input.
    fn send_each<T: Send + 'static>(
        &self,
        input: Box<dyn Read + Send>,
        parse: impl Fn(&Line<'_>, &mut Vec<u8>) -> T + Copy + Send + 'static,
        sending: &mut Sending<'_>,
        mut send: impl FnMut(&mut Sending<'_>, u64, T, &[u8]) -> Result<(), String>,
    ) -> Result<(), String> {
        let unreadable = |error| self.unreadable(&error);
        let mut lines = ParallelLines::start(input, self.encoding, parse).map_err(unreadable)?;
        while let Some(batch) = lines.next_within(sending.poll_interval()).map_err(unreadable)? {
            batch.try_for_each(|number, parsed, bytes| send(sending, number, parsed, bytes))?;
            sending.collect_acks()?;
        }
        Ok(())
    }

    fn read_lines(&self, topic: &str, input: Box<dyn Read + Send>, sending: &mut Sending<'_>) -> Result<(), String> {
        let (mut blank, mut has_sent, mut has_warned) = (Vec::new(), false, false);
        let copy = |line: &Line<'_>, out: &mut Vec<u8>| {
            out.extend_from_slice(line.bytes);
            line.has_end
        };
        self.send_each(input, copy, sending, |sending, number, has_end, bytes| {
            let line = Line { number, bytes, has_end };
            if line.is_blank() {
                // A blank line is only sent if a non-blank line follows it.
                blank.push((line.number, line.bytes.to_vec()));
                return Ok(());
            }
            if !has_warned && (str::from_utf8(line.bytes).is_err() || line.number == 1 && line.bytes.contains(&0)) {
                has_warned = true;
                let note = "not UTF-8: invalid lines are sent unchanged; use --encoding to convert them from another \
                     encoding";
                eprintln!("eventstream: {}", sending.at_line(line.number, note));
            }
            if line.is_old_mac() {
                let note = "the input contains carriage returns but no line feed, so it is sent as a single event";
                eprintln!("eventstream: {}", sending.at_line(line.number, note));
            }
            for (number, bytes) in blank.drain(..) {
                sending.send(&self.event(topic, &bytes), Some(number))?;
            }
            has_sent = true;
            match line.check_length() {
                Ok(()) => sending.send(&self.event(topic, line.bytes), Some(line.number)),
                Err(why) => sending.refused(Some(line.number), &why),
            }
        })?;
        // If the input has only blank lines, assume that they are intentional and send them.
        for (number, bytes) in blank.drain(..).filter(|_| !has_sent) {
            sending.send(&self.event(topic, &bytes), Some(number))?;
        }
        Ok(())
    }
}
