use std::io::Write;
use std::os::unix::net::UnixStream;

use eventstream_config::{Config, Framing};
use eventstream_core::frame::{FrameView, Limits, Parser, Priority, Transport};
use eventstream_metrics::{InputFlow, InputStream};
use proptest::prelude::*;

use super::*;
use crate::inputs::InputCell;

/// Ways in which a connection can end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    Close,
    Reset,
    /// The engine stops reading because of a drain, an idle timeout or a reload.
    Stop,
    /// The engine closes the connection without reading the remaining data.
    Abandon,
}

const ENDINGS: [Ending; 4] = [Ending::Close, Ending::Reset, Ending::Stop, Ending::Abandon];

/// Reads a connection as the server does.
struct Reader {
    lines: Lines,
    socket: OwnedFd,
    buffer: Vec<u8>,
    /// Frame bytes that have not been parsed yet.
    unparsed: Vec<u8>,
    messages: Vec<Vec<u8>>,
}

impl Reader {
    /// Reads until the socket is empty. Returns whether the stream has ended.
    fn read(&mut self) -> bool {
        loop {
            let peeked = self.lines.receive(&mut Framer::default(), &self.socket, &mut self.buffer, RecvFlags::PEEK);
            let peeked = peeked.map(|count| self.buffer[..count].to_vec());
            match self.lines.receive(&mut Framer::default(), &self.socket, &mut self.buffer, RecvFlags::empty()) {
                Ok(0) => return true,
                Ok(count) => {
                    assert_eq!(peeked.unwrap(), self.buffer[..count]);
                    self.unparsed.extend_from_slice(&self.buffer[..count]);
                    self.publish();
                }
                Err(error) => {
                    assert_eq!((error, self.lines.has_more()), (Errno::AGAIN, false));
                    return false;
                }
            }
        }
    }

    fn publish(&mut self) {
        while let Some(length) = self.unparsed.first_chunk().map(|length| 4 + u32::from_be_bytes(*length) as usize)
            && length <= self.unparsed.len()
        {
            let (limits, mut frames) = (Limits { frame_bytes: 1 << 20, topic_bytes: 255 }, Vec::new());
            let parser = Parser::new(limits, Transport::Tcp, Priority::Critical, 1);
            parser.datagram(&self.unparsed[..length], &mut frames).unwrap();
            let view = FrameView::new(&self.unparsed[4..length], frames[0].shape);
            assert_eq!(view.topic_bytes(), b"t/198.18.0.7");
            self.messages.push(view.payload().to_vec());
            self.lines.note_events(&mut frames);
            self.unparsed.drain(..length);
        }
    }
}

fn assert_balanced(stream: InputStream) {
    assert_eq!(stream.received_bytes, stream.accounted_bytes(), "{stream:?}");
}

