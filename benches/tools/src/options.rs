//! Command-line options of `blast` and their validation.

mod content;
mod turns;

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use clap::{Args, Parser, Subcommand};
use eventstream_steer::blast::{SHARE_ONE, TOPIC_PREFIX};

pub use self::content::{ContentArgs, DeviceArgs};
pub use self::turns::TurnsArgs;
use crate::guard;
use crate::mix::{Content, Layout, Mix};
use crate::pace::{RATE_MAX, Rate};

/// Maximum duration of a run, in seconds.
const SECONDS_MAX: f64 = 3_600.0;

/// Sends load to an EventStreamCore engine and reports exactly what was sent.
#[derive(Debug, Parser)]
#[command(name = "blast", version, after_help = AFTER_HELP)]
pub struct Cli {
    #[command(subcommand)]
    pub kind: Kind,
}

const AFTER_HELP: &str = "Exit status: 0 on success, 1 if the run stopped early because of an error (see the report), 2 if it could not \
 start. SIGINT and SIGTERM stop the run and still print the report.";

#[derive(Debug, Subcommand)]
pub enum Kind {
    /// Generate packets in the kernel with BPF_PROG_TEST_RUN live frames, on the sending side of a veth pair. Measures
    /// peak throughput; cannot be rate-limited.
    Testrun(TestrunArgs),
    /// Send through an AF_XDP socket, optionally at a fixed rate.
    Afxdp(AfxdpArgs),
    /// Deliver 64 copies of each packet over a veth pair as raw frames, like a NIC. Sends at idle priority, for one turn
    /// per line of standard input.
    Raw(TurnsArgs),
    /// Use the kernel's packet generator, or send the same packets through AF_XDP if it is unavailable.
    Pktgen(PktgenArgs),
    /// Send through a UDP socket with segmentation offload.
    Gso(UdpArgs),
    /// Send through an ordinary UDP socket with sendmmsg.
    Udp(UdpArgs),
    /// Send frames over TCP connections. Waits when the engine applies backpressure.
    Tcp(TcpArgs),
}

#[derive(Debug, Args)]
pub struct CommonArgs {
    /// Destination IP address.
    #[arg(long, value_name = "IP")]
    pub dst: IpAddr,
    /// Allow destinations outside loopback, 198.18.0.0/15 and fc00::/7.
    #[arg(long)]
    pub i_own_this_network: bool,
    /// Duration of the run, in seconds.
    #[arg(long, value_name = "S", default_value_t = 10.0, value_parser = parse_seconds)]
    pub seconds: f64,
    /// Send at most this many datagrams (for TCP, groups of frames). Use 0 to send nothing and check from the exit code
    /// whether the generator works on this machine.
    #[arg(long, value_name = "N")]
    pub count: Option<u64>,
    #[arg(long, value_name = "N", default_value_t = 23)]
    pub events_per_datagram: usize,
    /// Size of each frame on the wire, including its 4-byte length field.
    #[arg(long, value_name = "N", default_value_t = 64)]
    pub frame_bytes: usize,
    /// Number of topics. Each topic name is the prefix followed by six digits.
    #[arg(long, value_name = "N", default_value_t = 1_000)]
    pub topics: u32,
    #[arg(long, value_name = "TEXT", default_value = "load/")]
    pub topic_prefix: String,
    /// A single priority, or a range of uniformly distributed priorities.
    #[arg(long, value_name = "P|LOW-HIGH", default_value = "0-4", value_parser = parse_priorities)]
    pub priorities: (u8, u8),
    /// Add an id to each event: an 8-byte producer number and an 8-byte sequence number.
    #[arg(long)]
    pub ids: bool,
    /// Producer number of the first queue, connection or CPU. Each additional one uses the next number.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub producer: u64,
    /// Add the actual send time to each event. The events of a batch have the same time.
    #[arg(long)]
    pub timestamps: bool,
    /// Fraction of events that duplicate a recent event, from 0 to 1 [default: 0.01 with --ids, else 0].
    #[arg(long, value_name = "SHARE", value_parser = parse_share)]
    pub duplicates: Option<u32>,
    /// Run on this CPU only.
    #[arg(long, value_name = "N")]
    pub cpu: Option<usize>,
    /// Print the report as one JSON object.
    #[arg(long)]
    pub json: bool,
    /// Do not print progress to standard error.
    #[arg(long)]
    pub quiet: bool,
}

