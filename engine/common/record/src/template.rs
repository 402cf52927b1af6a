//! Parses templates, for the topics of inputs and for bridges.
//!
//! The text between a pair of braces is `source[:modifier]...`, or several of them with `|` in between.

/// A piece of a template.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Part {
    Text(String),
    Value(Placeholder),
}

/// Splits a template. `placeholder` calls [`Placeholder::parse`], and adds the caller's own rules.
pub fn parse(
    text: &str,
    mut placeholder: impl FnMut(&str) -> Result<Placeholder, String>,
) -> Result<Vec<Part>, String> {
    let (mut parts, mut literal, mut rest) = (Vec::new(), String::new(), text);
    // A single `}` is literal too, so `}}` has a special meaning only in templates that use `{{`.
    let closing = if text.contains("{{") { "}" } else { "}}" };
    while let Some((before, after)) = rest.split_once('{') {
        literal += &before.replace("}}", closing);
        if let Some(after) = after.strip_prefix('{') {
            literal.push('{');
            rest = after;
            continue;
        }
        let name;
        (name, rest) = after.split_once('}').ok_or("it has a { without a matching }")?;
        let value = placeholder(name).map_err(|error| format!("invalid placeholder `{{{name}}}`: {error}"))?;
        parts.extend([Part::Text(std::mem::take(&mut literal)), Part::Value(value)]);
    }
    parts.push(Part::Text(literal + &rest.replace("}}", closing)));
    parts.retain(|part| !matches!(part, Part::Text(text) if text.is_empty()));
    Ok(parts)
}

/// The origin of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Source {
    Topic,
    /// A topic level, numbered from 1.
    Level(usize),
    /// The arrival time.
    Received,
    /// The whole payload.
    Payload,
    Literal(String),
    Field(String),
    Syslog(SyslogPart),
}

/// A part of a syslog message, as a traditional syslog daemon splits it. The input need not decode the message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyslogPart {
    /// The address of the sender.
    Sender,
    Facility,
    Severity,
    Host,
    Program,
    Tag,
    Message,
}

impl Source {
    /// Returns the source for a field name in a filter or a list of fields.
    pub fn of_field(name: &str) -> Self {
        Self::Syslog(match name {
            "syslog.source" => SyslogPart::Sender,
            "syslog.facility" => SyslogPart::Facility,
            "syslog.severity" => SyslogPart::Severity,
            "syslog.host" => SyslogPart::Host,
            "syslog.program" => SyslogPart::Program,
            "syslog.tag" => SyslogPart::Tag,
            "syslog.message" => SyslogPart::Message,
            _ => return Self::Field(name.to_owned()),
        })
    }

    pub fn parse(name: &str) -> Result<Self, String> {
        match (name, name.strip_prefix("payload."), name.parse::<usize>()) {
            ("topic", ..) => Ok(Self::Topic),
            ("received", ..) => Ok(Self::Received),
            ("payload", ..) => Ok(Self::Payload),
            (.., Ok(0)) => Err("topic levels are numbered from 1".to_owned()),
            (.., Ok(level)) => Ok(Self::Level(level)),
            ("" | "payload.", ..) => Err("a name is missing".to_owned()),
            (_, Some(field), _) => Ok(Self::Field(field.to_owned())),
            _ if name.contains([' ', '"', '\'', '{', '%', '$']) => Err(
                "expected a field such as {app}, {topic}, {1} for the first topic level, or {received:%Y} for a date; \
                 write {{ for a literal brace, and {payload.NAME} for a field with an unusual name"
                    .to_owned(),
            ),
            _ => Ok(Self::of_field(name)),
        }
    }
}

/// A replacement of one alternative's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conversion {
    SeverityName,
    FacilityName,
    ProtocolName,
    /// The reverse DNS name of an address.
    Dns,
}

