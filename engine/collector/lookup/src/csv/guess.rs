//! Chooses the column of a key among several that have its type, if none has its name.

use super::records::Record;
use super::{Sheet, field_name};
use crate::spec::KeyColumn;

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

/// Returns one of the `candidates`. `is_whole` if the key has no other part.
pub(super) fn choose(
    (sheet, sample): (&Sheet<'_>, &[Record<'_>]),
    (key, is_whole): (&KeyColumn, bool),
    candidates: &[usize],
) -> Option<usize> {
    let is_unique = |column: &usize| {
        let mut seen = foldhash::HashSet::default();
        !is_whole || sample.iter().all(|row| seen.insert(&row.cells[*column]))
    };
    let (first, is_suited) = (*candidates.first()?, |column: &usize| suits(key, &sheet.names[*column]));
    let is_attribute = !is_suited(&first) && ATTRIBUTES.contains(&&*sheet.names[first]);
    let has_networks = sample.iter().any(|row| row.cells[first].contains('/'));
    let better =
        candidates.iter().copied().filter(|_| is_attribute && !has_networks).find(|it| is_suited(it) && is_unique(it));
    better.or(Some(first))
}