/// Options for generators that send datagrams.
#[derive(Clone, Copy, Debug, Args)]
pub struct MalformedArgs {
    /// Fraction of datagrams that are made malformed by setting a reserved flag in the last frame, from 0 to 1.
    #[arg(long, value_name = "SHARE", default_value = "0", value_parser = parse_share)]
    pub malformed: u32,
}

/// Options for generators that build raw Ethernet packets.
#[derive(Clone, Debug, Args)]
pub struct RawArgs {
    /// Interface on the sending side of the veth pair.
    #[arg(long, value_name = "IF")]
    pub iface: String,
    /// MAC address of the engine's interface.
    #[arg(long, value_name = "MAC", value_parser = parse_mac)]
    pub dst_mac: [u8; 6],
    /// Source MAC address [default: the address of --iface]
    #[arg(long, value_name = "MAC", value_parser = parse_mac)]
    pub src_mac: Option<[u8; 6]>,
    #[arg(long, value_name = "IP")]
    pub src: IpAddr,
    #[arg(long, value_name = "PORT", default_value_t = 40_000)]
    pub src_port: u16,
    #[arg(long, value_name = "PORT", default_value_t = 8082)]
    pub port: u16,
}

/// Options for generators that can send at a fixed rate.
#[derive(Clone, Copy, Debug, Args)]
pub struct RateArgs {
    /// Events per second, such as 500k or 2.5M, or max for no limit.
    #[arg(long, value_name = "EVENTS_PER_S|max", default_value = "max", value_parser = parse_rate)]
    pub rate: EventRate,
    /// Datagrams per second, as an alternative to --rate.
    #[arg(long, value_name = "DATAGRAMS_PER_S", conflicts_with = "rate", value_parser = parse_number)]
    pub datagram_rate: Option<f64>,
    /// Wake up at this interval, in milliseconds, and send all datagrams that are due, as a typical client would. By
    /// default, the sender spins until each datagram is due.
    #[arg(long, value_name = "MS", value_parser = clap::value_parser!(u64).range(1..=1_000))]
    pub tick: Option<u64>,
}

#[derive(Debug, Args)]
pub struct TestrunArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub raw: RawArgs,
    #[command(flatten)]
    pub malformed: MalformedArgs,
}

#[derive(Debug, Args)]
pub struct AfxdpArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub raw: RawArgs,
    #[command(flatten)]
    pub rate: RateArgs,
    #[command(flatten)]
    pub malformed: MalformedArgs,
    #[command(flatten)]
    pub content: ContentArgs,
    /// Transmit queues and their relative weights, such as 1 or 0:95,1:5.
    #[arg(long, visible_alias = "queue", value_name = "N[:SHARE],..", default_value = "0", value_parser = parse_queues)]
    pub queues: QueueShares,
    /// Maximum number of datagrams per kernel wakeup.
    #[arg(long, value_name = "N", default_value_t = 32, value_parser = clap::value_parser!(u16).range(1..=256))]
    pub batch: u16,
}

#[derive(Debug, Args)]
pub struct PktgenArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub raw: RawArgs,
    #[command(flatten)]
    pub rate: RateArgs,
}

#[derive(Debug, Args)]
pub struct SocketArgs {
    /// Interface whose drop counter is included in the report.
    #[arg(long, value_name = "IF")]
    pub iface: Option<String>,
    /// Source IP address.
    #[arg(long, value_name = "IP")]
    pub src: Option<IpAddr>,
}

#[derive(Debug, Args)]
pub struct UdpArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub socket: SocketArgs,
    #[command(flatten)]
    pub rate: RateArgs,
    #[command(flatten)]
    pub malformed: MalformedArgs,
    #[command(flatten)]
    pub content: ContentArgs,
    #[arg(long, value_name = "PORT", default_value_t = 8082)]
    pub port: u16,
    /// Source port [default: any]
    #[arg(long, value_name = "PORT", default_value_t = 0, hide_default_value = true)]
    pub src_port: u16,
    /// Maximum number of datagrams per system call.
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..=1024))]
    pub batch: u16,
}

