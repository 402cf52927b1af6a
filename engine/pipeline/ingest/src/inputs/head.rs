//! Turns an input's payload into a frame by writing a frame header directly in front of it.

use std::hash::{BuildHasher as _, RandomState};
use std::io::Write;
use std::net::Ipv6Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use eventstream_config::{
    INPUT_TOPIC_BYTES_MAX, IdOptions, Input, InputId, InputKey, KEY_BYTES_MAX, KEY_PLACEHOLDER, SequenceFormat,
};
use eventstream_core::frame::{FLAG_ID, HEADER_BYTES, LENGTH_BYTES};
use eventstream_core::memory::Peer;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed, xxh3_128_with_seed};

use super::feed::{Feed, Message};

const ID_BYTES: usize = 16;
/// The count with which MoldUDP64 ends a session. Like a heartbeat, that packet has no messages.
const END_OF_SESSION: &[u8] = &[0xff; 2];
/// The key of the RTCP packets on an RTP input.
const RTCP_KEY: &[u8] = b"rtcp";

/// Maximum size of a frame header: the length, flags, topic length, id and topic.
pub const HEAD_BYTES_MAX: usize = LENGTH_BYTES + HEADER_BYTES + ID_BYTES + INPUT_TOPIC_BYTES_MAX;

/// A part of an input's topic.
#[derive(Debug)]
enum Part {
    Text(Box<[u8]>),
    Source,
    Key,
}

/// The frame header template of one input.
#[derive(Debug)]
pub(crate) struct Head {
    priority: u8,
    topic: Box<[Part]>,
    has_source: bool,
    key: Option<InputKey>,
    id: Option<InputId>,
    id_options: IdOptions,
    /// Whether the id and the key are the sequence number and the SSRC of an RTP header.
    is_rtp: bool,
    /// Hash seed for ids. It depends only on the topic, so that a feed received on two ports gets the same ids.
    seed: u64,
    /// Tracks the ids, if they are sequence numbers.
    pub feed: Option<Arc<Feed>>,
    /// Identifies the input within its feed. It is constant once agents use the input.
    pub input_key: AtomicU64,
}

fn has_rtp_fields(input: &Input) -> bool {
    let options = input.id_options;
    input.id == Some(InputId::Field { at: 2, bytes: 2 })
        && input.key.is_some_and(|key| (key.at, key.bytes) == (8, 4))
        && options.bits.is_none()
        && !matches!(options.sequence, SequenceFormat::LittleEndian | SequenceFormat::Decimal)
}

/// Returns whether a packet on an RTP port is RTCP (RFC 5761, section 4). It has its length where RTP has its number.
#[inline]
fn is_rtcp(payload: &[u8]) -> bool {
    let [0x80..=0xbf, 192..=223, high, low, ..] = *payload else { return false };
    4 * (usize::from(u16::from_be_bytes([high, low])) + 1) <= payload.len()
}

/// Returns a copy of a field of up to 8 bytes in which only the low `bits` are left.
#[inline]
fn low_bits<'b>(field: &[u8], bits: u8, format: SequenceFormat, buffer: &'b mut [u8; 8]) -> &'b [u8] {
    let mask = u64::MAX >> (64 - bits);
    *buffer = match format {
        SequenceFormat::LittleEndian => mask.to_le_bytes(),
        _ => (mask << (64 - 8 * field.len())).to_be_bytes(),
    };
    buffer.iter_mut().zip(field).for_each(|(mask, byte)| *mask &= byte);
    &buffer[..field.len()]
}

impl Head {
    pub fn new(input: &Input, feed: Option<Arc<Feed>>) -> Self {
        let around_source = input.topic.around_source(input.port(), &input.name);
        let mut topic = Vec::new();
        for (index, part) in around_source.iter().enumerate() {
            topic.extend((index > 0).then_some(Part::Source));
            for (index, text) in part.split(KEY_PLACEHOLDER).enumerate() {
                topic.extend((index > 0).then_some(Part::Key));
                topic.extend((!text.is_empty()).then(|| Part::Text(text.as_bytes().into())));
            }
        }
        Self {
            priority: input.priority as u8,
            topic: topic.into(),
            has_source: around_source.len() > 1,
            key: input.key,
            id: input.id,
            id_options: input.id_options,
            is_rtp: has_rtp_fields(input),
            seed: xxh3_64(input.topic.as_str().as_bytes()),
            feed,
            input_key: RandomState::new().hash_one(&input.name).into(),
        }
    }

