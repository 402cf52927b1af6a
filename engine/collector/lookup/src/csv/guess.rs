//! Chooses the column of a key among several that have its type, if none has its name.

use super::extent::Extent;
use super::records::Record;
use super::{Sheet, field_name};
use crate::spec::{KeyColumn, shown};

/// The headings of columns that usually describe a row, and are not searched.
const ATTRIBUTES: [&str; 12] =
    ["id", "no", "nr", "row", "gateway", "gw", "next_hop", "nexthop", "dns", "broadcast", "mask", "netmask"];

/// Returns whether a heading is a usual one for the field `key`.
fn suits(key: &KeyColumn, heading: &str) -> bool {
    let name = field_name(&key.name);
    let last = name.rsplit('_').next().unwrap_or_default();
    let usual: &[&str] = match last {
        "if" => &["ifindex", "index", "interface"],
        "as" => &["asn"],
        "hop" => &["gateway", "gw", "nexthop", "router"],
        "exporter" | "source" => &["router", "device", "gateway", "host", "ip", "address"],
        _ if key.key_type == super::ColumnType::Address => {
            &["network", "net", "subnet", "prefix", "cidr", "ip", "address"]
        }
        _ => &[],
    };
    heading.split('_').all(|word| word == last || usual.contains(&word))
}

/// Returns one of the `candidates`, with a warning if another could be meant. `is_whole` if the key has no other part.
pub(super) fn choose(
    (sheet, sample): (&Sheet<'_>, &[Record<'_>]),
    (key, is_whole): (&KeyColumn, bool),
    candidates: &[usize],
) -> Option<(usize, Option<String>)> {
    let is_unique = |column: &usize| {
        let mut seen = foldhash::HashSet::default();
        !is_whole || sample.iter().all(|row| seen.insert(&row.cells[*column]))
    };
    let (first, is_suited) = (*candidates.first()?, |column: &usize| suits(key, &sheet.names[*column]));
    let is_attribute = !is_suited(&first) && ATTRIBUTES.contains(&&*sheet.names[first]);
    let has_networks = sample.iter().any(|row| row.cells[first].contains('/'));
    let better =
        candidates.iter().copied().filter(|_| is_attribute && !has_networks).find(|it| is_suited(it) && is_unique(it));
    let chosen = better.unwrap_or(first);
    let is_rival = |other: &usize| {
        let is_plausible = (is_suited(other) || !is_suited(&chosen)) && is_unique(other);
        *other != chosen && is_plausible && Extent::of(sheet, sample, chosen, *other).is_none()
    };
    let warning = better.map(|_| first).or_else(|| candidates.iter().copied().find(is_rival)).map(|other| {
        let [key, chosen, other] = [&key.name, &sheet.names[chosen], &sheet.names[other]].map(|name| shown(name));
        format!("`{key}` is looked up in the column `{chosen}`, but could be in `{other}`; name it in `key_columns`")
    });
    Some((chosen, warning))
}
