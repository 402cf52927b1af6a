//! Compiles a device's options into the sampling rates of one template.
//!
//! Scopes that are the same for all of the template's records are decided here, on the cold path. Only samplers,
//! interfaces and other fields of the record remain to be looked up for each flow.
//!
//! Rates can be based on counts, time, probability or hash ranges, and those of a PSAMP selection sequence are
//! multiplied. A flow that was sampled on egress has the rate of its output interface. If a record does not show an
//! option's scope, it gets the rate on which such options agree. An option that has missed three repetitions, both its
//! own and the others', over at least a minute, is left out of that.
//!
//! Options from another domain at the same address count too, unless their scope is that domain. If that domain sends
//! flows from a port of its own, only the samplers that a record names count, and never for another format.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::RangeInclusive;

use eventstream_record::amount::Rate;
use eventstream_record::value::Address;

use super::layout::{Layout, Slot, View};
use super::options::{Announcement, DOMAIN, IN_IF, LINE_CARD, OUT_IF, SAMPLER, Scope, Setting, TEMPLATE, identifier};
use super::{ExporterKey, Origin};

/// The sampling rate of the exporters in a network, for flows that have none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DefaultRate {
    addresses: RangeInclusive<u128>,
    rate: u32,
}

impl DefaultRate {
    /// Creates the default for the network of `address` with a prefix of `prefix_bits`.
    pub fn new(address: IpAddr, prefix_bits: u8, rate: u32) -> Self {
        let hosts = u128::MAX.checked_shr(u32::from(prefix_bits) + if address.is_ipv4() { 96 } else { 0 }).unwrap_or(0);
        let Address(address) = address.into();
        Self { addresses: address & !hosts..=address | hosts, rate }
    }

    /// Returns the rate of the smallest network that contains the exporter.
    pub(super) fn find(all: &[Self], key: &ExporterKey) -> Option<u32> {
        let matching = all.iter().filter(|one| [key.agent, key.source].iter().any(|at| one.addresses.contains(&at.0)));
        matching.min_by_key(|one| one.addresses.end() - one.addresses.start()).map(|one| one.rate)
    }
}

/// The rates that depend on the same fields, ordered by the [combination](combine) of their values.
#[derive(Debug)]
struct Lookup {
    slots: Vec<Slot>,
    rates: Vec<(u64, Rate)>,
}

#[derive(Debug, Default)]
pub(super) struct Rates {
    /// The lookups for flows that were sampled on ingress and on egress, the most specific first.
    lookups: [Vec<Lookup>; 2],
    /// The rate of flows that match no lookup.
    pub(super) general: Rate,
}

impl Rates {
    /// Compiles `options`, which are ordered from old to new.
    pub(super) fn new(options: &[Announcement], origin: Origin, template_id: u16, layout: &Layout) -> Self {
        let mut lookups =
            [false, true].map(|is_egress| Subject { options, origin, template_id, layout, is_egress }.lookups());
        let [general, _] = lookups.each_mut().map(|lookups| lookups.pop_if(|last| last.slots.is_empty()));
        Self { lookups, general: general.and_then(|general| Some(general.rates.first()?.1)).unwrap_or_default() }
    }

    pub(super) fn is_uniform(&self) -> bool {
        self.lookups.iter().all(Vec::is_empty)
    }

    #[inline(always)]
    pub(super) fn of(&self, view: View<'_>) -> Rate {
        for Lookup { slots, rates } in &self.lookups[usize::from(view.number(Slot::Direction) == Some(1))] {
            let value = |slot| view.number(slot).unwrap_or_else(|| view.at(slot as usize).map_or(0, identifier));
            let key = slots.iter().map(|&slot| value(slot)).fold(0, combine);
            if let Ok(index) = rates.binary_search_by_key(&key, |entry| entry.0) {
                return rates[index].1;
            }
        }
        self.general
    }
}

/// Folds values into one key. A single value stays as it is.
#[inline(always)]
pub(super) fn combine(key: u64, value: u64) -> u64 {
    key.wrapping_mul(0x9e37_79b9_7f4a_7c15).wrapping_add(value)
}

/// The precedence among options that match the same flows. Earlier fields weigh more.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Rank {
    is_own_domain: bool,
    is_own_port: bool,
    names_template: bool,
    /// Whether the flows have all fields of the scope.
    is_verified: bool,
    /// Whether the option is for a whole selection sequence, as opposed to one of its selectors.
    is_sequence: bool,
    match_count: usize,
    is_repeated: bool,
}

/// The flows of one template and direction.
struct Subject<'a> {
    options: &'a [Announcement],
    origin: Origin,
    template_id: u16,
    layout: &'a Layout,
    is_egress: bool,
}