#[derive(Debug, Args)]
pub struct TcpArgs {
    #[command(flatten)]
    pub common: CommonArgs,
    #[command(flatten)]
    pub socket: SocketArgs,
    #[command(flatten)]
    pub rate: RateArgs,
    #[command(flatten)]
    pub devices: DeviceArgs,
    #[arg(long, value_name = "PORT", default_value_t = 8081)]
    pub port: u16,
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub connections: u32,
}

/// A rate in events per second. `None` means unlimited.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EventRate(pub Option<f64>);

/// Transmit queue numbers, each with its relative weight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct QueueShares(pub Vec<(u32, u32)>);

impl CommonArgs {
    /// Returns the validated layout for framed events. An error names the invalid option.
    pub fn layout(&self, malformed: u32) -> Result<Layout, String> {
        self.layout_of(Content::Frames, malformed)
    }

    /// Returns the validated layout for the given payload format.
    pub fn layout_of(&self, content: Content, malformed: u32) -> Result<Layout, String> {
        if malformed > 0 && content != Content::Frames {
            return Err("--malformed: only frames can be malformed; remove --devices, --text or --pktgen".to_owned());
        }
        content::check(&content)?;
        let mix = Mix {
            content,
            events_per_datagram: self.events_per_datagram,
            frame_bytes: self.frame_bytes,
            topics: self.topics,
            topic_prefix: self.topic_prefix.clone(),
            priorities: self.priorities,
            ids: self.ids,
            timestamps: self.timestamps,
            duplicates: self.duplicates.unwrap_or(if self.ids { SHARE_ONE / 100 } else { 0 }),
            malformed,
            producer: self.producer,
        };
        mix.layout().map_err(|error| error.to_string())
    }

    /// Returns the destination address after checking that sending load to it is allowed.
    pub fn destination(&self, port: u16) -> Result<SocketAddr, String> {
        if !self.i_own_this_network {
            guard::check_destination(self.dst).map_err(|refused| refused.to_string())?;
        }
        if port == 0 {
            return Err("--port 0: must be 1 to 65535".to_owned());
        }
        Ok(SocketAddr::new(self.dst, port))
    }

    pub fn limit(&self) -> u64 {
        self.count.unwrap_or(u64::MAX)
    }
}

impl RateArgs {
    pub fn rate(&self, events_per_datagram: usize) -> Result<Rate, String> {
        let EventRate(events) = self.rate;
        let by_events = events.map(|rate| rate / events_per_datagram as f64);
        match (self.datagram_rate.or(by_events), self.tick) {
            (None, None) => Ok(Rate::Max),
            (None, Some(_)) => Err("--tick requires a fixed --rate".to_owned()),
            (Some(rate), None) if rate > 0.0 && rate <= RATE_MAX => Ok(Rate::DatagramsPerS(rate)),
            (Some(datagrams_per_s), Some(tick)) if datagrams_per_s > 0.0 && datagrams_per_s <= RATE_MAX => {
                Ok(Rate::InTicks { datagrams_per_s, tick: Duration::from_millis(tick) })
            }
            (Some(rate), _) => Err(format!(
                "--rate: {rate} datagrams per second is out of range; it must be above 0 and at most {RATE_MAX:e}"
            )),
        }
    }
}

impl TestrunArgs {
    /// Rejects options that the in-kernel generator does not support.
    pub fn check(&self) -> Result<(), String> {
        let common = &self.common;
        if common.topic_prefix.as_bytes() != TOPIC_PREFIX {
            return Err(format!(
                "--topic-prefix {}: the in-kernel generator only supports the prefix load/",
                common.topic_prefix
            ));
        }
        if common.timestamps {
            return Err("--timestamps: the in-kernel generator does not support timestamps".to_owned());
        }
        match common.priorities {
            (0, 4) => {}
            (low, high) if low == high => {}
            (low, high) => {
                return Err(format!(
                    "--priorities {low}-{high}: the in-kernel generator only supports 0-4 or a single priority"
                ));
            }
        }
        Ok(())
    }
}

pub(crate) fn parse_seconds(text: &str) -> Result<f64, String> {
    let seconds: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if seconds > 0.0 && seconds <= SECONDS_MAX {
        Ok(seconds)
    } else {
        Err(format!("must be above 0 and at most {SECONDS_MAX}"))
    }
}

