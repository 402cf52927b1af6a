//! Reads sampling rates and boot times from options records, together with the scope in which they apply.

use eventstream_record::amount::Rate;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64;

use super::layout::{Slot, View};
use super::{FlowFormat, Template};

pub(super) const IN_IF: u16 = 10;
pub(super) const OUT_IF: u16 = 14;
pub(super) const LINE_CARD: u16 = 141;
const METERING_PROCESS: u16 = 143;
pub(super) const TEMPLATE: u16 = 145;
pub(super) const DOMAIN: u16 = 149;
pub(super) const SELECTION: u16 = 301;
pub(super) const SAMPLER: u16 = 302;
/// Stands for a vendor's scope, which no flow can be checked against.
const VENDOR: u16 = u16::MAX;

pub(super) const SCOPES_MAX: usize = 6;
const SELECTORS_MAX: usize = 8;

/// The elements and values that a flow must all have (RFC 7011, section 3.4.2.1). Unused entries are zero.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Scope([(u16, u64); SCOPES_MAX]);

impl Scope {
    pub(super) fn read(template: &Template, format: FlowFormat, view: View<'_>) -> Self {
        let mut scope = Self::default();
        for (field, bytes) in template.values(view.bytes).take(template.scope_count.unwrap_or(0).into()) {
            let element = match (format, field.id) {
                _ if bytes.is_empty() => continue,
                _ if field.enterprise != 0 => VENDOR,
                // RFC 3954, section 6.1: system, interface, line card, cache and template.
                (FlowFormat::Netflow9, 1) | (_, 0 | 160) => continue,
                (FlowFormat::Netflow9, id @ 2..=5) => [IN_IF, LINE_CARD, METERING_PROCESS, TEMPLATE][id as usize - 2],
                (_, 48) => SAMPLER,
                (_, id) => id,
            };
            scope = scope.with(element, identifier(bytes));
        }
        // Many devices give the system as the scope, and name the real subject in an ordinary field.
        match (view.number(Slot::Sampler), view.number(Slot::InIf)) {
            _ if scope.get(SELECTION).is_some() => scope,
            (Some(sampler), _) => scope.with(SAMPLER, sampler),
            (_, Some(interface)) => scope.with(IN_IF, interface),
            _ => scope,
        }
    }

    pub(super) fn with(mut self, element: u16, value: u64) -> Self {
        // Domain 0 and interface 0 stand for the whole device.
        let is_everything = value == 0 && matches!(element, DOMAIN | IN_IF | OUT_IF);
        if !is_everything && self.get(element).is_none() && self.0[0].0 == 0 {
            self.0[0] = (element, value);
            self.0.sort_unstable();
        }
        self
    }

    pub(super) fn entries(&self) -> impl Iterator<Item = (u16, u64)> {
        self.0.iter().copied().filter(|entry| entry.0 != 0)
    }

    pub(super) fn get(&self, element: u16) -> Option<u64> {
        self.entries().find(|entry| entry.0 == element).map(|entry| entry.1)
    }
}

/// Returns a field as a number, or the hash of a longer one, such as an IPv6 address.
pub(super) fn identifier(bytes: &[u8]) -> u64 {
    if bytes.len() > 8 { xxh3_64(bytes) } else { bytes.iter().fold(0, |number, &byte| number << 8 | u64::from(byte)) }
}

/// A value that an options record announces.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Setting {
    /// An unknown rate withdraws the previous one.
    Rate(Rate),
    /// The selectors that a PSAMP selection sequence applies in a row (RFC 5476, section 6.5.1).
    Selectors([Option<u64>; SELECTORS_MAX]),
    /// Milliseconds since the Unix epoch.
    BootTime(u64),
}

