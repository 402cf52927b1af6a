//! Inputs: ports that accept raw datagrams or lines as events, instead of the engine's wire format.

use std::net::IpAddr;

use serde::Serialize;

use super::decoding::{self, Decoding};
use super::document::{Value, shown};
use super::ids::{self, IdOptions, InputId};
use super::ingest::read_multicast_groups;
use super::limit::{Limit, range};
use super::multicast;
use super::reader::{Section, integer, ip_address};
use super::senders::Senders;
use super::stream::StreamOptions;
use super::topics;
use super::words::{Decoder, InputFormat, Priority};

/// Maximum number of inputs. Each input has its own sockets, and one bit in a 64-bit readiness mask.
pub const INPUTS_MAX: usize = 64;

/// Maximum length of an input's topic, in bytes. The frame header, including the topic, must fit in the space before an
/// IPv4 datagram's payload in an AF_XDP frame.
pub const INPUT_TOPIC_BYTES_MAX: usize = 255;

const NAME_BYTES_MAX: usize = 64;
const PORT: Limit = range(1, 65_535, "port");
/// Length of an unabbreviated IPv6 address.
const SOURCE_BYTES_MAX: usize = 39;

/// An input: a port, the format of the data it receives, and how that data becomes events.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Input {
    /// Name of the input. Defaults to the transport and port, such as `udp-514`.
    pub name: Box<str>,
    /// UDP port to listen on. Exactly one of `udp_port` and `tcp_port` is set.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub udp_port: Option<u16>,
    /// TCP port to listen on. `None` for a UDP input.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tcp_port: Option<u16>,
    /// Bind address. Defaults to `listen.udp_address` or `listen.tcp_address`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address: Option<IpAddr>,
    /// Framing of the received data: one event per datagram or one per line.
    pub format: InputFormat,
    /// Topic of the input's events. May contain the placeholders `{source}`, `{port}` and `{input}`.
    pub topic: TopicPattern,
    /// Priority assigned to the input's events.
    pub priority: Priority,
    /// Part of the payload from which the deduplication id is derived. With `None`, events have no id.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub id: Option<InputId>,
    /// Scope and sequence options for `id`. They are serialized under `id`.
    #[serde(skip)]
    pub id_options: IdOptions,
    /// Multicast groups to join for this input.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub multicast_groups: Vec<IpAddr>,
    /// Source addresses for source-specific multicast. If empty, any sender is accepted.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub multicast_sources: Vec<IpAddr>,
    /// Interface on which to join the multicast groups. Defaults to the interface that has `address`, then to
    /// `xdp.interface`, and finally to the interface that the routing table selects for the group.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub multicast_interface: Option<String>,
    /// Networks allowed to send to this input.
    #[serde(skip_serializing_if = "Senders::is_all")]
    pub allow: Senders,
    /// Framing, TLS and proxy settings for a TCP input.
    #[serde(flatten)]
    pub stream: StreamOptions,
    /// Decoder, filter and summaries. With `None`, payloads are passed on unchanged.
    #[serde(flatten)]
    pub decoding: Option<Decoding>,
}

impl Input {
    /// Returns the input's UDP or TCP port, or 0 if neither is set.
    pub fn port(&self) -> u16 {
        self.udp_port.or(self.tcp_port).unwrap_or_default()
    }

    /// Returns whether connections from `address` start with a PROXY protocol header.
    pub fn is_proxy(&self, address: IpAddr) -> bool {
        self.stream.proxies.as_ref().is_some_and(|proxies| proxies.contains(address))
    }

    /// Returns a matcher for the topics that this input can produce.
    pub fn topics(&self) -> InputTopics {
        InputTopics(self.topic.around_source(self.port(), &self.name))
    }
}

/// A topic name that can contain the placeholders `{source}`, `{port}` and `{input}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct TopicPattern(Box<str>);

const SOURCE: &str = "{source}";

