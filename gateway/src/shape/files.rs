//! Applies the file target's rules, and turns an event into a path and a line.
//!
//! **Invariant**: whatever the sender puts into an event, each value stays within its level of the path, and the event
//! becomes exactly one line for each rule that writes it.

use eventstream_text::csv;

use super::clock::{Clock, read_time};
use super::condition::Condition;
use super::object::Object;
use super::record::{Catalog, Record};
use super::reserved::Reserved;
use super::routes::{Pass, Routes, write_name};
use super::syslog::{Header, MONTHS, Stamp, trim_end};
use super::value::{Appended, Expansion, Piece, replace_text};
use crate::config::{FileRule, FileTarget, LineFormat, Shape};
use crate::item::{Draft, Shaped};
use crate::targets::text::escape_controls;
use crate::targets::{write_after_timestamp, write_rfc5424};
use crate::template::{TimeFormat, truncate};

/// `NAME_MAX` of Linux.
const LEVEL_BYTES_MAX: usize = 255;

struct Rule {
    condition: Option<Condition>,
    /// `None` if the rule discards its events.
    path: Option<(Expansion, Reserved)>,
    format: LineFormat,
    /// A template that replaces the format.
    line: Option<Expansion>,
    continues: bool,
}

pub struct Rules {
    rules: Vec<Rule>,
    /// The builder for the format `json`, if a rule has it.
    object: Option<Object>,
    columns: Vec<Expansion>,
    clock: Clock,
    escapes_tabs: bool,
    escapes_formulas: bool,
}

impl Rules {
    pub fn new(config: &FileTarget, shape: &Shape, catalog: &mut Catalog) -> Self {
        catalog.read_syslog();
        catalog.resolves_hosts = config.reverse_dns;
        let rules = config.all_rules();
        let object = rules.iter().any(|rule| rule.has_format(LineFormat::Json)).then(|| Object::new(shape, catalog));
        let paths = Vec::from_iter(rules.iter().filter_map(|rule| rule.path.clone()));
        let compile = |rule: FileRule| {
            let mut line = rule.line.map(|line| Expansion::new(&line, catalog));
            // Templates from other programs, and YAML's block scalars, end with the line break.
            if let Some(Piece::Text(text)) = line.as_mut().and_then(|line| line.0.last_mut()) {
                text.truncate(text.strip_suffix('\n').map_or(text.len(), str::len));
            }
            Rule {
                condition: rule.condition.map(|(_, filter)| Condition::new(filter, true, catalog)),
                continues: rule.continues,
                path: rule.path.map(|path| (Expansion::new(&path, catalog), Reserved::new(&path, paths.iter()))),
                format: rule.format.unwrap_or(LineFormat::Traditional),
                line,
            }
        };
        Self {
            rules: rules.into_iter().map(compile).collect(),
            object,
            columns: config.columns.iter().map(|(_, template)| Expansion::new(template, catalog)).collect(),
            clock: Clock::new(TimeFormat::Rfc3339, catalog.zone.clone()),
            escapes_tabs: config.escape_tabs,
            escapes_formulas: config.escape_formulas,
        }
    }

    pub fn conditions(&self) -> impl Iterator<Item = &Condition> {
        self.rules.iter().filter_map(|rule| rule.condition.as_ref())
    }

    /// Sets the event's rule and route, and writes its lines to the empty buffer `out`.
    pub fn apply(&mut self, record: &Record<'_>, routes: &mut Routes, draft: &mut Draft, out: &mut Vec<u8>) {
        // The last rule has no condition, and does not continue.
        for index in 0..self.rules.len() {
            let rule = &mut self.rules[index];
            if rule.condition.as_mut().is_some_and(|condition| !condition.holds(record)) {
                continue;
            }
            let Some(path) = &mut rule.path else {
                if out.is_empty() {
                    (draft.shaped.is_discarded, draft.shaped.rule_index) = (true, index as u16);
                }
                return;
            };
            let was_over_limit = draft.shaped.is_over_value_limit;
            draft.start_line(index as u16, out.len());
            routes.choose(record, draft, |pass, out| write_path(path, record, pass, out));
            draft.shaped.is_over_value_limit |= was_over_limit;
            self.write_line(index, record, &mut draft.shaped, out);
            if !self.rules[index].continues {
                return;
            }
        }
    }