impl Subject<'_> {
    fn lookups(&self) -> Vec<Lookup> {
        let mut best = BTreeMap::<Vec<Slot>, BTreeMap<u64, (Rank, &Announcement, Rate)>>::new();
        for option in self.options.iter().rev() {
            let Some((rate, (rank, conditions))) = self.rate(option).zip(self.conditions(option)) else { continue };
            let rates = best.entry(conditions.keys().copied().collect()).or_default();
            let known = rates.entry(conditions.into_values().fold(0, combine)).or_insert((rank, option, rate));
            if rank > known.0 {
                *known = (rank, option, rate);
            } else if rank == known.0 && rate != known.2 && !option.has_subject_of(known.1) {
                // Nothing in the flows shows which of the two applies, unless both are certain and one is newer.
                known.2 = if rank.is_verified && rank.is_own_domain { known.2 } else { Rate::UNKNOWN };
            }
        }
        let mut lookups = Vec::new();
        for (slots, rates) in best {
            let rates = rates.into_iter().filter_map(|(key, (.., rate))| Some((key, rate.known()?))).collect();
            lookups.push(Lookup { slots, rates });
        }
        lookups.sort_by_key(|Lookup { slots, .. }| {
            let has = |slot| slots.contains(&slot);
            Reverse((has(Slot::Selection), has(Slot::Sampler), slots.len(), has(Slot::InIf), has(Slot::OutIf)))
        });
        lookups
    }

    fn rate(&self, option: &Announcement) -> Option<Rate> {
        let selector = |id| {
            let named = self.options.iter().filter(|other| other.scope.get(SAMPLER) == Some(id));
            let nearest = named.max_by_key(|other| (other.domain == option.domain, other.port == option.port))?;
            if let Setting::Rate(rate) = nearest.setting { rate.known() } else { None }
        };
        match option.setting {
            Setting::Rate(rate) => Some(rate),
            Setting::Selectors(ids) => {
                ids.into_iter().flatten().try_fold(Rate::UNKNOWN, |rate, id| Some(rate.times(selector(id)?)))
            }
            Setting::BootTime(_) => None,
        }
    }

    /// Returns the values that a flow must have to be in an option's scope, or `None` if no flow can be.
    fn conditions(&self, option: &Announcement) -> Option<(Rank, BTreeMap<Slot, u64>)> {
        let (scope, domain): (&Scope, u64) = (&option.scope, self.origin.key.domain.into());
        let mut rank = Rank {
            is_own_domain: scope.get(DOMAIN).unwrap_or(option.domain.into()) == domain,
            is_own_port: option.port == self.origin.port,
            is_verified: true,
            is_repeated: !option.is_lapsed,
            is_sequence: matches!(option.setting, Setting::Selectors(_)),
            ..Rank::default()
        };
        let names_sampler = scope.get(SAMPLER).is_some() && self.layout.has(Slot::Sampler);
        let is_one_interface = scope.get(OUT_IF).is_none_or(|out| scope.get(IN_IF) == Some(out));
        let is_ingress = !self.is_egress && self.layout.has(Slot::Direction);
        let mut conditions = BTreeMap::new();
        for (element, value) in scope.entries() {
            match element {
                DOMAIN | LINE_CARD if value == domain && !self.layout.has(Slot::LineCard) => rank.match_count += 1,
                DOMAIN if rank.is_own_domain || names_sampler => {}
                TEMPLATE if rank.is_own_domain && value == u64::from(self.template_id) => rank.names_template = true,
                DOMAIN | TEMPLATE => return None,
                OUT_IF if is_one_interface => {}
                OUT_IF if is_ingress && scope.get(IN_IF).is_none() => return None,
                IN_IF if self.is_egress && is_one_interface && self.layout.has(Slot::OutIf) => {
                    conditions.insert(Slot::OutIf, value);
                }
                _ => match Slot::of(element).filter(|slot| self.layout.has(*slot)) {
                    Some(slot) => {
                        conditions.insert(slot, value);
                        rank.match_count += 1;
                    }
                    None if element == 130 && self.origin.key.source.v4() == Some(value as u32) => {}
                    None => rank.is_verified = false,
                },
            }
        }
        // The rate of one selection sequence must not be mistaken for that of a selector in another.
        let is_part = self.layout.has(Slot::Selection) && scope.get(SAMPLER).is_some() && conditions.is_empty();
        let has_sequences = || self.options.iter().any(|other| matches!(other.setting, Setting::Selectors(_)));
        (!is_part || !has_sequences()).then_some((rank, conditions))
    }
}
