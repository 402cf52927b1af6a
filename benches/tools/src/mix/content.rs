//! Unframed datagram payloads: plain text, the traffic of simulated devices, and packets in the kernel's `pktgen` format.
//!
//! Text and device traffic must be sent to an input port, while `pktgen` packets are
//! recognized on any port by their magic number.

use super::{PRIORITY_COUNT, Stamped};
use crate::devices::Traffic;

/// Magic number at the start of every `pktgen` payload.
const PKTGEN_MAGIC: u32 = 0xbe9b_e955;
const PKTGEN_BYTES: usize = 16;

/// The payload format of a datagram.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Content {
    #[default]
    Frames,
    /// The same text in every datagram, to imitate a syslog or metrics client.
    Text(String),
    /// A `pktgen` header (magic number, sequence number and timestamp), followed by padding.
    Pktgen,
    /// Syslog, flows or statsd. These datagrams vary in size, and each record counts as one event.
    Devices(Traffic),
}

impl Content {
    /// Priority of unframed events. It is medium, the default for an input.
    pub const PRIORITY: usize = 2;

    /// Returns the minimum valid datagram size for this format.
    pub(super) fn least_bytes(&self) -> usize {
        if *self == Self::Pktgen { PKTGEN_BYTES } else { 1 }
    }

    /// Turns a template into the datagram with the given zero-based sequence number.
    #[inline]
    pub(super) fn number(&self, datagram: &mut [u8], sequence: u64, sent_time_ns: u64) -> Stamped {
        if *self == Self::Pktgen {
            let micros = sent_time_ns / 1_000;
            let fields = [PKTGEN_MAGIC, sequence as u32 + 1, (micros / 1_000_000) as u32, (micros % 1_000_000) as u32];
            for (place, field) in datagram.as_chunks_mut::<4>().0.iter_mut().zip(fields) {
                place.copy_from_slice(&field.to_be_bytes());
            }
        }
        let mut priorities = [0; PRIORITY_COUNT];
        priorities[Self::PRIORITY] = 1;
        Stamped { bytes: datagram.len(), priorities, ..Stamped::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Mix, Stamper, Tally};
    use super::*;

    #[test]
    fn every_datagram_is_one_event() {
        let text = Mix { content: Content::Text("<13>a: b".to_owned()), ..Mix::default() };
        let pktgen = Mix { content: Content::Pktgen, frame_bytes: 18, ..Mix::default() };
        for (mix, bytes) in [(text, 8), (pktgen, 18)] {
            let layout = mix.layout().unwrap();
            let (mut stamper, mut datagram, mut tally) =
                (Stamper::new(&layout, 0), layout.template(), Tally::default());
            (0..3).for_each(|_| tally.count(&stamper.stamp(&mut datagram, 7_000_002_000)));
            assert_eq!((datagram.len(), tally.datagrams, tally.events, stamper.sequence()), (bytes, 3, 3, 3));
            match mix.content {
                Content::Text(text) => assert_eq!(datagram, text.as_bytes()),
                _ => assert_eq!(datagram, [&b"\xbe\x9b\xe9\x55\0\0\0\x03\0\0\0\x07\0\0\0\x02"[..], b".."].concat()),
            }
        }
    }
}
