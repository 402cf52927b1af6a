//! Options that replace frames with another payload.

use clap::{Args, ValueEnum, value_parser};

use crate::devices::{FlowFormat, Flows, Statsd, Syslog, Traffic};
use crate::mix::Content;

/// Options for generators that can send unframed datagrams.
#[derive(Clone, Debug, Args)]
pub struct ContentArgs {
    /// Send this text in each datagram instead of frames. Use it with an engine input port or a third-party receiver.
    #[arg(long, value_name = "TEXT", conflicts_with_all = ["pktgen", "devices"])]
    pub text: Option<String>,
    /// Send packets in the kernel's pktgen format instead of frames. --frame-bytes sets their size.
    #[arg(long, conflicts_with = "devices")]
    pub pktgen: bool,
    #[command(flatten)]
    pub devices: DeviceArgs,
}

impl ContentArgs {
    pub fn content(&self) -> Content {
        match &self.text {
            Some(text) => Content::Text(text.clone()),
            None if self.pktgen => Content::Pktgen,
            None => self.devices.content(),
        }
    }
}

#[derive(Clone, Copy, Debug, ValueEnum)]
enum Protocol {
    Syslog,
    Netflow5,
    Netflow9,
    Ipfix,
    Sflow,
    Statsd,
}

/// Options for the traffic of simulated devices.
#[derive(Clone, Debug, Args)]
pub struct DeviceArgs {
    /// Send the traffic of simulated devices instead of frames. --rate then counts messages, flows or values, and
    /// --producer is the random seed.
    #[arg(long, value_name = "PROTOCOL")]
    devices: Option<Protocol>,
    /// Syslog: number of host names.
    #[arg(long, value_name = "N", default_value_t = Syslog::default().hosts, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    hosts: u32,
    /// Syslog: share of messages with the severity debug.
    #[arg(long, value_name = "0-100", default_value_t = Syslog::default().debug_percent, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(..=100))]
    debug_percent: u32,
    /// Syslog: send only a firewall's traffic log, with 20 key=value pairs in each message.
    #[arg(long, requires = "devices")]
    firewall: bool,
    /// Flows: number of source addresses.
    #[arg(long, value_name = "N", default_value_t = Flows::default().sources, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    sources: u32,
    /// Flows: make them as varied as those of an Internet link, with many addresses, ports and AS numbers.
    #[arg(long, requires = "devices", conflicts_with = "sources")]
    varied: bool,
    /// NetFlow v9 and IPFIX: share of IPv6 flows. Unless it is 0, a datagram has 16 flows instead of 28.
    #[arg(long, value_name = "0-100", default_value_t = 0, requires = "devices", conflicts_with = "templates")]
    #[arg(value_parser = value_parser!(u32).range(..=100))]
    ipv6_percent: u32,
    /// Flows: number of exporters.
    #[arg(long, value_name = "N", default_value_t = Flows::default().exporters, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..=65_535))]
    exporters: u32,
    /// NetFlow v9 and IPFIX: number of templates per exporter.
    #[arg(long, value_name = "N", default_value_t = Flows::default().templates, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..=65_280))]
    templates: u32,
    /// statsd: number of series.
    #[arg(long, value_name = "N", default_value_t = Statsd::default().series, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    series: u32,
    /// statsd: number of values per datagram, as far as they fit.
    #[arg(long, value_name = "N", default_value_t = Statsd::default().lines, requires = "devices")]
    #[arg(value_parser = value_parser!(u32).range(1..))]
    lines: u32,
    /// statsd: add DogStatsD tags.
    #[arg(long, requires = "devices")]
    tags: bool,
}

impl DeviceArgs {
    pub fn content(&self) -> Content {
        let Self { hosts, debug_percent, sources, exporters, templates, series, lines, tags, .. } = *self;
        let flows = |format| {
            Traffic::Flows(Flows {
                format,
                sources,
                exporters,
                templates,
                is_varied: self.varied,
                ipv6_percent: self.ipv6_percent,
                ..Flows::default()
            })
        };
        let traffic = self.devices.map(|protocol| match protocol {
            Protocol::Syslog => Traffic::Syslog(Syslog { hosts, debug_percent, is_firewall: self.firewall }),
            Protocol::Netflow5 => flows(FlowFormat::Netflow5),
            Protocol::Netflow9 => flows(FlowFormat::Netflow9),
            Protocol::Ipfix => flows(FlowFormat::Ipfix),
            Protocol::Sflow => flows(FlowFormat::Sflow),
            Protocol::Statsd => Traffic::Statsd(Statsd { series, lines, has_tags: tags }),
        });
        traffic.map_or(Content::Frames, Content::Devices)
    }
}

/// Refuses settings that the protocol cannot follow.
pub(super) fn check(content: &Content) -> Result<(), String> {
    match content {
        Content::Devices(Traffic::Flows(Flows {
            format: FlowFormat::Netflow5 | FlowFormat::Sflow,
            ipv6_percent: 1..,
            ..
        })) => Err("--ipv6-percent: these devices send only IPv4 flows; use netflow9 or ipfix".to_owned()),
        _ => Ok(()),
    }
}
