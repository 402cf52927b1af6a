//! Reads events from standard input or a file.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use eventstream_json::{Dialect, NewEvent, ParsedLine};
use eventstream_text::{Line, Lines};

use super::SendOptions;
use super::sending::Sending;

impl SendOptions {
    /// Reads and sends events until the end of the input, or until a line cannot be sent.
    pub(super) fn read(&self, topic: Option<&str>, sending: &mut Sending<'_>) -> Result<(), String> {
        let source = self.source();
        let fail = |error: io::Error| format!("{source}: {error}");
        let mut input: Box<dyn BufRead> = match &self.file {
            Some(path) => Box::new(BufReader::new(File::open(path).map_err(fail)?)),
            None => Box::new(io::stdin().lock()),
        };
        let missing = || "specify a topic, or use --json with a topic on each line".to_owned();
        if self.json {
            return self.read_json(Lines::new(input, self.encoding).map_err(fail)?, sending);
        }
        let topic = topic.ok_or_else(missing)?;
        if self.lines {
            return self.read_lines(topic, Lines::new(input, self.encoding).map_err(fail)?, sending);
        }
        let mut payload = Vec::new();
        input.read_to_end(&mut payload).map_err(fail)?;
        sending.send(&self.event(topic, &payload), None)
    }

    fn read_json(&self, mut lines: Lines<'_>, sending: &mut Sending<'_>) -> Result<(), String> {
        let mut next = 1;
        while let Some(line) = lines.next_line().map_err(|error| sending.at_line(next, &error.to_string()))? {
            next = line.number + 1;
            match self.parse(&line) {
                Ok(Some(event)) => sending.send(&event, Some(line.number))?,
                Ok(None) => {}
                Err(why) => sending.refused(Some(line.number), &why)?,
            }
        }
        Ok(())
    }

    /// Parses a JSON line into an event. Returns `None` for a blank line or a notice from `tail --json`.
    fn parse<'l>(&self, line: &Line<'l>) -> Result<Option<NewEvent<'l>>, String> {
        line.check_length()?;
        if line.is_blank() {
            return Ok(None);
        }
        line.check_text()?;
        let hint = |error| {
            if line.is_old_mac() { format!("{error}; the input has CR line endings: use LF or CR LF") } else { error }
        };
        let parsed = ParsedLine::parse(line.bytes, Dialect::Text).map_err(hint)?;
        parsed.map(|parsed| parsed.event(self.priority.into())).transpose()
    }

    fn read_lines(&self, topic: &str, mut lines: Lines<'_>, sending: &mut Sending<'_>) -> Result<(), String> {
        let (mut next, mut blank, mut has_sent, mut has_warned) = (1, Vec::new(), false, false);
        while let Some(line) = lines.next_line().map_err(|error| sending.at_line(next, &error.to_string()))? {
            next = line.number + 1;
            if line.is_blank() {
                // A blank line is only sent if a non-blank line follows it.
                blank.push((line.number, line.bytes.to_vec()));
                continue;
            }
            if !has_warned && std::str::from_utf8(line.bytes).is_err() {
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
                Ok(()) => sending.send(&self.event(topic, line.bytes), Some(line.number))?,
                Err(why) => sending.refused(Some(line.number), &why)?,
            }
        }
        // If the input has only blank lines, assume that they are intentional and send them.
        for (number, bytes) in blank.drain(..).filter(|_| !has_sent) {
            sending.send(&self.event(topic, &bytes), Some(number))?;
        }
        Ok(())
    }
}
