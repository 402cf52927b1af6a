//! Reads networks that a table gives in two columns: an address and a mask, or a first and a last address.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use eventstream_text::network::Network;
use foldhash::{HashMap, HashSet};

use super::records::Record;
use super::{NETWORKS_MAX, SAMPLE_ROWS, Sheet, cells};
use crate::spec::{Error, Networks, shown};

/// The column that turns the addresses of a key into networks.
#[derive(Clone, Copy)]
pub(super) enum Extent {
    Last(usize),
    Mask(usize),
}

fn bits_of(address: IpAddr) -> (u128, u32) {
    match address {
        IpAddr::V4(v4) => (v4.to_bits().into(), 32),
        IpAddr::V6(v6) => (v6.to_bits(), 128),
    }
}

/// Returns whether an address ends with as many zeros as that of a network.
fn is_round(address: IpAddr) -> bool {
    let (bits, width) = bits_of(address);
    bits.trailing_zeros() >= width / 4
}

/// Reads `16`, `16.0`, `/16` or `255.255.0.0`.
fn prefix_length(cell: &str) -> Option<u32> {
    let Ok((mask, width)) = cell.parse().map(bits_of) else {
        return cell.trim_start_matches('/').trim_end_matches(".0").parse().ok();
    };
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

/// Returns the part of the key to which the column `other` belongs: the last one with addresses before it.
fn owner(sample: &[Record<'_>], keys: &[usize], other: usize) -> Option<usize> {
    let has_addresses = |key: usize| sample.iter().all(|row| cells::is_address(&row.cells[key]));
    let parts = (0..keys.len()).filter(|part| keys.len() == 1 || keys[*part] < other && has_addresses(keys[*part]));
    parts.max_by_key(|part| keys[*part])
}

/// Fails if another column fits most of the keys as their mask or the end of their range. Returns a warning about the
/// first key that is read as one address, but looks like a network.
pub(super) fn check_single_addresses(sheet: &Sheet<'_>, keys: &[usize]) -> Result<Option<String>, Error> {
    let sample = Vec::from_iter(sheet.rows().take(SAMPLE_ROWS).flatten());
    for (key, other) in keys.iter().flat_map(|key| sheet.others(keys).into_iter().map(|other| (*key, other))) {
        let rows =
            Vec::from_iter(sample.iter().filter(|row| !row.cells[key].contains('/') && !row.cells[other].is_empty()));
        for (extent, setting) in [(Extent::Mask(other), "mask_column"), (Extent::Last(other), "range_end_column")] {
            // A host's netmask is larger than its address, but ends no range.
            if matches!(extent, Extent::Last(_)) && rows.iter().all(|row| prefix_length(&row.cells[other]).is_some()) {
                continue;
            }
            let is_wildcard = |cell: &str| cell.starts_with("0.0.") && cell != "0.0.0.0" && cells::is_address(cell);
            let fitting = rows.iter().filter(|row| extent.networks(row, key).is_ok() || is_wildcard(&row.cells[other]));
            if 2 * fitting.count() > rows.len() {
                let (own, name) = (shown(&sheet.names[key]), shown(&sheet.names[other]));
                let fix =
                    format!("set `{setting}: {name}`, or `mask_column: none` if the table lists single addresses");
                return Err((
                    sheet.header.line,
                    format!("`{name}` could turn the addresses in `{own}` into networks; {fix}"),
                ));
            }
        }
    }
    let round = |row: Record<'_>| {
        keys.iter().find_map(|key| Some((row.line, row.cells[*key].parse().ok().filter(|it| is_round(*it))?)))
    };
    let fix = "set `mask_column` or `range_end_column`, or confirm with `mask_column: none`";
    let warning = |(line, address)| {
        format!("{address} on line {line} matches only one address, but it could be a network; {fix}")
    };
    Ok(sheet.rows().flatten().find_map(round).map(warning))
}

impl Extent {
    /// Returns the column of `networks`, and the part of the key that it extends.
    pub(super) fn find(sheet: &Sheet<'_>, keys: &[usize], networks: &Networks) -> Result<Option<(Self, usize)>, Error> {
        let Some(name) = networks.column() else { return Ok(None) };
        let (column, sample) = (sheet.require(name)?, Vec::from_iter(sheet.rows().take(SAMPLE_ROWS).flatten()));
        let part = owner(&sample, keys, column).or_else(|| owner(&sample, keys, usize::MAX));
        let part = part.filter(|_| !keys.contains(&column)).ok_or_else(|| {
            let rule = "needs another column with addresses as the key; name it in `key_columns`";
            (sheet.header.line, format!("`{}` {rule}", networks.setting()))
        })?;
        Ok(Some((if matches!(networks, Networks::Mask(_)) { Self::Mask(column) } else { Self::Last(column) }, part)))
    }

    /// Returns the networks that a range shares with a narrower one, each with the wider range's line. `keys` are the
    /// columns of all parts of the key.
    pub(super) fn shadowed(self, sheet: &Sheet<'_>, key: usize, keys: &[usize]) -> HashSet<(u32, (IpAddr, u8))> {
        let (mut groups, mut shadowed, mut network_count) = (HashMap::<_, Vec<_>>::default(), HashSet::default(), 0);
        let Self::Last(last) = self else { return shadowed };
        let bounds = |row: &Record<'_>| [key, last].map(|column| row.cells[column].parse::<IpAddr>().ok());
        // Large tables are sorted and have no overlaps, so they need no memory for this.
        if sheet.rows().flatten().map(|row| bounds(&row)).is_sorted_by(|a, b| a[1] < b[0]) {
            return shadowed;
        }
        for row in sheet.rows().flatten() {
            let [first, last] = bounds(&row).map(|address| address.map(|address| bits_of(address).0));
            let size = last.zip(first).map_or(0, |(last, first)| last.saturating_sub(first));
            let rest =
                Vec::from_iter(keys.iter().filter(|other| **other != key).map(|other| row.cells[*other].clone()));
            let networks = self.networks(&row, key).unwrap_or_default();
            network_count += networks.len();
            groups.entry(rest).or_default().extend(networks.into_iter().map(|network| (network, size, row.line)));
            if network_count > NETWORKS_MAX {
                break;
            }
        }
        for mut networks in groups.into_values() {
            networks.sort_unstable();
            let mut enclosing = Vec::new();
            for (network, size, line) in networks {
                let contains = |(first, bits)| Network::new(first, bits).is_ok_and(|outer| outer.contains(network.0));
                while enclosing.pop_if(|(outer, _)| !contains(*outer)).is_some() {}
                match enclosing.last() {
                    Some(&(_, outer_size)) if outer_size < size => _ = shadowed.insert((line, network)),
                    _ => enclosing.push((network, size)),
                }
            }
        }
        shadowed
    }

    /// Returns a warning about the first row with an empty cell in this column, whose key could be a network.
    pub(super) fn blank_row(self, sheet: &Sheet<'_>, key: usize) -> Option<String> {
        let (Self::Mask(other) | Self::Last(other)) = self;
        let is_blank = |row: &Record<'_>| row.cells[other].is_empty() && row.cells[key].parse().is_ok_and(is_round);
        let (line, name) = (sheet.rows().flatten().find(is_blank)?.line, shown(&sheet.names[other]));
        Some(format!("line {line} matches only one address, but it could be a network; fill in `{name}`"))
    }

    /// Returns the networks of a row whose key is one address. An error explains why the row does not fit.
    pub(super) fn networks(self, row: &Record<'_>, key: usize) -> Result<Vec<(IpAddr, u8)>, String> {
        let (Self::Mask(other) | Self::Last(other)) = self;
        let (own, cell) = (cells::network(&row.cells[key])?, &*row.cells[other]);
        if cell.is_empty() || row.cells[key].contains('/') {
            return Ok(vec![own]);
        }
        match self {
            Self::Mask(_) => {
                let bits = prefix_length(cell).ok_or_else(|| format!("`{}` is not a network mask", shown(cell)))?;
                Ok(vec![cells::network(&format!("{}/{bits}", own.0))?])
            }
            Self::Last(_) => (cell.parse().ok().and_then(|last| range(own.0, last)))
                .ok_or_else(|| format!("`{}` is not the last address of a range from {}", shown(cell), own.0)),
        }
    }
}
