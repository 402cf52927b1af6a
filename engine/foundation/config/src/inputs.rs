//! Inputs: ports that accept raw datagrams or lines as events, instead of the engine's wire format.

use std::net::{IpAddr, SocketAddr};

use eventstream_settings::{
    Boolean, Computed, Item, Kind, Limit, Settings, convert, list, nullable, optional, range, section, settings, text,
};
use serde::Serialize;

use super::copies::{self, CopyReceiver};
use super::decoding::{self, Decoding};
use super::document::shown;
use super::ids::{self, IdKind, IdOptions, InputId};
use super::ingest::{Listen, interface_name};
use super::key::{self, InputKey, KEY_PLACEHOLDER};
use super::kinds::ip_address;
use super::senders::Senders;
use super::stream::StreamOptions;
use super::words::{InputFormat, PRIORITY, Priority};
use super::{multicast, topics};

/// Maximum number of inputs. Each input has its own sockets, and one bit in a 64-bit readiness mask.
pub(crate) const INPUTS_MAX: usize = 64;

/// Maximum length of an input's topic, in bytes. The frame header, including the topic, must fit in the space before an
/// IPv4 datagram's payload in an AF_XDP frame.
pub const INPUT_TOPIC_BYTES_MAX: usize = 255;

const NAME_BYTES_MAX: usize = 64;
const PORT: Limit = range(1, 65_535, "port");
/// Length of an unabbreviated IPv6 address.
const SOURCE_BYTES_MAX: usize = 39;

settings! {
    /// An input: a port, the format of the data it receives, and how that data becomes events.
    #[derive(Clone, Debug, PartialEq, Eq)]
    pub struct Input: Serialize {
        /// Name of the input in `{input}`, reports and metrics.
        pub name: Box<str>
            => convert(nullable(text("text", check_name)), Option::unwrap_or_default, |name| Some(name.clone())),
               defaults_to("the transport and port, such as `udp-514`");
        /// UDP port to listen on, through XDP where possible. Exactly one of `udp_port` and `tcp_port` must be set.
        pub udp_port: Option<u16> => optional(PORT);
        /// TCP port to listen on.
        pub tcp_port: Option<u16> => optional(PORT);
        /// Address to listen on, instead of the one under `listen`. Turns off XDP for this input.
        pub address: Option<IpAddr> => nullable(text("an IPv4 or IPv6 address", ip_address)), sparse;
        /// How the data is split into events: one per datagram, without a copy, or one per non-empty line. Required
        /// unless `decode` is set.
        pub format: InputFormat = InputFormat::Datagram
            => InputFormat::WORDS, defaults_to("with a decoder, `lines` for JSON, text and TCP, and otherwise `datagram`");
        /// Topic of the input's events, at most 255 bytes after expansion. It can contain `{source}` (the sender's
        /// address), `{port}`, `{input}`, `{key}` and the fields of decoded records. Required, except with `keep: none`.
        pub topic: TopicPattern = TopicPattern("{input}".into())
            => text("a topic", |text| Ok(TopicPattern(text.into()))), defaults_to("none");
        /// Part of the payload that replaces `{key}` in the topic, for an input without a decoder. See docs/feeds.md.
        pub key: Option<InputKey> => nullable(section()), sparse;
        /// Priority assigned to the input's events.
        pub priority: Priority = Priority::Medium => PRIORITY;
        /// Part of the payload that identifies a message, to drop duplicates within `dedup.window_ms`. Inputs with the
        /// same `topic` share their ids. See docs/feeds.md.
        pub id using(id_options): Option<InputId> => nullable(IdKind(*id_options)), sparse;
        /// Scope and sequence options for `id`. They are serialized under `id`.
        pub id_options: IdOptions => Computed;
        /// IPv4 and IPv6 groups to join. Inputs with different groups can share a port. See docs/feeds.md. XDP handles
        /// the groups that are joined on `xdp.interface`, unless the port's unicast input has an `address` or a
        /// different `allow`. Each group, or pair of group and source, also has a kernel socket with its own buffer.
        pub multicast_groups: Vec<IpAddr> => multicast::groups(), sparse;
        /// Source addresses for source-specific multicast. If empty, any sender is accepted.
        pub multicast_sources using(multicast_groups): Vec<IpAddr> => multicast::sources(multicast_groups), sparse;
        /// Interface on which to join the multicast groups. Defaults to the interface that has `address`, then to the
        /// first one in `xdp.interface`, and finally to the interface that the routing table selects for the group.
        pub multicast_interface: Option<String> => nullable(text("the name of an interface", interface_name)), sparse;
        /// Networks that may send to this input, such as 10.0.0.0/8 or fd00::/8.
        pub allow: Senders => Senders::kind(), sparse;
        /// Other collectors that get an unchanged copy of each datagram, before it is decoded. See docs/copies.md.
        /// Loops are detected by the IP TTL: copies leave with 200, and each further engine subtracts 24. The fourth
        /// copy in a row is dropped, so two engines that copy to each other store each datagram twice. A datagram that
        /// arrives with a TTL of 129 to 163 counts as looping, so exporters must avoid that range. Loops through
        /// multicast, through more than 23 routers, or through a program that resets the TTL are not detected.
        pub copy_to: Vec<CopyReceiver> => copies::receivers(), sparse;
        /// Whether a steady sender that stops becomes a finding. Turn it off if senders come and go.
        pub report_silence: bool = true => Boolean, sparse;
        /// Framing, TLS and proxy settings for a TCP input.
        pub stream: StreamOptions = StreamOptions::initial() => section(), flat;
        /// Decoder, filter and summaries. With `None`, payloads are passed on unchanged.
        pub decoding: Option<Decoding> => optional(section()), flat;
    }
    then Self::complete;
}

