//! Builds an order book from A/B MoldUDP64 feeds, and emits `SEQUENCE BID ASK` whenever the best prices change.
//!
//! ```sh
//! cargo run --release --example order_book -- run --config engine/examples/order_book.yaml
//! cargo run --release --example order_book -- tail book/best
//! cargo run --release --example order_book -- generate 30001 30002 30003 10000
//! ```
//!
//! The engine drops each packet's second copy. The handler restores the order, and requests what both feeds have lost
//! from `application.request_server`. After a restart, it requests the whole session, and emits its prices again.
//! On an idle feed, that starts only after `dedup.window_ms`, because repeated heartbeats are dropped as copies.
//! A message is the text `ORDER bid PRICE`, `ORDER ask PRICE` or `ORDER cancel`. Replace `apply` for your exchange.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::error::Error;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::net::UdpSocket;
use std::process::ExitCode;
use std::time::Duration;

use eventstream::worker::{Counter, EmitError, EventView, Gauge, Handler, HandlerContext, Outcome, WorkerSetup};

/// Keeps the prices that one call emits within its 64 KiB.
const MESSAGES_PER_CALL: usize = 1000;
const MESSAGES_PER_REQUEST: u64 = 60;
const END_OF_SESSION: u16 = u16::MAX;

type Session = [u8; 10];

#[derive(Default)]
struct Book {
    session: Session,
    /// The sequence numbers of the last message that was applied, and of the last that is known to exist.
    applied: u64,
    known: u64,
    waiting: BTreeMap<u64, String>,
    /// The side and price of each order.
    orders: HashMap<u64, (usize, u32)>,
    /// The bids and the asks, as pairs of price and order.
    sides: [BTreeSet<(u32, u64)>; 2],
}

impl Book {
    /// Queues a packet's new messages. Returns `None` if it is truncated.
    fn receive(&mut self, packet: &[u8]) -> Option<()> {
        let (session, first, count, mut rest) = parse_header(packet)?;
        // Sessions are named in ascending order, and one feed may still be in the previous one.
        if session < self.session {
            return Some(());
        } else if session > self.session {
            *self = Self { session, ..Self::default() };
        }
        let end = first.checked_add(if count == END_OF_SESSION { 0 } else { count.into() })?;
        for sequence in first..end {
            let (length, message);
            (length, rest) = rest.split_first_chunk()?;
            (message, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
            if sequence > self.applied {
                self.waiting.insert(sequence, String::from_utf8_lossy(message).into());
            }
        }
        self.known = self.known.max(end.saturating_sub(1));
        Some(())
    }

    /// Applies the waiting messages up to the first gap.
    fn advance(&mut self, context: &mut HandlerContext<'_>) -> Result<(), EmitError> {
        for _ in 0..MESSAGES_PER_CALL {
            let Some(message) = self.waiting.remove(&(self.applied + 1)) else { break };
            let before = self.best();
            self.applied += 1;
            self.apply(&message);
            let [bid, ask] = self.best();
            if [bid, ask] != before {
                context.emit("book/best", format!("{} {bid} {ask}", self.applied))?;
            }
        }
        Ok(())
    }

    fn apply(&mut self, message: &str) -> Option<()> {
        let mut words = message.split(' ');
        let (order, kind) = (words.next()?.parse().ok()?, words.next()?);
        if let Some((side, price)) = self.orders.remove(&order) {
            self.sides[side].remove(&(price, order));
        }
        let (side, price) = (["bid", "ask"].iter().position(|side| *side == kind)?, words.next()?.parse().ok()?);
        self.orders.insert(order, (side, price));
        self.sides[side].insert((price, order));
        Some(())
    }

    /// Returns the best bid and ask, with 0 for an empty side.
    fn best(&self) -> [u32; 2] {
        [self.sides[0].last(), self.sides[1].first()].map(|order| order.map_or(0, |(price, _)| *price))
    }
}

/// The section `application` of the configuration file.
#[derive(serde::Deserialize)]
struct Settings {
    request_server: String,
}

struct FeedHandler {
    book: Book,
    server: UdpSocket,
    requests: Counter,
    orders: Gauge,
}

impl FeedHandler {
    fn new(Settings { request_server }: &Settings, worker: &mut WorkerSetup) -> Result<Self, Box<dyn Error>> {
        let server = UdpSocket::bind("0.0.0.0:0")?;
        server.connect(request_server).map_err(|error| format!("cannot use application.request_server: {error}"))?;
        server.set_nonblocking(true)?;
        Ok(Self {
            book: Book::default(),
            server,
            requests: worker.counter("requests", "Requests for messages that both feeds have lost."),
            orders: worker.gauge("orders", "Orders in the book."),
        })
    }
}

impl Handler for FeedHandler {
    fn handle_with(&mut self, event: &EventView<'_>, context: &mut HandlerContext<'_>) -> Outcome {
        if event.topic() != "feed" || self.book.receive(event.payload()).is_none() {
            return Outcome::Reject("not a MoldUDP64 packet of the feed");
        }
        self.book.advance(context).into()
    }