    /// Returns whether the input's events have ids. Such events are deduplicated regardless of their topic's class.
    #[inline]
    pub fn has_ids(&self) -> bool {
        self.id.is_some()
    }

    /// Returns whether the topic contains the sender's address.
    #[inline]
    pub fn has_source(&self) -> bool {
        self.has_source
    }

    /// Returns whether the header depends on more of the payload than its length.
    pub fn reads_payload(&self) -> bool {
        self.has_ids() || self.key.is_some()
    }

    /// Returns a payload's id field and its count field, or `None` if the payload is too short to contain them.
    fn id_fields<'p>(&self, payload: &'p [u8]) -> Option<(&'p [u8], Option<&'p [u8]>)> {
        let field = |at: u16, bytes: u16| payload.get(usize::from(at)..)?.get(..usize::from(bytes));
        let id = match self.id? {
            InputId::Payload => payload,
            InputId::Field { at, bytes } => field(at, bytes)?,
        };
        match self.id_options.count {
            Some(count) => Some((id, Some(field(count.at, count.bytes)?))),
            None => Some((id, None)),
        }
    }

    /// Returns the id of a payload, and records its sequence number.
    fn id(&self, peer: &Peer, key: &[u8], (field, count): (&[u8], Option<&[u8]>), payload: &[u8]) -> [u8; ID_BYTES] {
        let IdOptions { bits, sequence, .. } = self.id_options;
        let mut buffer = [0; 8];
        let field = bits.map_or(field, |bits| low_bits(field, bits, sequence, &mut buffer));
        let sender = self.id_options.is_per_sender().then_some(&peer.address[..]);
        let key = self.id_options.is_per_key().then_some(key);
        // A heartbeat has the same number as the next packet, so the count is part of the id.
        let seed =
            [sender, key, count].into_iter().flatten().fold(self.seed, |seed, part| xxh3_64_with_seed(part, seed));
        let id_seed = self.feed.as_ref().and_then(|feed| {
            let count = match count {
                None => Some(1),
                Some(END_OF_SESSION) => Some(0),
                Some(count) => feed.parse(count),
            };
            let (input_key, subject) = (self.input_key.load(Ordering::Relaxed), key.unwrap_or_default());
            let is_text =
                bits.is_none() && field.len() > 1 && field.iter().all(|byte| byte.is_ascii_digit() || *byte == b' ');
            let message = |(number, count)| Message {
                input_key,
                address: &peer.address,
                subject,
                number,
                count,
                payload,
                is_text,
            };
            feed.observe(feed.parse(field).zip(count).map(message).as_ref())
        });
        xxh3_128_with_seed(field, seed ^ id_seed.unwrap_or(0)).to_be_bytes()
    }

    /// Returns the sender's address as text, or an empty slice if the topic does not include it.
    fn source<'s>(&self, sources: &'s mut Sources, peer: &Peer) -> &'s [u8] {
        if self.has_source() { sources.text(&peer.address) } else { &[] }
    }

    /// Returns the maximum header size for this sender. The header is shorter if the payload is too short to have an
    /// id, or has a shorter key.
    pub fn bytes_max(&self, sources: &mut Sources, peer: &Peer) -> usize {
        let source = self.source(sources, peer).len();
        let id = if self.id.is_some() { ID_BYTES } else { 0 };
        LENGTH_BYTES + HEADER_BYTES + id + self.topic_bytes(source, self.key.map_or(0, InputKey::text_bytes_max))
    }

    fn topic_bytes(&self, source_bytes: usize, key_bytes: usize) -> usize {
        let bytes = |part: &Part| match part {
            Part::Text(text) => text.len(),
            Part::Source => source_bytes,
            Part::Key => key_bytes,
        };
        self.topic.iter().map(bytes).sum()
    }

    /// Writes the header in front of the payload at `at..at + length` in `bytes`. Returns the header's position, or
    /// `None` if it does not fit.
    ///
    /// A successful call records the payload's sequence number, so call this only once per message.
    #[inline]
    pub fn write(
        &self,
        sources: &mut Sources,
        peer: &Peer,
        bytes: &mut [u8],
        at: usize,
        length: usize,
    ) -> Option<usize> {
        let source = self.source(sources, peer);
        let payload = bytes.get(at..at + length)?;
        let is_rtcp = self.is_rtp && is_rtcp(payload);
        let field = self.id_fields(payload).filter(|_| !is_rtcp);
        let mut key_buffer = None;
        let key = match self.key {
            None => &[][..],
            Some(_) if is_rtcp => RTCP_KEY,
            Some(key) => key.text(payload, key_buffer.insert([0; KEY_BYTES_MAX])),
        };
        let topic_bytes = self.topic_bytes(source.len(), key.len());
        let body_bytes = HEADER_BYTES + field.map_or(0, |_| ID_BYTES) + topic_bytes + length;
        let start = (at + length).checked_sub(LENGTH_BYTES + body_bytes)?;
        let id = field.map(|field| self.id(peer, key, field, payload));
        let flags = self.priority | if id.is_some() { FLAG_ID } else { 0 };
        let mut head = &mut bytes[start..at];
        let mut put = |part: &[u8]| {
            let (buffer, rest) = std::mem::take(&mut head).split_at_mut(part.len());
            buffer.copy_from_slice(part);
            head = rest;
        };
        put(&(body_bytes as u32).to_be_bytes());
        put(&[flags]);
        put(&(topic_bytes as u16).to_be_bytes());
        id.iter().for_each(|id| put(id));
        for part in &self.topic {
            put(match part {
                Part::Text(text) => text,
                Part::Source => source,
                Part::Key => key,
            });
        }
        Some(start)
    }
}

