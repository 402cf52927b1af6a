//! Formats and frames syslog messages.
//!
//! **Invariant**: one event becomes exactly one message, whatever its sender put into it.
//!
//! A decoded record is recognized by an address in `source`, and by `facility`, `severity` and `message`, unless its
//! topic is known to be undecoded. A missing host becomes the sender's address, and a missing time that of arrival, in
//! UTC. Header fields are cut to the lengths of RFC 5424, and malformed structured data moves to the start of the text.
//!
//! With newline framing, line breaks and NULs are escaped, and a message that starts with a digit gets the priority
//! `<13>`, because receivers would read the digit as a length.

use std::net::IpAddr;

use eventstream_record::{Field, FieldReader, parse_time};

use crate::config::{Framing, SYSLOG_FIELDS as FIELDS, SyslogTarget};
use crate::inputs::is_undecoded;
use crate::item::{Item, without_trailing_nuls};
use crate::targets::text::write_time;
use crate::targets::{Failure, Fault};

pub struct Formatter {
    /// `None` if all payloads are relayed unchanged.
    reader: Option<FieldReader>,
    /// Whether the bridge's `shape` sets the source itself, which can make a record of any event.
    is_shaped: bool,
    /// `None` for UDP and RELP, which delimit messages themselves.
    framing: Option<Framing>,
    bytes_max: usize,
    message: Vec<u8>,
}

impl Formatter {
    pub fn new(config: &SyslogTarget) -> Self {
        Self {
            reader: (!config.raw).then(|| FieldReader::new(&FIELDS)),
            is_shaped: config.is_shaped,
            framing: config.stream_framing(),
            bytes_max: config.max_message_bytes,
            message: Vec::new(),
        }
    }

    /// Appends an event's frame to `out`, or nothing if the event cannot be relayed.
    pub fn append(&mut self, item: &Item<'_>, out: &mut Vec<u8>) -> Result<(), Failure> {
        let payload = item.event.payload;
        self.message.clear();
        let fields = self.reader.as_mut().and_then(|reader| reader.read(without_trailing_nuls(payload)));
        let fields = fields.filter(|_| self.is_shaped || !is_undecoded(item.event));
        let fields = fields.map(|fields| std::array::from_fn(|index| fields.get(index)));
        let is_decoded =
            fields.and_then(|fields| write_rfc5424(&fields, item.event.received_time_ns, &mut self.message)).is_some();
        let (message, start) = (if is_decoded { &self.message } else { payload }, out.len());
        let length = match self.framing {
            Some(Framing::Lines) => {
                write_line(message, out);
                out.len() - start - 1
            }
            framing => {
                if framing.is_some() {
                    out.extend_from_slice(itoa::Buffer::new().format(message.len()).as_bytes());
                    out.push(b' ');
                }
                out.extend_from_slice(message);
                message.len()
            }
        };
        if (1..=self.bytes_max).contains(&length) {
            return Ok(());
        }
        // Some receivers read the excess of a long message as further messages.
        out.truncate(start);
        let limit = self.bytes_max;
        Err(Fault::Event
            .because(format!("the message has {length} bytes, but must have 1 to {limit} (max_message_bytes)")))
    }
}

/// Writes a message as one line. Bytes that receivers treat as a terminator are escaped in octal, as rsyslog does.
fn write_line(mut message: &[u8], out: &mut Vec<u8>) {
    while let [rest @ .., 0 | b'\n' | b'\r'] = message {
        message = rest;
    }
    // Receivers that accept both framings would read a leading digit as a length, and some skip spaces to find it. The
    // priority is the one that RFC 3164, section 4.3.3, tells a relay to add.
    if message.trim_ascii_start().first().is_some_and(u8::is_ascii_digit) {
        out.extend_from_slice(b"<13>");
    }
    for byte in message {
        match byte {
            0 => out.extend_from_slice(b"#000"),
            b'\n' => out.extend_from_slice(b"#012"),
            b'\r' => out.extend_from_slice(b"#015"),
            byte => out.push(*byte),
        }
    }
    out.push(b'\n');
}