    fn tick_interval(&self) -> Option<Duration> {
        Some(Duration::from_millis(10))
    }

    fn handle_tick(&mut self, context: &mut HandlerContext<'_>) {
        let (book, mut packet) = (&mut self.book, [0; 1500]);
        while let Ok(length) = self.server.recv(&mut packet) {
            book.receive(&packet[..length]);
        }
        book.advance(context).expect("the topic is valid, and a tick has space");
        self.orders.set(book.orders.len() as f64);
        if let missing @ 1.. = book.known.saturating_sub(book.applied).min(MESSAGES_PER_REQUEST) {
            // The next tick repeats a request that fails.
            let _ = self.server.send(&header(book.session, book.applied + 1, missing as u16));
            self.requests.add(1);
        }
    }
}

fn header(session: Session, sequence: u64, count: u16) -> Vec<u8> {
    [&session[..], &sequence.to_be_bytes(), &count.to_be_bytes()].concat()
}

fn parse_header(packet: &[u8]) -> Option<(Session, u64, u16, &[u8])> {
    let (session, rest) = packet.split_first_chunk()?;
    let (sequence, rest) = rest.split_first_chunk()?;
    let (count, rest) = rest.split_first_chunk()?;
    Some((*session, u64::from_be_bytes(*sequence), u16::from_be_bytes(*count), rest))
}

/// Prints random messages, and sends them on two local feeds that each lose 10 %. Serves requests until interrupted.
fn generate(server: u16, ports: [u16; 2], count: u64) -> Result<ExitCode, Box<dyn Error>> {
    let mut numbers = (0_u64..).map(|index| BuildHasherDefault::<DefaultHasher>::new().hash_one(index));
    let mut random = |bound| numbers.next().unwrap_or_default() % bound;
    let message = |_| match (random(20), random(3)) {
        (order, 0) => format!("{order} bid {}", 900 + random(100)),
        (order, 1) => format!("{order} ask {}", 1000 + random(100)),
        (order, _) => format!("{order} cancel"),
    };
    let messages: Vec<String> = (0..count).map(message).inspect(|message| println!("{message}")).collect();
    let packet = |first: u64, count: u64| {
        let part = messages.iter().skip(first.saturating_sub(1) as usize).take(count as usize);
        let mut packet = header(*b"SESSION001", first, part.len() as u16);
        part.for_each(|text| packet.extend((text.len() as u16).to_be_bytes().iter().chain(text.as_bytes())));
        packet
    };
    let (socket, mut request, mut next) = (UdpSocket::bind(("127.0.0.1", server))?, [0; 20], 1);
    socket.set_read_timeout(Some(Duration::from_millis(1)))?;
    loop {
        // A packet without messages is a heartbeat.
        let size = random(8).min(count + 1 - next);
        for port in ports.into_iter().filter(|_| random(10) > 0) {
            socket.send_to(&packet(next, size), ("127.0.0.1", port))?;
        }
        next += size;
        if let Ok((length, client)) = socket.recv_from(&mut request)
            && let Some((_, first, wanted, _)) = parse_header(&request[..length])
        {
            socket.send_to(&packet(first, MESSAGES_PER_REQUEST.min(wanted.into())), client)?;
        }
    }
}

fn main() -> Result<ExitCode, Box<dyn Error>> {
    if let [_, command, a, b, server, count] = &std::env::args().collect::<Vec<_>>()[..]
        && command == "generate"
    {
        return generate(server.parse()?, [a.parse()?, b.parse()?], count.parse()?);
    }
    Ok(eventstream::run_application(FeedHandler::new))
}