/// A cache of sender addresses formatted as text. Formatting takes longer than writing the rest of a header, and most
/// senders send repeatedly.
pub(crate) struct Sources(Box<[Source; Sources::COUNT]>);

#[derive(Clone, Copy)]
struct Source {
    address: [u8; 16],
    length: u8,
    text: [u8; 39],
}

impl Default for Sources {
    fn default() -> Self {
        Self(Box::new([Source { address: [0; 16], length: 0, text: [0; 39] }; Self::COUNT]))
    }
}

impl Sources {
    /// Number of cache entries (14 KiB). Senders that map to the same entry evict each other.
    const COUNT: usize = 256;

    /// Hashes an address, given as a little-endian integer. The last three bytes are mixed, because hosts on the same
    /// network usually differ in those bytes.
    #[inline]
    pub fn hash(address: u128) -> usize {
        let number = ((address >> 96) as u32).swap_bytes();
        usize::from((number ^ (number >> 8) ^ (number >> 16)) as u16)
    }

    fn text(&mut self, address: &[u8; 16]) -> &[u8] {
        let source = &mut self.0[Self::hash(u128::from_le_bytes(*address)) % Self::COUNT];
        if source.length == 0 || source.address != *address {
            source.remember(address);
        }
        &source.text[..usize::from(source.length)]
    }
}