/// Sends `pieces` and ends the connection. Checks the byte counters, and returns the events' payloads and the input's totals.
fn transfer(framing: Framing, pieces: &[&[u8]], ending: Ending, read_bytes: usize) -> (Vec<Vec<u8>>, InputFlow) {
    let input = format!("inputs: [{{tcp_port: 601, format: lines, framing: {framing}, topic: 't/{{source}}'}}]");
    let entry = InputCell::new(&Config::parse(&input, "test").unwrap().inputs).load().configured()[0].clone();
    let peer = Peer::from("198.18.0.7:4000".parse::<std::net::SocketAddr>().unwrap());
    let (mut client, mut server) = UnixStream::pair().unwrap();
    if ending == Ending::Reset {
        // Closing a socket that has unread bytes resets the connection.
        server.write_all(b"unread").unwrap();
    }
    let (lines, buffer) = (Lines::new(entry.clone(), peer, None, None), vec![0; read_bytes]);
    let mut reader = Reader { lines, socket: server.into(), buffer, unparsed: Vec::new(), messages: Vec::new() };
    let (mut sent, mut is_refused) = (0, false);
    for (index, piece) in pieces.iter().enumerate() {
        client.write_all(piece).unwrap();
        sent += piece.len() as u64;
        if ending == Ending::Abandon && index == pieces.len() - 1 {
            let _ = reader.lines.receive(&mut Framer::default(), &reader.socket, &mut [0], RecvFlags::empty());
            sent -= rustix::io::ioctl_fionread(&reader.socket).unwrap();
        } else if reader.read() {
            is_refused = true;
            break;
        }
        assert_balanced(entry.flow().stream.unwrap());
    }
    match ending {
        Ending::Close | Ending::Reset => drop(client),
        Ending::Stop => {
            reader.lines.stop(&reader.socket);
            client.write_all(b"too late\n").unwrap();
        }
        Ending::Abandon => {}
    }
    if ending != Ending::Abandon {
        assert!(reader.read() && !reader.lines.read.holds_memory() && !reader.lines.frames.holds_memory());
    }
    let Reader { lines, messages, .. } = reader;
    drop(lines);
    let flow = entry.flow();
    let stream = flow.stream.unwrap();
    assert_balanced(stream);
    assert!(stream.received_bytes == sent || (is_refused && stream.received_bytes < sent), "{sent}: {stream:?}");
    assert_eq!(stream.event_bytes, messages.iter().map(|message| message.len() as u64).sum::<u64>());
    assert_eq!((flow.events, stream.buffered_bytes), (messages.len() as u64, 0));
    assert!(
        stream.refused_bytes == 0 || flow.lines_refused + stream.connections_refused > 0 || ending == Ending::Abandon
    );
    (messages, flow)
}

fn texts(messages: &[Vec<u8>]) -> Vec<&str> {
    messages.iter().map(|message| std::str::from_utf8(message).unwrap()).collect()
}

/// Checks a stream in pieces of every size.
#[track_caller]
fn assert_split(framing: Framing, stream: &str, expected: &[&str], refused: u64) {
    for size in 1..=stream.len() {
        let pieces: Vec<&[u8]> = stream.as_bytes().chunks(size).collect();
        let (messages, flow) = transfer(framing, &pieces, Ending::Close, [1, 7, 1_000][size % 3]);
        assert_eq!((&texts(&messages)[..], flow.lines_refused), (expected, refused), "{stream:?} in pieces of {size}");
    }
}

#[test]
fn lines_and_counted_messages_can_alternate() {
    let stream = "one\r\n\n52\n12 <34>two\nmore<5>three\n52 four\n0 <five\n5 <6>six7 <7>last";
    let expected = ["one", "52", "<34>two\nmore", "<5>three", "52 four", "0 <five", "<6>si", "x7 <7>last"];
    assert_split(Framing::Auto, stream, &expected, 0);
    assert_split(Framing::Auto, "6 <1>a\nb\n4 <1>c\x004 <1>d", &["<1>a\nb", "<1>c", "<1>d"], 0);
}

#[test]
fn a_line_that_starts_with_a_number_is_not_an_octet_count() {
    for odd in ["502 <html><body>", "104729 <anna@example.org>", "30 <200> ok", "404 <13> x", "999999999 <13> x"] {
        assert_split(Framing::Auto, &format!("<13>a\n{odd}\n<13>b\n<13>c\n"), &["<13>a", odd, "<13>b", "<13>c"], 0);
        assert_split(Framing::Auto, &format!("a\n{odd}\n"), &["a", odd], 0);
    }
    assert_split(Framing::Auto, "502 <html>\nnext\n", &["502 <html>", "next"], 0);
    assert_split(Framing::Newline, "4 <1>abc\0\nnext", &["4 <1>abc\0", "next"], 0);
}