fn parse_priorities(text: &str) -> Result<(u8, u8), String> {
    let (low, high) = text.split_once('-').unwrap_or((text, text));
    let parse = |text: &str| text.parse::<u8>().ok().filter(|priority| *priority <= 4);
    match (parse(low), parse(high)) {
        (Some(low), Some(high)) if low <= high => Ok((low, high)),
        _ => Err("must be a priority from 0 to 4, or a range such as 0-4".to_owned()),
    }
}

fn parse_share(text: &str) -> Result<u32, String> {
    let share: f64 = text.parse().map_err(|_| "not a number".to_owned())?;
    if !(0.0..=1.0).contains(&share) {
        return Err("must be 0 to 1".to_owned());
    }
    let ten_thousandths = (share * f64::from(SHARE_ONE)).round() as u32;
    if ten_thousandths == 0 && share > 0.0 {
        return Err("the smallest nonzero fraction is 0.0001".to_owned());
    }
    Ok(ten_thousandths)
}

pub(crate) fn parse_rate(text: &str) -> Result<EventRate, String> {
    if text == "max" { Ok(EventRate(None)) } else { parse_number(text).map(|rate| EventRate(Some(rate))) }
}

fn parse_number(text: &str) -> Result<f64, String> {
    let (digits, unit) = match text.strip_suffix(['k', 'M', 'G']) {
        Some(digits) if text.ends_with('k') => (digits, 1e3),
        Some(digits) if text.ends_with('M') => (digits, 1e6),
        Some(digits) => (digits, 1e9),
        None => (text, 1.0),
    };
    let number: f64 = digits.parse().map_err(|_| "must be a number, such as 20000, 500k or 2.5M".to_owned())?;
    if number > 0.0 && number.is_finite() { Ok(number * unit) } else { Err("must be above 0".to_owned()) }
}

fn parse_mac(text: &str) -> Result<[u8; 6], String> {
    let bytes: Option<Vec<u8>> =
        text.split(':').map(|byte| if byte.len() == 2 { u8::from_str_radix(byte, 16).ok() } else { None }).collect();
    bytes
        .and_then(|bytes| bytes.try_into().ok())
        .ok_or_else(|| "must be a MAC address such as 02:00:00:00:00:01".to_owned())
}

