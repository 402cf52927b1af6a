//! Converts messages from their senders' character set to UTF-8.

use encoding_rs::Encoding;

/// The size of the largest datagram, which the later stages' buffers fit. Longer text is cut. It still exceeds an
/// event, so its record is marked as truncated.
const TEXT_BYTES_MAX: usize = 65_248;

/// One agent's buffer for converted text.
pub(crate) struct Transcoder {
    encoding: &'static Encoding,
    buffer: Box<[u8]>,
    length: usize,
}

impl Transcoder {
    pub(crate) fn new(encoding: &'static Encoding) -> Self {
        Self { encoding, buffer: vec![0; TEXT_BYTES_MAX].into(), length: 0 }
    }

    /// Returns `message` as UTF-8. Bytes that are invalid in the encoding become U+FFFD.
    #[inline(never)]
    pub(crate) fn convert(&mut self, message: &[u8]) -> &[u8] {
        let mut decoder = self.encoding.new_decoder_without_bom_handling();
        (_, _, self.length, _) = decoder.decode_to_utf8(message, &mut self.buffer, true);
        self.text()
    }

    /// Returns the result of the last conversion.
    pub(crate) fn text(&self) -> &[u8] {
        &self.buffer[..self.length]
    }
}