#[test]
fn nul_delimiters_are_detected() {
    assert_split(Framing::Auto, "<11>a\0<11>b\nline\n<1>c\0<11>d\n\0", &["<11>a", "<11>b\nline\n<1>c", "<11>d"], 0);
    assert_split(Framing::Auto, "<11>a\n\0<11>b\n\0", &["<11>a", "<11>b"], 0);
    assert_split(Framing::Auto, "{\"a\":1}\0{\"b\":2}\0", &["{\"a\":1}", "{\"b\":2}"], 0);
    assert_split(Framing::Nul, "a\nb\n\0\0c\0", &["a\nb\n", "c"], 0);
    let split = |pieces: &[&[u8]]| transfer(Framing::Auto, pieces, Ending::Close, 1_000).0;
    assert_eq!(texts(&split(&[b"<11>Traceback\n  x\0", b"<11>b\nc\0"])), ["<11>Traceback\n  x", "<11>b\nc"]);
    assert_split(Framing::Auto, "<11>a\nb\nc\0<11>d\ne\0", &["<11>a\nb\nc", "<11>d\ne"], 0);
}

#[test]
fn a_first_line_is_held_until_the_next_message_or_the_deadline() {
    for (sent_later, is_expired, expected) in [
        ("", false, &[][..]),
        ("<11>c", false, &["<11>a", "b"]),
        ("", true, &["<11>a", "b"]),
        // The bytes that have arrived by the deadline still count.
        ("c\0", true, &["<11>a\nb\nc"]),
    ] {
        let config = Config::parse("inputs: [{tcp_port: 601, format: lines, topic: t/198.18.0.7}]", "test").unwrap();
        let lines = Lines::new(InputEntry::unpublished(&config.inputs[0]), Peer::NONE, None, None);
        let (mut client, server) = UnixStream::pair().unwrap();
        let mut reader =
            Reader { lines, socket: server.into(), buffer: vec![0; 100], unparsed: Vec::new(), messages: Vec::new() };
        client.write_all(b"<11>a\nb\n").unwrap();
        reader.read();
        assert!(reader.lines.start_hold(7) && !reader.lines.start_hold(8));
        assert_eq!(reader.lines.hold_deadline(), Some(7 + HOLD_NS));
        client.write_all(sent_later.as_bytes()).unwrap();
        if is_expired {
            reader.lines.expire_hold();
        }
        reader.read();
        assert_eq!(texts(&reader.messages), expected, "{sent_later:?}");
    }
    for ending in [Ending::Close, Ending::Reset, Ending::Stop] {
        assert_eq!(texts(&transfer(Framing::Auto, &[b"<11>a\nb\n"], ending, 1_000).0), ["<11>a", "b"], "{ending:?}");
    }
}

#[test]
fn a_nul_within_a_line_is_not_a_delimiter() {
    assert_split(Framing::Auto, "<1>a\n<1>b\n<1>c\0<2>d\0\n", &["<1>a", "<1>b", "<1>c\0<2>d\0"], 0);
    assert_split(Framing::Auto, "a\nb\0\nc\n", &["a", "b\0", "c"], 0);
    let (messages, _) = transfer(Framing::Auto, &[b"<1>a\0b\n<1>c\0\n"], Ending::Close, 1_000);
    assert_eq!(texts(&messages), ["<1>a\0b", "<1>c\0"]);
}

#[test]
fn a_truncated_message_is_refused() {
    for tail in ["9", "9 ", "9 <", "9 <13", "9 <13>", "9 <13>abcd"] {
        assert_split(Framing::Auto, &format!("4 <1>a{tail}"), &["<1>a"], 1);
        assert_split(Framing::OctetCount, &format!("1 a\r\n{tail}"), &["a"], 1);
    }
    for tail in ["<", "<1", "<1>b"] {
        assert_split(Framing::Auto, &format!("<1>a\0{tail}"), &["<1>a"], 1);
    }
    assert_split(Framing::Auto, "{}\0{\"a", &["{}"], 1);
    for ending in [Ending::Reset, Ending::Stop] {
        let (messages, flow) = transfer(Framing::Auto, &[b"one\ntwo"], ending, 1_000);
        assert_eq!((texts(&messages), flow.lines_refused), (vec!["one"], 1));
        assert_eq!(flow.stream.unwrap().connections_interrupted, 1);
    }
}