fn parse_queues(text: &str) -> Result<QueueShares, String> {
    let mut queues: Vec<(u32, u32)> = Vec::new();
    for part in text.split(',') {
        let (queue, share) = part.split_once(':').unwrap_or((part, "1"));
        let queue: u32 = queue.parse().map_err(|_| format!("{queue:?} is not a queue number"))?;
        let share: u32 = share.parse().map_err(|_| format!("{share:?} is not a whole number"))?;
        if share == 0 || share > 1_000_000 {
            return Err(format!("share {share} of queue {queue} must be 1 to 1000000"));
        }
        if queues.iter().any(|(earlier, _)| *earlier == queue) {
            return Err(format!("queue {queue} is listed twice"));
        }
        queues.push((queue, share));
    }
    Ok(QueueShares(queues))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(arguments: &str) -> Result<Cli, clap::Error> {
        Cli::try_parse_from(std::iter::once("blast").chain(arguments.split_ascii_whitespace()))
    }

    const RAW: &str = "--iface veth0 --dst 198.18.0.1 --src 198.18.0.2 --dst-mac 02:00:00:00:00:01";

    #[test]
    fn cli_definition_is_valid() {
        use clap::CommandFactory;
        Cli::command().debug_assert();
    }

    #[test]
    fn queues_rates_and_shares_are_understood() {
        let cli = parse(&format!("afxdp {RAW} --queues 0:95,1:5 --rate 2.5M --ids --malformed 0.001")).unwrap();
        let Kind::Afxdp(args) = cli.kind else { panic!("unexpected subcommand") };
        assert_eq!(args.queues, QueueShares(vec![(0, 95), (1, 5)]));
        assert_eq!(args.rate.rate(25).unwrap(), Rate::DatagramsPerS(100_000.0));
        assert_eq!(args.raw.dst_mac, [2, 0, 0, 0, 0, 1]);
        let layout = args.common.layout(args.malformed.malformed).unwrap();
        assert_eq!((layout.mix().duplicates, layout.mix().malformed), (100, 10), "1 % duplicates with ids");
        assert_eq!(layout.mix().priorities, (0, 4));
        let Kind::Udp(args) = parse("udp --dst 127.0.0.1 --datagram-rate 20k --priorities 3").unwrap().kind else {
            panic!("unexpected subcommand")
        };
        assert_eq!(args.rate.rate(23).unwrap(), Rate::DatagramsPerS(20_000.0));
        assert_eq!(args.common.priorities, (3, 3));
        assert_eq!(args.common.layout(0).unwrap().mix().duplicates, 0, "no duplicates without ids");
        let Kind::Tcp(args) = parse("tcp --dst ::1 --rate max").unwrap().kind else { panic!("unexpected subcommand") };
        assert_eq!(args.rate.rate(23).unwrap(), Rate::Max);
        let Kind::Tcp(args) = parse("tcp --dst ::1 --rate 46 --tick 5").unwrap().kind else {
            panic!("unexpected subcommand")
        };
        let rate = Rate::InTicks { datagrams_per_s: 2.0, tick: Duration::from_millis(5) };
        assert_eq!(args.rate.rate(23).unwrap(), rate);
        let Kind::Udp(args) = parse("udp --dst ::1 --tick 5").unwrap().kind else { panic!("unexpected subcommand") };
        assert!(args.rate.rate(23).unwrap_err().contains("--tick"));
    }

    #[test]
    fn errors_name_the_invalid_option() {
        let mistakes = [
            ("udp", "--dst"),
            ("udp --dst nowhere", "nowhere"),
            ("udp --dst 127.0.0.1 --rate 0", "--rate"),
            ("udp --dst 127.0.0.1 --rate 5x", "5x"),
            ("udp --dst 127.0.0.1 --rate 5 --datagram-rate 5", "--datagram-rate"),
            ("udp --dst 127.0.0.1 --seconds 0", "--seconds"),
            ("udp --dst 127.0.0.1 --seconds 1e9", "--seconds"),
            ("udp --dst 127.0.0.1 --priorities 4-2", "4-2"),
            ("udp --dst 127.0.0.1 --duplicates 1.5", "1.5"),
            ("udp --dst 127.0.0.1 --malformed 0.00001", "0.00001"),
            ("tcp --dst 127.0.0.1 --malformed 0.1", "--malformed"),
            ("tcp --dst 127.0.0.1 --connections 0", "--connections"),
            (&format!("afxdp {RAW} --queues 0,0"), "twice"),
            (&format!("afxdp {RAW} --queues 0:0"), "share 0"),
            (&format!("afxdp {RAW} --src-mac 2:0:0:0:0:1"), "--src-mac"),
            (&format!("testrun {RAW} --rate max"), "--rate"),
        ];
        for (arguments, named) in mistakes {
            let error = parse(arguments).expect_err(arguments);
            assert_eq!(error.exit_code(), 2);
            assert!(error.to_string().contains(named), "{arguments}: {error}");
        }
    }

    #[test]
    fn destination_is_checked_unless_overridden() {
        let destination = |arguments: &str| {
            let Kind::Udp(args) = parse(arguments).unwrap().kind else { panic!("unexpected subcommand") };
            args.common.destination(args.port)
        };
        assert!(destination("udp --dst 198.18.0.1").is_ok());
        assert!(destination("udp --dst 10.0.0.1").unwrap_err().contains("--i-own-this-network"));
        assert!(destination("udp --dst 10.0.0.1 --i-own-this-network").is_ok());
        assert!(destination("udp --dst 127.0.0.1 --port 0").unwrap_err().contains("--port"));
    }

    #[test]
    fn in_kernel_load_refuses_options_it_cannot_stamp() {
        for (option, named) in
            [("--timestamps", "--timestamps"), ("--priorities 1-3", "1-3"), ("--topic-prefix a/", "--topic-prefix")]
        {
            let Kind::Testrun(args) = parse(&format!("testrun {RAW} {option}")).unwrap().kind else {
                panic!("unexpected subcommand")
            };
            assert!(args.check().unwrap_err().contains(named));
        }
    }
}
