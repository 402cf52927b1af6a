//! The character set that an input's senders use.

use eventstream_decode as decode;
use serde::{Serialize, Serializer};

/// A character set of the WHATWG Encoding Standard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Encoding(pub(crate) &'static decode::Encoding);

impl Encoding {
    pub(crate) fn parse(label: &str) -> Result<Self, String> {
        Ok(Self(eventstream_text::file::encoding(label)?))
    }

    pub(crate) fn is_utf16(self) -> bool {
        self.0.name().starts_with("UTF-16")
    }
}

impl Serialize for Encoding {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.0.name())
    }
}