impl TopicPattern {
    /// Parses and validates a pattern. The error message is intended for the operator.
    pub fn parse(text: &str) -> Result<Self, String> {
        let shown = shown(text);
        let rest = [SOURCE, "{port}", "{input}"].iter().fold(text.to_owned(), |rest, known| rest.replace(known, "0"));
        if rest.contains(['{', '}']) {
            return Err(format!("topic `{shown}` has an unknown placeholder; use {{source}}, {{port}} or {{input}}"));
        }
        topics::check_name(text, u16::MAX).map(|()| Self(text.into()))
    }

    /// Parses the pattern of an input with a decoder, whose placeholders can also name fields.
    pub fn with_fields(text: &str) -> Result<Self, String> {
        decoding::check_topic(text).map(|()| Self(text.into()))
    }

    /// Returns the pattern with its placeholders unexpanded.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub(super) fn has_source(&self) -> bool {
        self.0.contains(SOURCE)
    }

    /// Expands `{port}` and `{input}`, and splits the topic at each `{source}`.
    pub fn around_source(&self, port: u16, input: &str) -> Vec<String> {
        // Substitute the name last, because it may itself contain braces.
        let text = self.0.replace("{port}", &port.to_string());
        text.split(SOURCE).map(|part| part.replace("{input}", input)).collect()
    }

    /// Returns the maximum length of the expanded topic, in bytes.
    fn bytes_max(&self, port: u16, input: &str) -> usize {
        let parts = self.around_source(port, input);
        parts.iter().map(String::len).sum::<usize>() + (parts.len() - 1) * SOURCE_BYTES_MAX
    }
}

/// Matches the topics that an input can produce.
#[derive(Clone, Debug)]
pub struct InputTopics(Vec<String>);

impl InputTopics {
    /// Returns whether the input could produce `topic`.
    ///
    /// If the pattern contains `{source}`, only its prefix and suffix are compared, so false positives are possible.
    pub fn may_have(&self, topic: &[u8]) -> bool {
        match &self.0[..] {
            [whole] => whole.as_bytes() == topic,
            [first, .., last] => topic.starts_with(first.as_bytes()) && topic.ends_with(last.as_bytes()),
            [] => false,
        }
    }
}

/// Reads the `inputs` list.
pub(super) fn read(s: &mut Section<'_, '_>, topic_bytes: u16) -> Vec<Input> {
    let mut inputs: Vec<Input> = Vec::new();
    s.list("inputs", INPUTS_MAX, "inputs", |item| {
        let input = item.placed_section(|s| read_input(s, topic_bytes, &inputs))??;
        if let Some(other) = inputs.iter().find(|other| other.name == input.name) {
            item.error(format!("input {} is listed twice", other.name));
        } else if let Some(conflict) = inputs.iter().find_map(|other| input.port_conflict(other)) {
            item.error(conflict);
        }
        inputs.push(input);
        Some(())
    });
    inputs
}

