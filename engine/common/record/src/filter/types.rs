//! Finds conditions that do not fit their field's type, before any record arrives. They cause warnings, not errors,
//! because the parser accepts any value for an untyped field.

use super::{Filter, Literal, PayloadFilter, Test};
use crate::schema::{Kind, Schema};
use crate::value::{Address, FieldId, Flag, SOURCE, Value};

impl Filter {
    /// Flags the conditions that do not fit the sender, a flow's boolean, or extracted text.
    pub fn check_types(&self, has_flows: bool, schema: &Schema) {
        self.for_each_test(&|field, test| {
            let value = match (field, schema.fields[field].1) {
                (SOURCE, _) => Value::Address(Address::default()),
                (_, Kind::Any) if has_flows && !schema.is_added(field) => Value::Bool(true),
                _ => return,
            };
            test.holds(value, |flag| schema.warnings.set(field, flag));
        });
        for field in self.numeric_fields(schema) {
            schema.flag_text(&schema.fields[field].0, Flag::ComparedText);
        }
    }

    /// Returns the fields that a condition compares only with numbers or booleans, to which no text converts.
    pub(crate) fn numeric_fields(&self, schema: &Schema) -> Vec<FieldId> {
        match self {
            Self::All(filters) | Self::Any(filters) => {
                filters.iter().flat_map(|it| it.numeric_fields(schema)).collect()
            }
            Self::Not(filter) => filter.numeric_fields(schema),
            Self::Test(field, test) if test.is_numeric() => vec![*field],
            Self::Fields(pair) if pair.fields.iter().any(|it| schema.fields[*it].1 == Kind::Number) => {
                pair.fields.into()
            }
            _ => Vec::new(),
        }
    }
}

impl PayloadFilter {
    /// Returns the names of the fields that a condition compares only with numbers or booleans.
    pub fn numeric_fields(&self) -> impl Iterator<Item = &str> {
        self.filter.numeric_fields(&self.schema).into_iter().map(|field| &*self.schema.fields[field].0)
    }
}

impl Test {
    fn is_numeric(&self) -> bool {
        let is_numeric = |literal: &Literal| {
            matches!(literal.value(), Value::Unsigned(_) | Value::Negative(_) | Value::Float(_) | Value::Bool(_))
        };
        match self {
            Self::Order(_, literal) => is_numeric(literal),
            Self::In { sets, .. } => sets.iter().flatten().all(|(low, _)| is_numeric(low)),
            Self::Bits(_) => true,
            Self::Present | Self::Contains(_) | Self::Matches(_) => false,
        }
    }
}