    fn write_line(&mut self, rule_index: usize, record: &Record<'_>, shaped: &mut Shaped, out: &mut Vec<u8>) {
        let Self { rules, object, columns, clock, escapes_tabs, escapes_formulas } = self;
        let (Rule { format, line, .. }, line_start) = (&mut rules[rule_index], out.len());
        let escape = |out: &mut Vec<u8>, start| escape_controls(out, start, *escapes_tabs);
        if let Some(line) = line {
            line.write(record, out, escape);
            shaped.is_emptied |= record.is_missed_by(line.slots());
            return out.push(b'\n');
        }
        match (*format, record.raw()) {
            (LineFormat::Raw, Some(raw)) => out.extend_from_slice(trim_end(raw)),
            (LineFormat::Raw | LineFormat::Rfc5424, _) => write_standard(record, clock, out),
            (LineFormat::Traditional | LineFormat::Rfc3339, _) => write_traditional(record, *format, clock, out),
            (LineFormat::Json, _) => {
                shaped.is_emptied |= object.as_mut().is_some_and(|object| object.write(record, out))
            }
            (LineFormat::Csv, _) => {
                shaped.is_emptied |= record.is_missed_by(columns.iter().flat_map(Expansion::slots));
                for column in columns {
                    let start = out.len();
                    let is_negative =
                        column.write_typed(record, out) == Appended::Json && out[start..].starts_with(b"-");
                    escape(out, start);
                    csv::finish_cell(out, start, *escapes_formulas && !is_negative);
                    out.push(b',');
                }
                out.pop();
                // Readers skip an empty line.
                if out.len() == line_start {
                    out.extend_from_slice(b"\"\"");
                }
            }
        }
        escape(out, line_start);
        out.push(b'\n');
    }
}

fn write_path((path, reserved): &mut (Expansion, Reserved), record: &Record<'_>, pass: Pass, out: &mut Vec<u8>) {
    for piece in &mut path.0 {
        match piece {
            Piece::Text(_) if pass == Pass::Rest => {}
            Piece::Text(text) => out.extend_from_slice(text.as_bytes()),
            Piece::Value(value) => {
                let start = out.len();
                write_name(value, record, pass, out);
                // This rules out `.`, `..` and hidden files.
                if let Some(first @ b'.') = out.get_mut(start) {
                    *first = b'_';
                }
            }
        }
    }
    if out.len() > LEVEL_BYTES_MAX {
        replace_text(out, 0, |path| {
            let mut levels: Vec<_> = path.split('/').map(str::to_owned).collect();
            levels.iter_mut().for_each(|level| truncate(level, LEVEL_BYTES_MAX));
            levels.join("/")
        });
    }
    reserved.avoid(out);
}

fn two_digits(number: u32) -> [u8; 2] {
    [b'0' + (number / 10 % 10) as u8, b'0' + (number % 10) as u8]
}

fn write_clock(stamp: &Stamp<'_>, out: &mut Vec<u8>) {
    let [[a, b], [c, d], [e, f]] = stamp.clock.map(two_digits);
    out.extend_from_slice(&[a, b, b':', c, d, b':', e, f]);
}

