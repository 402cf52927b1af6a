//! Reads what a message reveals about its sender. Callers do this for a sample of the messages.

use eventstream_record::time::SECOND_NS;

use super::{Processor, State};
use crate::encoding::Transcoder;
use crate::syslog;

/// The properties of a sender that one message reveals.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SenderSample<'a> {
    /// The host name in a syslog header. Empty if there is none.
    pub hostname: &'a [u8],
    /// The syslog timestamp or the flow export time, minus the arrival time.
    pub clock_offset_ns: Option<i64>,
    /// The part of a flow exporter's offset that was not corrected, in whole seconds. It is 0 for other senders.
    pub uncorrected_seconds: i32,
}

impl Processor {
    /// Describes the sender of `payload`, which has just been decoded.
    pub fn sample_sender<'a>(&'a self, payload: &'a [u8]) -> SenderSample<'a> {
        let (hostname, time_ns) = match &self.state {
            State::Syslog => {
                let text = self.transcoder.as_ref().map_or(payload, Transcoder::text);
                let mut message = syslog::Message::new(text, self.source, &self.stages.plan.syslog, self.now_ns);
                message.inherit_header(&self.previous);
                message.hostname_and_time()
            }
            State::Flow(decoder) => (&[][..], decoder.export_time_ns()),
            _ => (&[][..], None),
        };
        let clock_offset_ns = time_ns.map(|time_ns| time_ns.saturating_sub(self.now_ns));
        let uncorrected_seconds = match (&self.state, clock_offset_ns) {
            (State::Flow(decoder), Some(offset_ns)) => offset_ns.saturating_add(decoder.shift_ns()) / SECOND_NS,
            _ => 0,
        };
        let uncorrected_seconds = uncorrected_seconds.clamp(i32::MIN.into(), i32::MAX.into()) as i32;
        SenderSample { hostname, clock_offset_ns, uncorrected_seconds }
    }
}