fn read_input(s: &mut Section<'_, '_>, topic_bytes: u16, earlier: &[Input]) -> Option<Input> {
    let port = |s: &mut Section<'_, '_>, key| {
        s.value(key, None, || PORT.to_string(), |value| integer(value, PORT).map(|port| u16::try_from(port).ok()))
    };
    let (udp_port, tcp_port) = (port(s, "udp_port"), port(s, "tcp_port"));
    match (s.has("udp_port"), s.has("tcp_port")) {
        (false, false) => s.error("udp_port", "is missing; each input needs a udp_port or a tcp_port"),
        (true, true) => s.error(
            "tcp_port",
            "set either udp_port or tcp_port, not both; to use both, add a second input with the same topic",
        ),
        _ => {}
    }
    let (kind, port) = if tcp_port.is_some() { ("tcp", tcp_port) } else { ("udp", udp_port) };
    let name =
        s.optional_text("name", "text", check_name).unwrap_or_else(|| multicast::default_name(kind, port, earlier));
    let address = s.optional_text("address", "an IPv4 or IPv6 address", ip_address);
    let format = s.word("format", InputFormat::Datagram);
    let decodes = s.has("decode");
    if !s.has("format") && !decodes {
        s.error("format", "is missing; each input needs a format, either `datagram` or `lines`");
    } else if s.has("format") && tcp_port.is_some() && format == InputFormat::Datagram {
        s.error("format", "a TCP input cannot use the datagram format; use lines");
    }
    let topic = s.value(
        "topic",
        None,
        || "text".to_owned(),
        |value| match value {
            Value::Text(text) if decodes => TopicPattern::with_fields(text).map(Some),
            Value::Text(text) => TopicPattern::parse(text).map(Some),
            other => Err(format!("expected a topic, found {other} (quote it to use it as a string)")),
        },
    );
    let text = topic.as_ref().map_or("{input}", TopicPattern::as_str);
    let decoding = Decoding::read(s, text, &name, port.unwrap_or(0), topic_bytes);
    let format = match &decoding {
        Some(decoding) if !s.has("format") => decoding.default_format(tcp_port.is_some()),
        _ => format,
    };
    if udp_port.is_some()
        && format == InputFormat::Lines
        && decoding.as_ref().is_some_and(|own| own.decode == Decoder::Flow)
    {
        s.error("format", "flow datagrams are binary, and cannot be split into lines; remove this key");
    }
    // An input that keeps no records needs no topic for them.
    let keeps_none = decoding.as_ref().is_some_and(|decoding| decoding.keep == decoding::Keep::None);
    let topic = topic.or_else(|| keeps_none.then(|| TopicPattern("{input}".into())));
    if !s.has("topic") && !keeps_none {
        s.error("topic", "is missing; each input needs a topic for its events");
    }
    let topic_bytes = INPUT_TOPIC_BYTES_MAX.min(topic_bytes.into());
    if let Some(longest) = topic.as_ref().map(|topic| topic.bytes_max(port.unwrap_or(0), &name))
        && longest > topic_bytes
        && !decodes
    {
        s.error(
            "topic",
            format!(
                "can expand to {longest} bytes, but the limit is {topic_bytes} (limits.topic_bytes, which can be at \
             most 255)"
            ),
        );
    }
    let priority = s.word("priority", Priority::Medium);
    let (id, id_options) = ids::read(s);
    let multicast_groups = read_multicast_groups(s).unwrap_or_default();
    if tcp_port.is_some() && !multicast_groups.is_empty() {
        s.error("multicast_groups", "a TCP input cannot join multicast groups");
    }
    let multicast_sources = multicast::read_sources(s, &multicast_groups);
    let multicast_interface = multicast::read_interface(s, &multicast_groups);
    let allow = Senders::read(s);
    let stream = StreamOptions::read(s);
    port?;
    Some(Input {
        name,
        udp_port,
        tcp_port,
        address,
        format,
        topic: topic?,
        priority,
        id,
        id_options,
        multicast_groups,
        multicast_sources,
        multicast_interface,
        allow,
        stream,
        decoding,
    })
}

