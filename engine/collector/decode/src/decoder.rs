//! The decoders, and the properties of each. Other code asks for them here, instead of matching on the decoder.

use serde::Serialize;

/// The format that an input decodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Decoder {
    /// Syslog messages in RFC 5424, RFC 3164 or a vendor's format.
    Syslog,
    /// NetFlow v5 and v9, IPFIX and sFlow v5.
    Flow,
    /// Lines of statsd or DogStatsD.
    Statsd,
    /// One JSON value per message.
    Json,
    /// Plain text without a header. Records have only `source` and `message`.
    Text,
}

/// The facts about a decoder that the rest of the engine needs.
pub struct DecoderProperties {
    name: &'static str,
    /// The built-in fields that a lookup can fill. The others identify a record, or are used in computing its amounts.
    pub(crate) fillable: &'static [&'static str],
    /// Whether each payload is one record with a text, from which rules can extract fields.
    pub has_messages: bool,
    /// Whether records are combined into series, instead of becoming events.
    pub has_series: bool,
    /// The name of the state that an input keeps across restarts. It is part of the saved state.
    pub state: Option<&'static str>,
}

impl Decoder {
    /// Returns the decoder's properties.
    #[inline]
    pub const fn properties(self) -> DecoderProperties {
        let none = DecoderProperties { name: "", fillable: &[], has_messages: false, has_series: false, state: None };
        match self {
            Self::Syslog => {
                DecoderProperties { name: "syslog", fillable: &["hostname", "app"], has_messages: true, ..none }
            }
            Self::Flow => {
                let fillable = &["src_as", "dst_as", "src_mask", "dst_mask", "in_if", "out_if", "vlan"];
                DecoderProperties { name: "flow", fillable, state: Some("templates"), ..none }
            }
            Self::Statsd => DecoderProperties { name: "statsd", has_series: true, state: Some("gauges"), ..none },
            Self::Json => DecoderProperties { name: "json", has_messages: true, ..none },
            Self::Text => DecoderProperties { name: "text", has_messages: true, ..none },
        }
    }

    /// Returns the keyword for this value in the configuration.
    pub const fn as_str(self) -> &'static str {
        self.properties().name
    }
}

impl std::fmt::Display for Decoder {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