impl Input {
    /// Returns the input's UDP or TCP port, or 0 if neither is set.
    pub fn port(&self) -> u16 {
        self.udp_port.or(self.tcp_port).unwrap_or_default()
    }

    /// Returns the address that its sockets are bound to.
    pub fn socket_address(&self, listen: &Listen) -> SocketAddr {
        let default = if self.udp_port.is_some() { listen.udp_address } else { listen.tcp_address };
        SocketAddr::new(self.address.unwrap_or(default), self.port())
    }

    /// Returns whether connections from `address` start with a PROXY protocol header.
    #[inline]
    pub fn is_proxy(&self, address: IpAddr) -> bool {
        self.stream.proxies.as_ref().is_some_and(|proxies| proxies.contains(address))
    }

    /// Returns a matcher for the topics that this input can produce.
    pub fn topics(&self) -> InputTopics {
        let parts = self.topic.around_source(self.port(), &self.name);
        let around_key = |_| parts.iter().flat_map(|part| part.split(KEY_PLACEHOLDER)).map(str::to_owned).collect();
        InputTopics(self.key.map_or_else(|| parts.clone(), around_key))
    }

    /// Returns the maximum length of the expanded topic, in bytes, if the input has no decoder.
    fn topic_bytes_max(&self) -> usize {
        let key = "k".repeat(self.key.map_or(0, InputKey::text_bytes_max));
        let parts = self.topic.around_source(self.port(), &self.name);
        parts.iter().map(|part| part.replace(KEY_PLACEHOLDER, &key).len()).sum::<usize>()
            + (parts.len() - 1) * SOURCE_BYTES_MAX
    }

    /// Checks the combination of keys, and sets the fields that depend on several of them.
    fn complete(&mut self, item: &Item<'_>) {
        match (item.has("udp_port"), item.has("tcp_port")) {
            (false, false) => item.key("udp_port").error("is missing; each input needs a udp_port or a tcp_port"),
            (true, true) => item.key("tcp_port").error(
                "set either udp_port or tcp_port, not both; to use both, add a second input with the same topic",
            ),
            _ => {}
        }
        self.id_options = item.key("id").peek(&section()).unwrap_or_default();
        self.decoding.take_if(|_| item.key("decode").peek(&decoding::DECODE).is_none());

        let (decodes, is_tcp, format) = (item.has("decode"), self.tcp_port.is_some(), item.key("format"));
        match (item.has("format"), &self.decoding) {
            (false, Some(decoding)) => self.format = decoding.default_format(is_tcp),
            (false, _) if !decodes => {
                format.error("is missing; each input needs a format, either `datagram` or `lines`")
            }
            (true, _) if is_tcp && self.format == InputFormat::Datagram => {
                format.error("a TCP input cannot use the datagram format; use lines")
            }
            _ => {}
        }

        // An input that keeps no records needs no topic for them.
        if !item.has("topic") && self.decoding.as_ref().is_none_or(|own| own.keep != decoding::Keep::None) {
            item.key("topic").error("is missing; each input needs a topic for its events");
        }
        let parse = if decodes { TopicPattern::with_fields } else { TopicPattern::parse };
        self.topic = item.key("topic").accept(parse(self.topic.as_str())).unwrap_or_else(|| Self::initial().topic);
        key::check(self, item);
        ids::check_scope(self, item);
        multicast::check(self, item);
        copies::check_transport(self, item);
    }
}