impl Source {
    #[cold]
    fn remember(&mut self, address: &[u8; 16]) {
        let full = Ipv6Addr::from(*address);
        let mut buffer = &mut self.text[..];
        // The buffer fits the longest possible address.
        let written = match full.to_ipv4_mapped() {
            Some(v4) => write!(buffer, "{v4}"),
            None => write!(buffer, "{full}"),
        };
        let left = buffer.len();
        self.address = *address;
        self.length = if written.is_ok() { (self.text.len() - left) as u8 } else { 0 };
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;
    use eventstream_core::frame::{FrameView, Limits, Parser, Priority, Transport};

    use super::*;

    fn head(input: &str) -> Head {
        let config = Config::parse(&format!("inputs: [{{udp_port: 514, format: datagram, {input}}}]"), "test");
        let input = &config.unwrap_or_else(|errors| panic!("{errors}")).inputs[0];
        Head::new(input, Feed::new(input, false).map(Arc::new))
    }

    fn peer(address: &str) -> Peer {
        Peer::from(std::net::SocketAddr::new(address.parse().unwrap(), 4000))
    }

    /// Adds a header to `payload`, and returns the topic, id and priority of the resulting frame.
    fn frame(head: &Head, from: &str, payload: &[u8]) -> (String, Option<[u8; 16]>, Priority) {
        let at = HEAD_BYTES_MAX + 3;
        let mut bytes = [&vec![0xee; at][..], payload, b"next"].concat();
        let mut sources = Sources::default();
        let start = head.write(&mut sources, &peer(from), &mut bytes, at, payload.len()).unwrap();
        assert!(at - start <= head.bytes_max(&mut sources, &peer(from)));
        assert!(bytes[..start].iter().all(|byte| *byte == 0xee) && bytes.ends_with(b"next"));
        let limits = Limits { frame_bytes: 1 << 20, topic_bytes: 255 };
        let mut frames = Vec::new();
        let frame = &bytes[start..at + payload.len()];
        Parser::new(limits, Transport::Udp, Priority::Critical, 1).datagram(frame, &mut frames).unwrap();
        let view = FrameView::new(&frame[4..], frames[0].shape);
        assert_eq!((frames.len(), view.payload()), (1, payload));
        let topic = String::from_utf8(view.topic_bytes().to_vec()).unwrap();
        (topic, view.id(), frames[0].shape.priority())
    }

    #[test]
    fn topic_includes_sender_port_and_input() {
        let all = head("topic: 'a/{source}/{port}/{input}/{source}', priority: high");
        assert_eq!(
            frame(&all, "198.18.0.7", b"x"),
            ("a/198.18.0.7/514/udp-514/198.18.0.7".into(), None, Priority::High)
        );
        assert_eq!(frame(&all, "fd00::7", b"").0, "a/fd00::7/514/udp-514/fd00::7");
        let longest = "fd00:1111:2222:3333:4444:5555:6666:7777";
        assert_eq!(frame(&head("topic: '{source}'"), longest, b"x").0, longest);
    }

    #[test]
    fn a_key_changes_the_topic_and_not_the_id() {
        let keyed =
            head("topic: '{key}/{source}/{key}', key: {at: 1, bytes: 4}, id: {bytes: 1, scope: topic, reset: false}");
        let [(long, id, _), (short, same_id, _)] = [&b"1AAPL"[..], b"1F"].map(|payload| frame(&keyed, "::1", payload));
        assert_eq!((&*long, &*short, id), ("AAPL/::1/AAPL", "_/::1/_", same_id));
    }

    #[test]
    fn the_scope_decides_which_senders_and_keys_share_their_ids() {
        for (scope, id_count) in [("topic", 1), ("sender", 2), ("key", 3), ("sender_and_key", 6)] {
            let head = head(&format!(
                "topic: '{{key}}', key: {{at: 1, bytes: 1}}, id: {{bytes: 1, scope: {scope}, reset: false}}"
            ));
            let ids = ["::1", "::2"].map(|from| [b"1A", b"1B", b"1C"].map(|payload| frame(&head, from, payload).1));
            assert_eq!(std::collections::BTreeSet::from_iter(ids.as_flattened()).len(), id_count, "{scope}");
        }
    }

    #[test]
    fn a_heartbeat_is_no_copy_of_the_packet_that_it_announces() {
        let head = head("topic: feed, id: {bytes: 1, count: {at: 1, bytes: 2}}");
        let ids = [&[7, 0, 0][..], &[7, 0, 2], &[7, 0, 2], &[9, 255, 255], &[7]].map(|it| frame(&head, "::1", it).1);
        assert!(ids[0] != ids[1] && ids[1] == ids[2] && ids[4].is_none());
        frame(&head, "::1", &[10, 0, 1]);
        assert_eq!(head.feed.unwrap().review(0, crate::inputs::Stage::Ended).counts.missing, 1);
    }

    #[test]
    fn the_bits_outside_a_bit_field_change_neither_the_id_nor_the_number() {
        for format in ["auto", "little_endian", "off"] {
            let head = head(&format!("topic: ccsds, id: {{at: 2, bytes: 2, bits: 14, sequence: {format}}}"));
            let id = |from, field: u16| {
                let field = if format == "little_endian" { field.to_le_bytes() } else { field.to_be_bytes() };
                frame(&head, from, [[8, 1], field].as_flattened()).1
            };
            // The numbers wrap around, and 2 is lost. The lines have different flags.
            let numbers = [16_381, 16_382, 16_383, 0, 1, 3];
            let ids = numbers.map(|number| id("::1", number | number << 14));
            assert_eq!(ids, numbers.map(|number| id("::2", number | 0xc000)), "{format}");
            assert_eq!(std::collections::BTreeSet::from(ids).len(), numbers.len(), "{format}");
            if let Some(feed) = &head.feed {
                let review = feed.review(0, crate::inputs::Stage::Ended);
                assert_eq!((review.gaps[0].first, review.counts.missing, review.counts.resets), (2, 1, 0), "{format}");
            }
        }
    }

    #[test]
    fn rtcp_on_an_rtp_port_has_its_own_topic_and_no_id() {
        let head =
            head("topic: '{key}', key: {at: 8, bytes: 4, format: big_endian}, id: {at: 2, bytes: 2, scope: key}");
        // A receiver report has the SSRC that it describes where RTP has its own (RFC 3550, section 6.4.2).
        let report = [&[0x81, 201, 0, 7, 0, 0, 0, 9, 0, 0, 0, 5][..], &[0; 20]].concat();
        for number in 0..40 {
            // The marker bit and payload type 96 make 224, the first value above those of RTCP.
            let (topic, id, _) = frame(&head, "::1", &[0x80, 224, 0, number, 0, 0, 0, number, 0, 0, 0, 5]);
            assert_eq!((&*topic, id.is_some()), ("5", true));
            assert_eq!(frame(&head, "::1", &report), ("rtcp".into(), None, Priority::Medium));
        }
        let counts = head.feed.unwrap().review(0, crate::inputs::Stage::Ended).counts;
        assert_eq!(counts, eventstream_metrics::InputSequence::default());
    }

    #[test]
    fn the_longest_topic_fits_in_the_headroom() {
        let topic = "t".repeat(INPUT_TOPIC_BYTES_MAX);
        assert_eq!(frame(&head(&format!("topic: {topic}, id: payload")), "::1", b"x").0, topic);
        let head = head("topic: syslog");
        let mut bytes = [0; 64];
        assert_eq!(head.write(&mut Sources::default(), &Peer::NONE, &mut bytes, 12, 4), None);
        assert_eq!(head.write(&mut Sources::default(), &Peer::NONE, &mut bytes, 13, 4), Some(0));
    }

    #[test]
    fn copies_of_a_message_have_one_id() {
        let (field, all) = (head("topic: feed, id: {at: 2, bytes: 3}"), head("topic: feed, id: payload"));
        let id = |head, payload| frame(head, "198.18.0.7", payload).1;
        assert_eq!(id(&field, b"--123 a"), id(&field, b"++123 b"));
        assert_ne!(id(&field, b"--123"), id(&field, b"--124"));
        assert_eq!(id(&field, b"--12"), None, "too short for the field");
        assert_ne!(id(&all, b"--123 a"), id(&all, b"--123 b"));
        assert_ne!(
            id(&head("topic: other, id: payload"), b"--123"),
            id(&all, b"--123"),
            "ids must differ between topics"
        );
        assert_eq!(frame(&field, "198.18.0.7", b"--123").1, frame(&field, "198.18.0.8", b"--123").1);
    }

    #[test]
    fn address_cache_handles_collisions() {
        let mut sources = Sources::default();
        for round in 0..2 {
            for host in 0..2000_u32 {
                let address = std::net::Ipv4Addr::from(0x0a00_0000 + host * 3);
                let text = sources.text(&address.to_ipv6_mapped().octets());
                assert_eq!(text, address.to_string().as_bytes(), "round {round}");
            }
        }
    }
}
