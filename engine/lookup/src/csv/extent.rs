//! Reads networks that a table gives in two columns: an address and a mask, or a first and a last address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use super::records::Record;
use super::{Sheet, cells};
use crate::spec::shown;

const MASKS: [&str; 8] = ["bits", "cidr", "len", "length", "prefix", "prefixlen", "prefixlength", "wildcard"];
/// The other words that the heading of a mask may have, unlike those in `cable_length` or `phone_prefix`.
const NETWORK_WORDS: [&str; 8] = ["addr", "address", "ip", "ipv4", "ipv6", "net", "network", "subnet"];
const STARTS: [&str; 5] = ["first", "start", "begin", "low", "min"];
const ENDS: [&str; 5] = ["last", "end", "stop", "high", "max"];

/// The column that turns the addresses of a key into networks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Extent {
    Mask(usize),
    Last(usize),
    /// The `to` of a `from`. It may be a translation, so it is only reported.
    Unclear(usize),
}

fn bits_of(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(v4) => (v4.to_bits().into(), 32),
        IpAddr::V6(v6) => (v6.to_bits(), 128),
    }
}

/// Reads `16`, `/16` or `255.255.0.0`.
fn prefix_length(cell: &str) -> Option<u32> {
    let Ok((mask, width)) = cell.parse().map(bits_of) else { return cell.trim_start_matches('/').parse().ok() };
    (mask.count_ones() + mask.trailing_zeros().min(width) == width).then_some(mask.count_ones())
}

/// Returns the fewest networks that cover a range.
fn range(first: IpAddr, last: IpAddr) -> Option<Vec<(IpAddr, u8)>> {
    let ((mut next, width), (end, end_width), mut networks) = (bits_of(first), bits_of(last), Vec::new());
    while width == end_width && next <= end {
        let host_bits = next.trailing_zeros().min((end - next).checked_add(1).map_or(128, u128::ilog2));
        let address: IpAddr =
            if width == 32 { Ipv4Addr::from_bits(next as u32).into() } else { Ipv6Addr::from_bits(next).into() };
        networks.push((address, (width - host_bits) as u8));
        let Some(after) = 1_u128.checked_shl(host_bits).and_then(|size| next.checked_add(size)) else { break };
        next = after;
    }
    (!networks.is_empty()).then_some(networks)
}

impl Extent {
    /// Returns the relation of the column `other` to the addresses in the column `key`.
    pub(super) fn of(sheet: &Sheet<'_>, sample: &[Record<'_>], key: usize, other: usize) -> Option<Self> {
        let (own, name) = (&sheet.names[key], &sheet.names[other]);
        let values = || sample.iter().map(|row| &*row.cells[other]).filter(|cell| !cell.is_empty());
        let is_pair = |start: &str, end: &str| own.contains(start) && own.replace(start, end) == *name;
        let mut words = name.split('_').filter(|word| !NETWORK_WORDS.contains(word)).peekable();
        let is_mask = name.contains("mask") || words.peek().is_some() && words.all(|word| MASKS.contains(&word));
        if values().next().is_some() && values().all(|cell| cell.starts_with("255."))
            || is_mask && values().any(|cell| prefix_length(cell).is_some() || cell.starts_with("0."))
        {
            Some(Self::Mask(other))
        } else if !values().any(cells::is_address) {
            None
        } else if STARTS.iter().any(|start| ENDS.iter().any(|end| is_pair(start, end))) {
            Some(Self::Last(other))
        } else {
            is_pair("from", "to").then_some(Self::Unclear(other))
        }
    }

    /// Returns the networks of a row whose key is one address. An error explains why it matches only that address.
    pub(super) fn networks(self, sheet: &Sheet<'_>, row: &Record<'_>, key: usize) -> Result<Vec<(IpAddr, u8)>, String> {
        let (Self::Mask(other) | Self::Last(other) | Self::Unclear(other)) = self;
        let (own, cell) = (cells::network(&row.cells[key])?, &*row.cells[other]);
        if cell.is_empty() || row.cells[key].contains('/') {
            return Ok(vec![own]);
        }
        match self {
            Self::Mask(_) => {
                let bits = prefix_length(cell).ok_or_else(|| format!("`{}` is not a network mask", shown(cell)))?;
                let network = cells::network(&format!("{}/{bits}", own.0));
                let has_networks = ["net", "prefix", "route_"].iter().any(|word| sheet.names[key].contains(word));
                // A list of hosts may state their masks too, and the first address of a /31 is a host.
                let is_host = !has_networks && (network.is_err() || bits + 1 == u32::from(own.1));
                Ok(vec![if is_host { own } else { network? }])
            }
            Self::Last(_) => (cell.parse().ok().and_then(|last| range(own.0, last)))
                .ok_or_else(|| format!("`{}` is not the last address of a range from {}", shown(cell), own.0)),
            Self::Unclear(_) => Err("if the columns are a range, name them `first` and `last`".to_owned()),
        }
    }
}
