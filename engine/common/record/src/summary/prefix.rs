//! Groups addresses by their network, for keys such as `src_addr/24`.

use crate::schema::{Kind, Schema, shown};
use crate::value::{Address, FieldId, Value};

/// The field with an address, and the prefix lengths of its network.
pub(super) type Network = (FieldId, Prefix);

/// The prefix lengths for both address families.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Prefix {
    v4_bits: u32,
    v6_bits: u32,
}

impl Prefix {
    /// Splits `FIELD/LENGTH` or `FIELD/V4_LENGTH/V6_LENGTH`. Returns `None` for any other name.
    pub(crate) fn split(name: &str) -> Option<(&str, Self)> {
        let (rest, v6_bits) = split_length(name, 128)?;
        let (field, v4_bits) = split_length(rest, 32).unwrap_or((rest, v6_bits.min(32)));
        Some((field, Self { v4_bits, v6_bits }))
    }

    /// Resolves an entry of `by`. A JSON payload may have a network as a field of its own, as the rows of a summary do.
    pub(super) fn resolve(name: &str, schema: &mut Schema) -> Result<((FieldId, Kind), Option<Network>), String> {
        let Some((address_name, prefix)) = Self::split(name) else { return Ok((schema.resolve(name)?, None)) };
        let own = schema.is_json().then(|| schema.resolve(name)).transpose()?;
        match schema.resolve(address_name)? {
            address @ (field, Kind::Address | Kind::Text | Kind::Any) => {
                Ok((own.unwrap_or(address), Some((field, prefix))))
            }
            _ => Err(format!("`{}` is not an address, so it has no prefix", shown(address_name))),
        }
    }

    /// Returns the first address of a value's network. A value that is not an address stays as it is.
    pub(crate) fn network(self, value: Value<'_>) -> Value<'_> {
        let address = match value {
            Value::Address(address) => Some(address),
            Value::Text(text) => Address::parse(text),
            _ => None,
        };
        address.map_or(value, |address| {
            let host_bits = if address.v4().is_some() { 32 - self.v4_bits } else { 128 - self.v6_bits };
            Value::Address(Address(address.0 & u128::MAX.unbounded_shl(host_bits)))
        })
    }

    /// Returns a [`network`](Self::network) in CIDR notation.
    pub(crate) fn show(self, value: Value<'_>) -> Option<String> {
        let Value::Address(address) = value else { return None };
        Some(format!("{}/{}", address.ip(), if address.v4().is_some() { self.v4_bits } else { self.v6_bits }))
    }
}

fn split_length(name: &str, max: u32) -> Option<(&str, u32)> {
    let (rest, digits) = name.rsplit_once('/').filter(|(rest, _)| !rest.is_empty())?;
    Some((rest, digits.parse().ok().filter(|bits| *bits <= max)?))
}