/// Writes the message's timestamp as its sender wrote it. Without one, writes the arrival time. A line that is
/// rebuilt from fields gets the decoded time.
fn write_stamp(record: &Record<'_>, format: LineFormat, clock: &mut Clock, out: &mut Vec<u8>) {
    let (start, received_ns, own) = (out.len(), record.event.received_time_ns as i64, record.header().stamp);
    let decoded = || record.decoded().and_then(|[_, _, _, time, ..]| read_time(time, record.zone()));
    if own.is_none() {
        clock.write(decoded().filter(|_| record.raw_with_header().is_none()).unwrap_or(received_ns), out);
    }
    if format == LineFormat::Traditional {
        let Some(stamp) = own.or_else(|| Some(Stamp::rfc3339(&out[start..])?.0)) else { return };
        let stamp = Stamp { month: stamp.month, day: stamp.day, clock: stamp.clock, ..Stamp::default() };
        let ([a, b, c], [tens, ones]) = (*MONTHS[stamp.month as usize - 1], two_digits(stamp.day));
        out.truncate(start);
        out.extend_from_slice(&[a, b, c, b' ', if tens == b'0' { b' ' } else { tens }, ones, b' ']);
        write_clock(&stamp, out);
    } else if let Some(mut stamp) = own {
        let now = clock.rfc3339_parts(received_ns).0;
        let number = |digits: &[u8]| digits.iter().fold(0, |all, digit| all * 10 + u32::from(digit & 15));
        // The decoder knows the sender's time zone.
        let offset = decoded().and_then(|time_ns| stamp.offset_minutes(time_ns));
        let year = stamp.year.unwrap_or_else(|| match (number(&now[..4]), number(&now[5..7]), stamp.month) {
            (year, 1, 12) => year - 1,
            (year, 12, 1) => year + 1,
            (year, ..) => year,
        });
        if format == LineFormat::Rfc5424 {
            // Section 6.2.3 allows no leap second, and at most six digits after the dot.
            stamp.clock[2] = stamp.clock[2].min(59);
            stamp.fraction = stamp.fraction.get(..7).unwrap_or(stamp.fraction);
        }
        let [[a, b], [c, d], [e, f], [g, h]] = [year / 100, year, stamp.month, stamp.day].map(two_digits);
        out.extend_from_slice(&[a, b, c, d, b'-', e, f, b'-', g, h, b'T']);
        write_clock(&stamp, out);
        if stamp.fraction != b"." {
            out.extend_from_slice(stamp.fraction);
        }
        let local = [year, stamp.month, stamp.day, stamp.clock[0], stamp.clock[1]];
        match (stamp.offset, offset) {
            ([], Some(minutes)) => {
                let [[a, b], [c, d]] = [minutes / 60, minutes % 60].map(|part| two_digits(part.unsigned_abs() as u32));
                out.extend_from_slice(&[if minutes < 0 { b'-' } else { b'+' }, a, b, b':', c, d]);
            }
            ([], None) => out.extend_from_slice(clock.offset_at(local, received_ns)),
            (own, _) => out.extend_from_slice(own),
        }
    }
}

fn write_traditional(record: &Record<'_>, format: LineFormat, clock: &mut Clock, out: &mut Vec<u8>) {
    let header = record.header();
    write_stamp(record, format, clock, out);
    [b" ", record.host(), b" "].iter().for_each(|part| out.extend_from_slice(part));
    header.write_tag(out);
    // A decoded record without an application starts with the word that would be the tag.
    if !header.tag.is_empty() || record.raw_with_header().is_some() {
        out.push(b' ');
    }
    out.extend_from_slice(header.text());
}

/// Writes an RFC 5424 message.
fn write_standard(record: &Record<'_>, clock: &mut Clock, out: &mut Vec<u8>) {
    let fields = record.decoded().filter(|_| record.raw_with_header().is_none());
    if fields.and_then(|fields| write_rfc5424(&fields, record.event.received_time_ns, out)).is_some() {
        return;
    }
    let header @ Header { tag, msgid, structured_data, .. } = record.header();
    let mut parts = tag.strip_suffix(b":").unwrap_or(tag).split(|byte| matches!(byte, b'[' | b']'));
    let (app, procid) = (parts.next().unwrap_or_default(), parts.next().unwrap_or(header.procid));
    // A malformed priority has no valid facility.
    let priority = if header.priority < 192 { header.priority } else { header.priority % 8 + 8 };
    ["<", itoa::Buffer::new().format(priority), ">1 "].iter().for_each(|part| out.extend_from_slice(part.as_bytes()));
    write_stamp(record, LineFormat::Rfc5424, clock, out);
    write_after_timestamp([record.host(), app, procid, msgid, structured_data, header.text()], out);
}
