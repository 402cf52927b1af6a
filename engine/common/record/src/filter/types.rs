//! Finds conditions that do not fit their field's type, before any record arrives. They cause warnings, not errors,
//! because the parser accepts any value for an untyped field.

use super::Filter;
use crate::schema::{Kind, Schema};
use crate::value::{Address, SOURCE, Value};

impl Filter {
    /// Flags the conditions that do not fit the sender or a flow's boolean.
    pub fn check_types(&self, has_flows: bool, schema: &Schema) {
        self.for_each_test(&mut |field, test| {
            let value = match (field, schema.fields[field].1) {
                (SOURCE, _) => Value::Address(Address::default()),
                (_, Kind::Any) if has_flows && !schema.is_added(field) => Value::Bool(true),
                _ => return,
            };
            test.holds(value, |flag| schema.warnings.set(field, flag));
        });
    }
}
