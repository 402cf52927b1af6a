//! Consumers that stand at the same offset of a stream read it together, as those at its end do.
//!
//! A consumer that reads alone checks every record against its filter, so a thousand names would cost a thousand reads of each record.
//!
//! - **Overload**: a consumer without room stays behind, and reads alone until it has caught up.
//! - **Invariant**: a convoy lasts one cycle. Afterwards each consumer is as if it had read alone up to its offset.

use std::collections::HashMap;
use std::sync::Arc;

use super::consumer::Consumer;
use super::delivery::{CYCLE_RECORDS, DeliveryContext, Stepped, give_new};
use crate::storage::StorageError;
use crate::storage::log::{Bookmark, Gap, Item, Reader, View};
use crate::subscribe::matcher::Matcher;

/// Fewer consumers read alone: a filter is cheaper than a look-up, and lets a reader skip segments without its topics.
pub(super) const CONVOY_MIN: usize = 4;

pub(super) struct Convoy<'c> {
    /// The consumers that take part, in ascending order.
    pub ids: &'c [u32],
    pub consumers: &'c mut HashMap<u32, Consumer>,
    /// Has at least their filters.
    pub matcher: &'c mut Matcher,
}

impl Convoy<'_> {
    /// Gives each consumer its next records before the offset `end`.
    pub fn read_on(
        mut self,
        view: &Arc<View>,
        end: u64,
        context: &mut DeliveryContext<'_>,
    ) -> Result<Stepped, StorageError> {
        // The first consumer lends its reader.
        let lender = self.ids.first().and_then(|id| self.consumers.get_mut(id));
        let Some(mut reader) = lender.and_then(|lender| lender.reader.take()) else { return Ok(Stepped::default()) };
        let (filter, start) = (reader.replace_filter(None), reader.offset());
        let mut stops: Vec<Option<Bookmark>> = self.ids.iter().map(|_| None).collect();
        let read = self.pass(&mut reader, end.min(start + CYCLE_RECORDS), &mut stops, context);
        reader.replace_filter(filter);
        let (last, has_more) = (reader.bookmark(), (start + 1..end).contains(&reader.offset()));
        let mut lent = Some(reader);
        for (id, stop) in self.ids.iter().zip(&stops) {
            let Some(consumer) = self.consumers.get_mut(id) else { continue };
            let Some(mut reader) = lent.take().or_else(|| consumer.reader.take()) else { continue };
            reader.go_to(stop.as_ref().unwrap_or(&last));
            consumer.pending.set_next(reader.offset());
            consumer.is_dirty |= reader.offset() > start;
            consumer.reader = Some(reader);
            if let (None, Ok((_, Some(gap)))) = (stop, &read) {
                consumer.lose(view, *gap, context);
            }
        }
        read.map(|(records, _)| Stepped { records, has_more })
    }

    /// Reads up to `end`, or through the first gap, and notes where consumers run out of room. Returns the number of records given, and the gap.
    fn pass(
        &mut self,
        reader: &mut Reader,
        end: u64,
        stops: &mut [Option<Bookmark>],
        context: &mut DeliveryContext<'_>,
    ) -> Result<(usize, Option<Gap>), StorageError> {
        let (mut records, mut with_room, mut filled) = (0, self.ids.len(), Vec::new());
        while with_room > 0 {
            let record = match reader.read_before(end)? {
                Some(Item::Record(record)) => record,
                Some(Item::Gap(gap)) => return Ok((records, Some(gap))),
                None => break,
            };
            for id in self.matcher.find(record.event().topic_bytes()) {
                if let Ok(index) = self.ids.binary_search(id)
                    && stops[index].is_none()
                    && let Some(consumer) = self.consumers.get_mut(id)
                    && consumer.classes[record.class as usize]
                {
                    records += 1;
                    give_new(&mut consumer.pending, &record, context);
                    filled.extend((!consumer.pending.may_read()).then_some(index));
                }
            }
            with_room -= filled.len();
            filled.drain(..).for_each(|index| stops[index] = Some(reader.bookmark()));
        }
        Ok((records, None))
    }
}