impl super::Config {
    /// Describes `listen.udp_port` as an input, for its list of senders. They can publish to any topic.
    pub fn native_input(&self) -> Input {
        Input {
            name: "listen.udp_port".into(),
            udp_port: Some(self.listen.udp_port),
            topic: TopicPattern("#".into()),
            allow: self.native_senders(),
            report_silence: self.udp.report_silence,
            ..Input::initial()
        }
    }
}

/// A topic name that can contain the placeholders `{source}`, `{port}`, `{input}` and `{key}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct TopicPattern(Box<str>);

const SOURCE: &str = "{source}";

impl TopicPattern {
    /// Parses and validates a pattern. The error message is intended for the operator.
    pub fn parse(text: &str) -> Result<Self, String> {
        let shown = shown(text);
        let rest = [SOURCE, "{port}", "{input}", KEY_PLACEHOLDER]
            .iter()
            .fold(text.to_owned(), |rest, known| rest.replace(known, "0"));
        if rest.contains(['{', '}']) {
            return Err(format!(
                "topic `{shown}` has an unknown placeholder; use {{key}}, {{source}}, {{port}} or {{input}}"
            ));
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
}

/// Matches the topics that an input can produce.
#[derive(Clone, Debug)]
pub struct InputTopics(Vec<String>);

impl InputTopics {
    /// Returns whether the input could produce `topic`.
    ///
    /// If the pattern contains `{source}` or `{key}`, only its prefix and suffix are compared, so false positives are possible.
    pub fn may_have(&self, topic: &[u8]) -> bool {
        match &self.0[..] {
            [whole] => whole.as_bytes() == topic,
            [first, .., last] => topic.starts_with(first.as_bytes()) && topic.ends_with(last.as_bytes()),
            [] => false,
        }
    }

    /// Returns whether the input could produce a topic that matches `filter`. Only the text before the first
    /// placeholder is compared, so false positives are possible.
    pub fn may_match(&self, filter: &eventstream_protocol::TopicFilter) -> bool {
        let pattern = self.0.join(SOURCE);
        let Some((prefix, _)) = pattern.split_once('{') else { return filter.matches(pattern.as_bytes()) };
        let mut wanted = filter.as_str().split('/');
        let mut levels = prefix.split('/').peekable();
        while let Some(level) = levels.next() {
            match wanted.next() {
                Some("#") => break,
                Some("+") => {}
                Some(name) if name == level || levels.peek().is_none() && name.starts_with(level) => {}
                _ => return false,
            }
        }
        true
    }
}

/// Returns the kind of the `inputs` list.
pub(super) fn kind(topic_bytes: u16) -> impl Kind<Vec<Input>> {
    list(INPUTS_MAX, "inputs", section::<Input>()).each(move |input, item, earlier| {
        if input.name.is_empty() {
            input.name = multicast::default_name(input, earlier);
        }
        let longest = input.topic_bytes_max();
        let limit = INPUT_TOPIC_BYTES_MAX.min(topic_bytes.into());
        if let Some(decoding) = &input.decoding {
            decoding.check(input, item, topic_bytes);
        } else if longest > limit && !item.has("decode") {
            let source = "limits.topic_bytes, which can be at most 255";
            item.key("topic").error(format!("can expand to {longest} bytes, but the limit is {limit} ({source})"));
        }
        ids::check_shared_topic(input, item, earlier);
        let mut others = earlier.iter().filter(|other| other.port() != 0);
        if others.clone().any(|other| other.name == input.name) {
            item.error(format!("input {} is listed twice", input.name));
        } else if let Some(conflict) = others.find_map(|other| input.port_conflict(other)) {
            item.error(conflict);
        }
    })
}

pub fn check_name(name: &str) -> Result<Box<str>, String> {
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
