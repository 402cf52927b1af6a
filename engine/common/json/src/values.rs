//! The text form of ids, priorities and classes. Errors start with the field's name.

use std::borrow::Cow;

use data_encoding::HEXLOWER_PERMISSIVE;
use eventstream_protocol::{Class, Priority};
pub use eventstream_record::scalars::hex as hex_digits;
use serde::{Serialize, Serializer};

/// An event id, which is written as 32 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Id(pub [u8; 16]);

impl Id {
    /// Parses 32 hexadecimal digits, or a UUID with dashes.
    pub fn parse(text: &str) -> Result<[u8; 16], String> {
        let is_uuid = text.len() == 36 && [8, 13, 18, 23].into_iter().all(|at| text.as_bytes()[at] == b'-');
        let digits = if is_uuid { Cow::Owned(text.replace('-', "")) } else { Cow::Borrowed(text) };
        let mut id = [0; 16];
        let is_id = digits.len() == 32 && HEXLOWER_PERMISSIVE.decode_mut(digits.as_bytes(), &mut id).is_ok();
        is_id.then_some(id).ok_or_else(|| format!("id: `{text}` is neither 32 hexadecimal digits nor a UUID"))
    }
}

impl Serialize for Id {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(str::from_utf8(self.0.map(hex_digits).as_flattened()).unwrap_or_default())
    }
}

pub fn hex(bytes: &[u8]) -> String {
    HEXLOWER_PERMISSIVE.encode(bytes)
}

pub fn parse_priority(name: &str) -> Result<Priority, String> {
    let known = Priority::ALL.into_iter().find(|priority| priority.as_str() == name);
    known.ok_or_else(|| format!("priority: `{name}` is not one of batch, low, medium, high, critical"))
}

pub fn parse_class(name: &str) -> Result<Class, String> {
    let known = Class::ALL.into_iter().find(|class| class.as_str() == name);
    known.ok_or_else(|| format!("class: `{name}` is not one of realtime, transactional, batch"))
}
