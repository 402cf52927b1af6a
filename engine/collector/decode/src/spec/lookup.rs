//! The settings of a lookup, as the configuration gives them.

use std::sync::Arc;

use crate::table::SharedTable;

/// Maximum number of fields that one lookup adds.
pub const LOOKUP_FIELDS_MAX: usize = 32;

/// The settings of one lookup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupSpec {
    /// The fields whose values form the key.
    pub key: Vec<String>,
    /// The supplier of the values.
    pub source: LookupSource,
    /// The text before the name of each added field.
    pub prefix: String,
    /// One field for each column of the table, in order. `None` while the table has not been read: then any name with
    /// the prefix is accepted.
    pub fields: Option<Vec<LookupField>>,
    /// Whether a field that already exists is set where it is absent or 0.
    pub fills: bool,
    /// Whether it describes the whole internet, so that a result does not show that an address is the operator's.
    pub is_worldwide: bool,
}

/// The supplier of a lookup's values.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum LookupSource {
    /// A table that was read from a file.
    Table(Arc<SharedTable>),
    /// A table that is filled [on request](SharedTable::on_request), with the column `name`.
    Resolver(Arc<SharedTable>),
    /// The options records of a flow's exporter, with the columns `name` and `description`.
    Exporter,
}

/// A field that a lookup adds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LookupField {
    /// Its name, without the prefix.
    pub name: String,
    /// The column that supplies it.
    pub column: String,
    /// The type of the column's values.
    pub column_type: ColumnType,
    /// Its value if the lookup finds none.
    pub default: Option<String>,
}

/// The type of a table's values, or of a part of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ColumnType {
    /// The type is not known in advance.
    Any,
    /// Numbers.
    Number,
    /// Text.
    Text,
    /// Addresses or networks. Only a key has this type.
    Address,
}