impl Setting {
    /// Returns the rate or the selectors in an options record.
    pub(super) fn sampling(template: &Template, view: View<'_>, has_rate: bool) -> Option<Self> {
        let all = |element| template.numbers(view.bytes, element);
        let width = |low, high| all(low).zip(all(high)).map(|(low, high)| high as f64 - low as f64 + 1.0).sum::<f64>();
        match view.number(Slot::Algorithm) {
            // A filter passes all packets of the flows that it selects.
            Some(5) => Some(Self::Rate(Rate::whole(1))),
            // A hash function selects ranges of its output.
            Some(6..=8) if view.sampling_rate().known().is_none() => {
                Some(Self::Rate(Rate::new(width(329, 330) / width(331, 332))))
            }
            _ if has_rate => Some(Self::Rate(view.sampling_rate())),
            _ if view.spans.has(Slot::Selection) && all(SAMPLER).next().is_some() => {
                let mut selectors = all(SAMPLER);
                Some(Self::Selectors(std::array::from_fn(|_| selectors.next())))
            }
            _ => None,
        }
    }
}

/// A setting, with its scope and its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Announcement {
    pub(super) setting: Setting,
    pub(super) scope: Scope,
    pub(super) domain: u32,
    pub(super) port: u16,
    pub(super) export_ms: i64,
    pub(super) arrival_ns: i64,
    /// The time of the last change, and the rate until then. Flows that were held during the change need it.
    pub(super) previous: Option<(i64, Rate)>,
    /// Whether the exporter has stopped repeating this option while it repeats others.
    #[serde(default)]
    pub(super) is_lapsed: bool,
    /// The time between the last two rounds of this option, or 0.
    #[serde(default)]
    pub(super) period_ns: i64,
}

impl Announcement {
    /// Creates an option that has no history yet.
    pub(super) fn new(setting: Setting, scope: Scope, domain: u32, port: u16, export_ms: i64, arrival_ns: i64) -> Self {
        Self { setting, scope, domain, port, export_ms, arrival_ns, previous: None, is_lapsed: false, period_ns: 0 }
    }

    pub(super) fn boot_ms(&self) -> Option<u64> {
        if let Setting::BootTime(boot_ms) = self.setting { Some(boot_ms) } else { None }
    }

    pub(super) fn has_subject_of(&self, other: &Self) -> bool {
        (self.scope, self.domain, self.boot_ms().is_some()) == (other.scope, other.domain, other.boot_ms().is_some())
    }
}

impl View<'_> {
    /// Returns the sampling rate in a data or options record.
    #[inline(always)]
    pub(super) fn sampling_rate(self) -> Rate {
        match self.number(Slot::Interval) {
            Some(rate @ 1..) => Rate::whole(rate),
            _ if self.spans.has_selector_parameters => self.selector_rate().unwrap_or_default(),
            _ => Rate::UNKNOWN,
        }
    }

    /// Returns the rate from the parameters of a PSAMP selector (RFC 5476, section 6.5.2).
    #[inline(never)]
    fn selector_rate(self) -> Option<Rate> {
        let number = |slot| self.number(slot).map(|number| number as f64);
        let systematic = |taken, skipped| Some((number(taken)? + number(skipped)?) / number(taken)?);
        let rate = |algorithm| {
            let ratio = match algorithm {
                1 => systematic(Slot::PacketInterval, Slot::PacketSpace)?,
                2 => systematic(Slot::TimeInterval, Slot::TimeSpace)?,
                3 => number(Slot::Population)? / number(Slot::SampleSize)?,
                4 => {
                    // A float cannot hold a probability such as 0.001 exactly.
                    let ratio = self.float_at(Slot::Probability as usize)?.recip();
                    if (ratio.round() / ratio - 1.0).abs() < 1e-6 { ratio.round() } else { ratio }
                }
                _ => return None,
            };
            Rate::new(ratio).known()
        };
        let rate = self.number(Slot::Algorithm).into_iter().chain(1..=4).find_map(rate);
        rate.or_else(|| self.number(Slot::PacketInterval).map(Rate::whole))
    }
}
