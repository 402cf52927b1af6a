//! Reads events from standard input or a file.

use std::fs::File;
use std::io::{self, BufRead, BufReader};

use eventstream::admin::EventLine;
use eventstream::frame::Class;
use eventstream::text::{Line, Lines};
use eventstream_client::Priority;

use super::sending::Sending;
use super::{Event, SendOptions};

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
    fn parse(&self, line: &Line<'_>) -> Result<Option<Event<'static>>, String> {
        line.check_length()?;
        if line.is_blank() {
            return Ok(None);
        }
        line.check_text()?;
        let hint = |error| {
            if line.is_old_mac() { format!("{error}; the input has CR line endings: use LF or CR LF") } else { error }
        };
        let Some(mut event) = EventLine::parse(line.bytes).map_err(hint)? else { return Ok(None) };
        let payload = event.take_payload()?;
        let id = event.id.as_deref().map(id).transpose()?;
        let priority = match (&event.priority, &event.class) {
            (Some(name), _) => priority(name)?,
            (None, Some(class)) => priority_of_class(class)?,
            (None, None) => self.priority.into(),
        };
        Ok(Some(Event { topic: event.topic.into(), payload: payload.into(), priority, id }))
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

fn id(text: &str) -> Result<[u8; 16], String> {
    let is_hex = text.len() == 32 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let number = is_hex.then(|| u128::from_str_radix(text, 16).ok()).flatten();
    number.map(u128::to_be_bytes).ok_or_else(|| format!("id `{text}` is invalid: expected 32 hexadecimal digits"))
}

fn priority(name: &str) -> Result<Priority, String> {
    let known = Priority::ALL.into_iter().find(|priority| priority.as_str() == name);
    known.ok_or_else(|| format!("priority `{name}` is not one of batch, low, medium, high, critical"))
}

/// Returns a priority that maps to the given class, for lines that specify a class but no priority.
fn priority_of_class(name: &str) -> Result<Priority, String> {
    match Class::ALL.into_iter().find(|class| class.as_str() == name) {
        Some(Class::Realtime) => Ok(Priority::High),
        Some(Class::Transactional) => Ok(Priority::Medium),
        Some(Class::Batch) => Ok(Priority::Batch),
        None => Err(format!("class `{name}` is not one of realtime, transactional, batch")),
    }
}