#[test]
fn bytes_that_arrive_while_frames_are_buffered_are_read() {
    let config = Config::parse("inputs: [{tcp_port: 601, format: lines, topic: t}]", "test").unwrap();
    let mut lines = Lines::new(InputEntry::unpublished(&config.inputs[0]), Peer::NONE, None, None);
    let (mut client, server) = UnixStream::pair().unwrap();
    let server = OwnedFd::from(server);
    client.write_all(b"first\n").unwrap();
    lines.receive(&mut Framer::default(), &server, &mut [0], RecvFlags::empty()).unwrap();
    client.write_all(b"second\n").unwrap();
    lines.receive(&mut Framer::default(), &server, &mut [0; 100], RecvFlags::empty()).unwrap();
    assert!(lines.has_more());
}

#[test]
fn a_connection_in_another_protocol_is_refused() {
    for (framing, stream) in [
        (Framing::Auto, &b"\x16\x03\x01\x02\x00\x01\nabc\n"[..]),
        (Framing::Newline, b"PROXY TCP4 198.18.0.1 198.18.0.2 1 2\r\n<1>a\n"),
        (Framing::Nul, b"\r\n\r\n\0\r\nQUIT\n\x20\0\0\0"),
        (Framing::OctetCount, b"<13>a line\n"),
    ] {
        for size in 1..=stream.len() {
            let (messages, flow) = transfer(framing, &stream.chunks(size).collect::<Vec<_>>(), Ending::Close, 1_000);
            assert_eq!((messages.len(), flow.stream.unwrap().connections_refused), (0, 1));
        }
    }
    assert_split(Framing::Auto, "PROXY is down\nPROXY TCP4 x\n", &["PROXY is down", "PROXY TCP4 x"], 0);
}

#[test]
fn an_oversized_message_is_refused_and_the_next_is_accepted() {
    let message = |length: usize| format!("<1>{}", "x".repeat(length - 3));
    let messages = [70_000, 4, LINE_BYTES_MAX + 1, 5, LINE_BYTES_MAX, 900_000, 6].map(message);
    for style in STYLES {
        let stream: Vec<u8> = messages.iter().flat_map(|message| style.frame(message.as_bytes())).collect();
        for (size, framing) in [(5_000, Framing::Auto), (65_001, style.framing()), (100_000, Framing::Auto)] {
            let (found, flow) = transfer(framing, &stream.chunks(size).collect::<Vec<_>>(), Ending::Close, 70_000);
            let lengths: Vec<usize> = found.iter().map(Vec::len).collect();
            assert_eq!((lengths, flow.lines_refused), (vec![4, 5, LINE_BYTES_MAX, 6], 3), "{style:?}, {size}");
        }
    }
}

/// How a sender frames its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Style {
    Lf,
    CrLf,
    Nul,
    Counted,
}

const STYLES: [Style; 4] = [Style::Lf, Style::CrLf, Style::Nul, Style::Counted];

impl Style {
    fn frame(self, message: &[u8]) -> Vec<u8> {
        match self {
            Self::Lf => [message, b"\n"].concat(),
            Self::CrLf => [message, b"\r\n"].concat(),
            Self::Nul => [message, b"\0"].concat(),
            Self::Counted => [format!("{} ", message.len()).as_bytes(), message].concat(),
        }
    }

    fn framing(self) -> Framing {
        match self {
            Self::Lf | Self::CrLf => Framing::Newline,
            Self::Nul => Framing::Nul,
            Self::Counted => Framing::OctetCount,
        }
    }
}