/// Returns whether the values of [`FIELDS`] are a record of the syslog decoder.
pub fn is_syslog_record(fields: &[Field<'_>; FIELDS.len()]) -> bool {
    let [Field::Text(source), facility, severity, .., Field::Text(_)] = *fields else { return false };
    // An application's own JSON can have these names too, but rarely an address as its source.
    str::from_utf8(source).is_ok_and(|source| source.parse::<IpAddr>().is_ok())
        && number(facility, 24).and(number(severity, 8)).is_some()
}

/// Formats a record of the syslog decoder. Returns `None` if the fields are not such a record.
pub fn write_rfc5424(fields: &[Field<'_>; FIELDS.len()], received_time_ns: u64, out: &mut Vec<u8>) -> Option<()> {
    let [source, facility, severity, time, hostname, app, procid, msgid, data, message] = *fields;
    let (Field::Text(source), Field::Text(message)) = (source, message) else { return None };
    is_syslog_record(fields).then_some(())?;
    let priority = number(facility, 24)? * 8 + number(severity, 8)?;
    for part in ["<", itoa::Buffer::new().format(priority), ">1 "] {
        out.extend_from_slice(part.as_bytes());
    }
    write_time(text(time).and_then(parse_time).unwrap_or(received_time_ns as i64), out);
    let [app, procid, msgid, data] = [app, procid, msgid, data].map(|field| text(field).unwrap_or_default());
    write_after_timestamp([text(hostname).unwrap_or(source), app, procid, msgid, data, message], out);
    Some(())
}

/// Writes the rest of an RFC 5424 message, within the limits of its grammar. Absent parts are empty.
pub fn write_after_timestamp([host, app, procid, msgid, data, message]: [&[u8]; 6], out: &mut Vec<u8>) {
    for (value, bytes_max) in [(host, 255), (app, 48), (procid, 128), (msgid, 32)] {
        out.push(b' ');
        let value: &[u8] = if value.is_empty() { b"-" } else { value };
        out.extend(value.iter().take(bytes_max).map(|byte| if byte.is_ascii_graphic() { *byte } else { b'_' }));
    }
    // Malformed structured data moves into the message, where it cannot confuse the receiver's parser.
    let nil: &[u8] = if data == b"-" || is_structured_data(data) { b"" } else { b"-" };
    for part in [nil, data, message].into_iter().filter(|part| !part.is_empty()) {
        out.push(b' ');
        out.extend_from_slice(part);
    }
}

fn text(field: Field<'_>) -> Option<&[u8]> {
    if let Field::Text(text @ [_, ..]) | Field::Number(text) = field { Some(text) } else { None }
}

fn number(field: Field<'_>, limit: u8) -> Option<u8> {
    let Field::Number(text) = field else { return None };
    str::from_utf8(text).ok()?.parse().ok().filter(|number| *number < limit)
}

/// Returns whether `text` is a series of SD-ELEMENTs (RFC 5424, section 6.3).
fn is_structured_data(text: &[u8]) -> bool {
    fn after_name(text: &[u8]) -> Option<&[u8]> {
        let length = text.iter().take_while(|byte| byte.is_ascii_graphic() && !b"=]\"".contains(byte)).count();
        (length > 0).then(|| &text[length..])
    }
    fn after_element(text: &[u8]) -> Option<&[u8]> {
        let mut rest = after_name(text.strip_prefix(b"[")?)?;
        while let Some(parameter) = rest.strip_prefix(b" ") {
            rest = after_name(parameter)?.strip_prefix(b"=\"")?;
            while *rest.first()? != b'"' {
                rest = rest.get(if rest[0] == b'\\' { 2.. } else { 1.. })?;
            }
            rest = &rest[1..];
        }
        rest.strip_prefix(b"]")
    }
    std::iter::successors(after_element(text), |rest| after_element(rest)).any(<[u8]>::is_empty)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::item::tests::item;

    fn framed(framing: Option<Framing>, payload: &str) -> Option<String> {
        let mut formatter = Formatter {
            reader: Some(FieldReader::new(&FIELDS)),
            is_shaped: false,
            framing,
            bytes_max: 200,
            message: Vec::new(),
        };
        let mut out = Vec::new();
        let appended = formatter.append(&item(0, "a", payload.as_bytes()), &mut out);
        assert_eq!(appended.is_err(), out.is_empty());
        appended.ok().map(|()| String::from_utf8(out).unwrap())
    }

    #[test]
    fn a_decoded_record_keeps_its_host_and_time() {
        let record = |more: &str| {
            framed(None, &format!(r#"{{"source":"192.0.2.1","facility":4,"severity":2,{more}}}"#)).unwrap()
        };
        assert_eq!(
            record(
                r#""time":"1969-03-14T09:26:53.5Z","hostname":"db 1\n","app":"su","structured_data":"[a b=\"\\\"]\"][c]","message":"ü""#
            ),
            r#"<34>1 1969-03-14T09:26:53.500000Z db_1_ su - - [a b="\"]"][c] ü"#
        );
        assert_eq!(
            record(r#""structured_data":"[a b]","message":"""#),
            "<34>1 2023-11-14T22:13:20.123456Z 192.0.2.1 - - - - [a b]"
        );
        assert_eq!(record(r#""message":"m","raw":"<34>m","user":"bob""#), record(r#""message":"m""#));
        assert_eq!(framed(None, r#"{"message":"a"}"#).unwrap(), r#"{"message":"a"}"#);
    }

    #[test]
    fn a_sender_cannot_add_a_message() {
        assert_eq!(framed(Some(Framing::OctetCounting), "<1>a\n3 <2>").unwrap(), "10 <1>a\n3 <2>");
        assert_eq!(framed(Some(Framing::Lines), "<1>a\r\n<2>b\0c\n").unwrap(), "<1>a#015#012<2>b#000c\n");
        assert_eq!(framed(Some(Framing::Lines), "900 a").unwrap(), "<13>900 a\n");
        assert_eq!([framed(Some(Framing::OctetCounting), ""), framed(None, &"a".repeat(201))], [None, None]);
    }
}
