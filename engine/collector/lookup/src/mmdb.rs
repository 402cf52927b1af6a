//! Converts a MaxMind DB file to a table that has only the wanted values.
//!
//! Searching the file itself would take a cache miss for each bit of an address, and a walk through a whole record for
//! each field. Converting it also finds any corruption before the file is used.

use std::collections::hash_map::Entry;
use std::net::{IpAddr, Ipv6Addr};

use eventstream_decode::{ColumnType, TableBuilder, TableValue};
use foldhash::HashMap;
use maxminddb::{MaxMindDbError, PathElement, Reader, WithinOptions};
use serde::de::{self, Deserialize, Deserializer, Visitor};

use crate::spec::{Contents, FileSpec, shown};

pub(crate) const FILE_BYTES_MAX: u64 = 1 << 30;
/// It also bounds the walk through a corrupt tree.
const NETWORKS_MAX: usize = 64_000_000;
/// The networks of 6to4 and Teredo. MaxMind's files link them to the IPv4 tree, which the walk visits only once.
const ALIASES: [(u128, u32); 2] = [(0x2002 << 112, 16), (0x2001 << 112, 32)];

pub(crate) fn read(bytes: &[u8], spec: &FileSpec) -> Result<Contents, String> {
    let corrupt = |error: MaxMindDbError| format!("this is not a complete, unpacked MaxMind DB file: {error}");
    let reader = Reader::from_source(bytes).map_err(corrupt)?;
    let element = |name| str::parse(name).map_or(PathElement::Key(name), PathElement::Index);
    let paths: Vec<Vec<_>> = spec.columns.iter().map(|column| column.name.split('.').map(element).collect()).collect();
    let (mut table, mut rows) = (TableBuilder::new(Some(0)), HashMap::default());
    let mut is_found = vec![false; paths.len()];
    let mut v4_sample = None;
    let networks = reader.networks(WithinOptions::default().include_networks_without_data()).map_err(corrupt)?;
    for (index, record) in networks.enumerate() {
        if index == NETWORKS_MAX {
            return Err(format!("the file has more than {NETWORKS_MAX} networks"));
        }
        let record = record.map_err(corrupt)?;
        let (Some(offset), network) = (record.offset(), record.network().map_err(corrupt)?) else { continue };
        if let IpAddr::V4(address) = network.ip() {
            v4_sample = Some((u128::from(address.to_bits()), offset));
        }
        let row = match rows.entry(offset) {
            Entry::Occupied(known) => *known.get(),
            Entry::Vacant(new) => {
                let mut scalars = Vec::new();
                for ((path, column), is_found) in paths.iter().zip(&spec.columns).zip(&mut is_found) {
                    let scalar = record.decode_path::<Scalar>(path).map_err(|error| error.to_string());
                    *is_found |= matches!(scalar, Ok(Some(_)));
                    let scalar = scalar.and_then(|it| it.unwrap_or(Scalar::ABSENT).convert(column.column_type));
                    scalars.push(scalar.map_err(|error| format!("`{}` of {network}: {error}", shown(&column.name)))?);
                }
                let values: Vec<_> = scalars.iter().map(Scalar::value).collect();
                let has_values = values.iter().any(|value| *value != TableValue::Absent);
                *new.insert(has_values.then(|| table.row(&values)).transpose()?)
            }
        };
        // The IPv4-mapped networks repeat the IPv4 ones.
        if let Some(row) = row.filter(|_| network.ip() == network.ip().to_canonical()) {
            table.insert(&[], Some((network.ip(), network.prefix())), row, 0)?;
        }
    }
    let lacking = spec.columns.iter().zip(&is_found).filter(|(_, is_found)| !**is_found);
    let lacking: Vec<_> = lacking.map(|(column, _)| format!("`{}`", shown(&column.name))).collect();
    let kind = shown(&reader.metadata().database_type);
    let message = format!("no record of this {kind} database has {}; check `fields`", lacking.join(" or "));
    if lacking.len() == paths.len() {
        return Err(message);
    }
    let mut table = table.finish().map_err(|(_, message)| message)?;
    for (first, bits) in ALIASES {
        let offset_of =
            |v4: u128| reader.lookup(Ipv6Addr::from_bits(first | (v4 << (96 - bits))).into()).ok()?.offset();
        if v4_sample.is_some_and(|(v4, offset)| offset_of(v4) == Some(offset)) {
            table.add_alias(first.into(), bits);
        }
    }
    Ok(Contents {
        freshness: Default::default(),
        spec: spec.clone(),
        table,
        warning: (!lacking.is_empty()).then_some(message),
    })
}

enum Scalar {
    Text(String),
    Other(TableValue<'static>),
}

impl Scalar {
    const ABSENT: Self = Self::Other(TableValue::Absent);

    fn value(&self) -> TableValue<'_> {
        match self {
            Self::Text(text) if text.is_empty() => TableValue::Absent,
            Self::Text(text) => TableValue::Text(text),
            Self::Other(value) => *value,
        }
    }

    fn convert(self, wanted: ColumnType) -> Result<Self, String> {
        Ok(match (self, wanted) {
            (Self::Text(text), ColumnType::Number) => Self::Other(crate::csv::number(&text, ',')?),
            (Self::Other(TableValue::Bool(it)), ColumnType::Number) => Self::Other(TableValue::Unsigned(it.into())),
            (Self::Other(TableValue::Bool(it)), ColumnType::Text) => Self::Text(it.to_string()),
            (Self::Other(TableValue::Unsigned(it)), ColumnType::Text) => Self::Text(it.to_string()),
            (Self::Other(TableValue::Float(it)), ColumnType::Text) => Self::Text(it.to_string()),
            (scalar, _) => scalar,
        })
    }
}

impl<'de> Deserialize<'de> for Scalar {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ScalarVisitor)
    }
}

struct ScalarVisitor;

impl Visitor<'_> for ScalarVisitor {
    type Value = Scalar;

    fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("a single value, at a path such as country.iso_code or subdivisions.0.names.en")
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Scalar, E> {
        Ok(Scalar::Text(text.to_owned()))
    }

    fn visit_bool<E: de::Error>(self, is_true: bool) -> Result<Scalar, E> {
        Ok(Scalar::Other(TableValue::Bool(is_true)))
    }

    fn visit_u64<E: de::Error>(self, number: u64) -> Result<Scalar, E> {
        Ok(Scalar::Other(TableValue::Unsigned(number)))
    }

    fn visit_u128<E: de::Error>(self, number: u128) -> Result<Scalar, E> {
        Ok(Scalar::Text(number.to_string()))
    }

    fn visit_i64<E: de::Error>(self, number: i64) -> Result<Scalar, E> {
        self.visit_f64(number as f64)
    }

    /// Converts through text, because widening would add digits.
    fn visit_f32<E: de::Error>(self, number: f32) -> Result<Scalar, E> {
        self.visit_f64(number.to_string().parse().map_err(E::custom)?)
    }

    fn visit_f64<E: de::Error>(self, number: f64) -> Result<Scalar, E> {
        Ok(Scalar::Other(TableValue::Float(number)))
    }
}