/// Cuts `stream` at the given points.
fn cut<'s>(stream: &'s [u8], points: &[prop::sample::Index]) -> Vec<&'s [u8]> {
    let mut points: Vec<usize> = points.iter().map(|point| point.index(stream.len() + 1)).collect();
    points.extend([0, stream.len()]);
    points.sort_unstable();
    points.dedup();
    points.windows(2).map(|pair| &stream[pair[0]..pair[1]]).collect()
}

proptest! {
    /// Relies on `transfer` to check the counters against the bytes sent.
    #[test]
    fn every_byte_of_any_stream_is_counted(
        words in prop::collection::vec(
            prop::sample::select(vec!["\n", "\r", "\0", " ", "<13>", "<", "7", "12 ", "70000 ", "x", "PROXY TCP4 ", "\x16\x03"]),
            0..60,
        ),
        points in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
        framing in prop::sample::select(vec![Framing::Auto, Framing::Newline, Framing::Nul, Framing::OctetCount]),
        ending in prop::sample::select(ENDINGS.to_vec()),
        read_bytes in 1..200_usize,
    ) {
        transfer(framing, &cut(words.concat().as_bytes(), &points), ending, read_bytes);
    }

    #[test]
    fn a_stream_that_ends_anywhere_yields_exactly_its_complete_messages(
        bodies in prop::collection::vec("[a-z0-9 <>]{1,30}", 1..12),
        style in prop::sample::select(STYLES.to_vec()),
        is_auto in any::<bool>(),
        length in any::<prop::sample::Index>(),
        points in prop::collection::vec(any::<prop::sample::Index>(), 0..12),
        ending in prop::sample::select(ENDINGS[..3].to_vec()),
    ) {
        let messages: Vec<Vec<u8>> = bodies.iter().map(|body| format!("<13>{body}").into_bytes()).collect();
        let frames: Vec<Vec<u8>> = messages.iter().map(|message| style.frame(message)).collect();
        let stream = frames.concat();
        let stream = &stream[..length.index(stream.len() + 1)];
        let complete = (0..=frames.len()).rfind(|count| frames[..*count].concat().len() <= stream.len()).unwrap();
        let tail = &stream[frames[..complete].concat().len()..];
        // After a normal close, the last line needs no newline. `auto` assumes lines until it detects another framing.
        let is_lines = matches!(style, Style::Lf | Style::CrLf)
            || (is_auto && complete == 0 && (style == Style::Nul || !tail.contains(&b'<')));
        let mut expected = messages[..complete].to_vec();
        let is_tail_accepted = !tail.is_empty() && is_lines && ending == Ending::Close;
        expected.extend(is_tail_accepted.then(|| tail.strip_suffix(b"\r").unwrap_or(tail).to_vec()));

        let framing = if is_auto { Framing::Auto } else { style.framing() };
        let (found, flow) = transfer(framing, &cut(stream, &points), ending, 1_000);
        prop_assert_eq!(texts(&found), texts(&expected));
        prop_assert_eq!(flow.lines_refused, u64::from(!tail.is_empty() && !is_tail_accepted));
    }
}

#[test]
fn fuzzed_streams_are_counted() {
    let samples = [
        b"one\r\n\n52\n12 <34>two\nmore<5>three\n52 four\n0 <five\n5 <6>six7 <7>last".to_vec(),
        b"<34>1 2026-01-01T00:00:00Z host app - - - text\0".repeat(9),
        b"65001 <9>long\n999999999 <1>x\n1000000000 <1>x\n".to_vec(),
        [&[b'x'; LINE_BYTES_MAX][..], b"\nshort\n"].concat(),
    ];
    eventstream_support::fuzz::inputs(300, &samples, |bytes, random| {
        let size = 1 + bytes.len() / 20 + random.usize(..90);
        let ending = ENDINGS[random.usize(..ENDINGS.len())];
        let (messages, _) = transfer(Framing::Auto, &bytes.chunks(size).collect::<Vec<_>>(), ending, size);
        assert!(messages.iter().all(|message| (1..=LINE_BYTES_MAX).contains(&message.len())));
    });
}