fn check_name(name: &str) -> Result<Box<str>, String> {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain) {
        Ok(name.into())
    } else {
        Err(format!(
            "name `{}` must be 1 to {NAME_BYTES_MAX} characters long and contain only letters, digits, `-`, `_` \
             and `.`",
            shown(name)
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::super::Config;
    use super::*;

    fn parse(inputs: &str) -> Result<Vec<Input>, String> {
        Config::parse(&format!("inputs: [{inputs}]"), "c.yaml")
            .map(|config| config.inputs)
            .map_err(|errors| errors.to_string())
    }

    #[test]
    fn an_input_needs_port_format_and_topic() {
        let inputs = parse(
            "{udp_port: 514, format: datagram, topic: 'syslog/{source}'}, \
             {tcp_port: 514, format: lines, topic: t, name: s.1, address: '::1', priority: batch}, \
             {udp_port: 7, format: lines, topic: t, id: payload, multicast_groups: [239.1.1.1]}, \
             {udp_port: 8, format: datagram, topic: t, id: {at: 4, bytes: 8}}",
        )
        .unwrap();
        let names: Vec<&str> = inputs.iter().map(|input| &*input.name).collect();
        assert_eq!(names, ["udp-514", "s.1", "udp-7", "udp-8"]);
        assert_eq!((inputs[0].priority, inputs[1].priority), (Priority::Medium, Priority::Batch));
        assert_eq!([inputs[2].id, inputs[3].id], [Some(InputId::Payload), Some(InputId::Field { at: 4, bytes: 8 })]);
        let printed = serde_saphyr::to_string(&Config { inputs: inputs.clone(), ..Config::default() }).unwrap();
        assert_eq!(Config::parse(&printed, "printed").unwrap_or_else(|errors| panic!("{errors}")).inputs, inputs);
    }

    #[test]
    fn invalid_inputs_are_rejected_with_the_rule() {
        let valid = "udp_port: 514, format: datagram, topic: t";
        let long = "t".repeat(220);
        for (input, words) in [
            ("{format: datagram, topic: t}", "needs a udp_port or a tcp_port"),
            ("{udp_port: 1, tcp_port: 1, format: lines, topic: t}", "not both"),
            ("{udp_port: 0, format: lines, topic: t}", "1..=65535"),
            ("{udp_port: 514, topic: t}", "needs a format"),
            ("{tcp_port: 514, format: datagram, topic: t}", "use lines"),
            ("{udp_port: 514, format: lines}", "needs a topic"),
            ("{udp_port: 514, format: lines, topic: 'a/{host}'}", "{source}, {port} or {input}"),
            ("{udp_port: 514, format: lines, topic: 'a/#'}", "wildcard"),
            ("{udp_port: 514, format: lines, topic: '$esc/a'}", "reserved"),
            (&format!("{{udp_port: 514, format: lines, topic: '{long}/{{source}}'}}"), "can expand to 260 bytes"),
            (&format!("{{{valid}, name: 'a b'}}"), "letters, digits"),
            (&format!("{{{valid}, id: line}}"), "payload"),
            (&format!("{{{valid}, id: {{at: 0, bytes: 65}}}}"), "1..=64"),
            (&format!("{{{valid}, multicast_groups: [10.0.0.1]}}"), "not a multicast address"),
            (&format!("{{{valid}, allow: [10.0.0.1/8]}}"), "the network is 10.0.0.0/8"),
            (&format!("{{{valid}}}, {{{valid}, name: b}}"), "already used by input udp-514"),
            (&format!("{{{valid}}}, {{udp_port: 515, format: lines, topic: t, name: udp-514}}"), "listed twice"),
            ("{udp_port: 8082, format: lines, topic: t}", "configured twice"),
            ("{tcp_port: 8081, format: lines, topic: t}", "configured twice"),
        ] {
            let error = parse(input).unwrap_err();
            assert!(
                error.starts_with("c.yaml:1:") && error.contains("inputs") && error.contains(words),
                "{input}: {error}"
            );
        }
        let many: Vec<String> = (1..=65).map(|port| format!("{{udp_port: {port}, format: lines, topic: t}}")).collect();
        assert!(parse(&many.join(", ")).unwrap_err().contains("(the limit is 64)"));
    }

    #[test]
    fn topics_of_an_input_are_recognised() {
        let inputs =
            parse("{udp_port: 1, format: lines, topic: 'a/{source}/{port}'}, {udp_port: 2, format: lines, topic: b}")
                .unwrap();
        let [one, other] = [inputs[0].topics(), inputs[1].topics()];
        assert!(one.may_have(b"a/198.18.0.1/1") && !one.may_have(b"a/198.18.0.1/2") && !one.may_have(b"b"));
        assert!(other.may_have(b"b") && !other.may_have(b"b/c"));
    }
}