impl Conversion {
    /// Returns the name of a severity, a facility or an IP protocol.
    pub fn name_of(self, number: usize) -> Option<&'static str> {
        const SEVERITIES: [&str; 8] = ["emerg", "alert", "crit", "err", "warning", "notice", "info", "debug"];
        match self {
            Self::SeverityName => SEVERITIES.get(number).copied(),
            Self::FacilityName => crate::vocabulary::FACILITIES.get(number).map(|(name, _)| *name),
            Self::ProtocolName => {
                crate::vocabulary::PROTOCOLS.iter().find(|(_, known)| *known == number as u64).map(|(name, _)| *name)
            }
            Self::Dns => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Case {
    Lower,
    Upper,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum TimeFormat {
    /// A `strftime` format.
    Pattern(String),
    Rfc3339,
    /// The number of these units since 1970.
    Unix {
        unit_ns: i64,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Placeholder {
    /// The text without its braces.
    pub text: String,
    /// The first of these that has a value is used.
    pub alternatives: Vec<(Source, Option<Conversion>)>,
    /// The name of each alternative, as it was written.
    pub names: Vec<String>,
    pub case: Option<Case>,
    pub time_format: Option<TimeFormat>,
}

impl Placeholder {
    pub fn parse(text: &str) -> Result<Self, String> {
        if text.contains(char::is_control) {
            return Err("it contains a control character".to_owned());
        }
        let (mut placeholder, mut rest) = (Self { text: text.to_owned(), ..Self::default() }, text);
        loop {
            rest = placeholder.parse_alternative(rest)?;
            match rest.strip_prefix('|') {
                Some(next) => rest = next,
                None if rest.is_empty() => return Ok(placeholder),
                None => return Err(format!("expected `|` or `:` before `{rest}`")),
            }
        }
    }

    /// Returns the value if this is just the topic or one of its levels. A level that the topic lacks is empty.
    pub fn in_topic<'a>(&self, topic: &'a str) -> Option<&'a str> {
        match (&self.alternatives[..], self.case, &self.time_format) {
            ([(Source::Topic, None)], None, None) => Some(topic),
            ([(Source::Level(level), None)], None, None) => Some(topic.split('/').nth(level - 1).unwrap_or_default()),
            _ => None,
        }
    }

    /// Parses a source and its modifiers, and returns the rest.
    fn parse_alternative<'a>(&mut self, text: &'a str) -> Result<&'a str, String> {
        let word = |text: &'a str| text.split_at(text.find(['|', ':']).unwrap_or(text.len()));
        let (name, mut rest) = word(text);
        let mut source = match text.chars().next() {
            Some(quote @ ('"' | '\'')) => {
                let literal;
                (literal, rest) = text[1..].split_once(quote).ok_or("the closing quote is missing")?;
                Source::Literal(literal.to_owned())
            }
            _ => Source::parse(name)?,
        };
        let mut conversion = None;
        while let Some(after) = rest.strip_prefix(':') {
            let modifier;
            // A date format can contain colons, so it extends to the end.
            (modifier, rest) = if after.starts_with('%') { (after, "") } else { word(after) };
            match (modifier, &mut source) {
                ("lower", _) => self.case = Some(Case::Lower),
                ("upper", _) => self.case = Some(Case::Upper),
                ("dns", _) => conversion = Some(Conversion::Dns),
                ("name", _) if name.contains("severity") => conversion = Some(Conversion::SeverityName),
                ("name", _) if name.contains("facility") => conversion = Some(Conversion::FacilityName),
                ("name", _) if name.contains("proto") => conversion = Some(Conversion::ProtocolName),
                ("rfc3339", _) => self.time_format = Some(TimeFormat::Rfc3339),
                ("unix", _) => self.time_format = Some(TimeFormat::Unix { unit_ns: 1_000_000_000 }),
                ("unix_ms", _) => self.time_format = Some(TimeFormat::Unix { unit_ns: 1_000_000 }),
                _ if modifier.contains('|') => {
                    return Err("the date format must come last, as in {start|end:%Y}".into());
                }
                _ if modifier.starts_with('%') => self.time_format = Some(TimeFormat::Pattern(modifier.to_owned())),
                (_, Source::Field(field)) if name.starts_with("payload.") => field.extend([":", modifier]),
                _ => {
                    return Err(format!(
                        "`{modifier}` is not a modifier of `{name}`; use lower, upper, dns, rfc3339, unix, unix_ms, a \
                         date format such as %Y-%m-%d, or name after a severity, facility or protocol"
                    ));
                }
            }
        }
        self.names.push(match &source {
            Source::Field(field) if name.starts_with("payload.") => format!("payload.{field}"),
            _ => name.to_owned(),
        });
        self.alternatives.push((source, conversion));
        Ok(rest)
    }
}
