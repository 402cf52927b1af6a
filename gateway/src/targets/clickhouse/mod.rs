//! The ClickHouse target, which inserts each batch over HTTP as compressed columns.
//!
//! An insert is not atomic: a failed one may have reached the table and some of its materialized views. Following
//! <https://clickhouse.com/docs/guides/developer/deduplicating-inserts-on-retries>, each batch has a token, and is
//! repeated under that token until it succeeds. Each table and view then stores it once.
//!
//! - If the table has views, dry runs come first, so that a row that one view refuses reaches no other.
//! - If the server still refuses a row, the other rows are repeated under the same token.
//! - After a restart, events form other batches, so those that the table already has are left out.
//! - Each row also carries its event's key, so that the generated table collapses any remaining copies.
//!
//! An insert that times out may still complete. It is therefore split only for a `ReplacingMergeTree` without views,
//! and otherwise repeated until the server responds in time. Asynchronous inserts are turned off, and an insert into a
//! `Distributed` table waits for all shards.

mod converted;
mod errors;
mod literal;
mod native;
mod rows;
mod server;
mod table;
mod views;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use foldhash::HashSet;
use xxhash_rust::xxh3::{xxh3_64, xxh3_128};

use self::converted::Converted;
use self::errors::{Cause, Error};
use self::server::Server;
use self::table::Table;
use super::columns::Warnings;
use super::{Counts, Failure, Fault, Response, Target};
use crate::config::ClickHouseTarget;
use crate::item::Item;
use crate::positions::LogPosition;

const LOG_TARGET: &str = "eventstream_gateway::target::clickhouse";

/// Number of times in a row that a batch may run out of time or memory before it counts as too large.
const OVERLOADS_MAX: usize = 3;
/// The same for a view on a server that is short of memory, where a split can double totals. The retries take 40 s.
const VIEW_OVERLOADS_MAX: usize = 11;
/// Number of consecutive rows that may be refused before the search pauses, because the table may be wrong. It doubles
/// with each retry.
const REFUSED_STREAK_MAX: usize = 16;

const CANNOT_WAIT: &str = "cannot wait for running inserts, so a restart can count some events twice; grant the user \
                           SELECT on system.processes";
const CANNOT_LOOK_UP: &str = "cannot look up which events the table has, so a restart can count some twice; grant the \
                              user SELECT on log, stream, epoch, offset and received";

pub struct ClickHouse {
    server: Server,
    warnings: Arc<Warnings>,
    table: Option<Table>,
    /// The batch that the policy will repeat, by the sequence numbers of its events.
    interrupted: Option<(Vec<u64>, Insert)>,
    /// Number of attempts since the last success that ran out of time or memory.
    overload_count: usize,
    /// Whether the table may have events even though they are delivered for the first time.
    may_have_rows: bool,
    /// The last event of a batch that was split after a view failed. The table's having such an event proves nothing
    /// about the views.
    split_until: Option<LogPosition>,
    counts: Counts,
}

/// The progress of one batch.
#[derive(Default)]
struct Insert {
    /// The outcomes of the events that are not sent, by index.
    left_out: BTreeMap<usize, Result<(), Failure>>,
    /// Set by the first attempt.
    token: Option<u128>,
    /// Number of times that the search for refused rows has paused.
    pause_count: usize,
}

impl Insert {
    fn rows<'a>(&self, items: &'a [Item<'a>]) -> impl Iterator<Item = (usize, &'a Item<'a>)> {
        items.iter().enumerate().filter(|(index, _)| !self.left_out.contains_key(index))
    }

    /// Returns a hash of the events' keys and content. Keys alone are equal in copies of an old data directory, and
    /// content alone can repeat.
    fn token(&mut self, table: &str, items: &[Item<'_>]) -> u128 {
        let token = self.token.unwrap_or_else(|| {
            let (mut data, mut source) = (table.as_bytes().to_vec(), None);
            for (_, item @ Item { event, log, stream, .. }) in self.rows(items) {
                if source.replace((log, stream)) != Some((log, stream)) {
                    data.extend([log, stream].iter().flat_map(|name| name.bytes()));
                }
                let words = [event.epoch.into(), item.offset(), event.received_time_ns, xxh3_64(event.payload)];
                data.extend_from_slice(words.map(u64::to_le_bytes).as_flattened());
            }
            xxh3_128(&data)
        });
        *self.token.insert(token)
    }
}

impl ClickHouse {
    pub fn new(config: &Arc<ClickHouseTarget>) -> Result<Self, String> {
        Ok(Self {
            server: Server::new(config)?,
            warnings: Warnings::about(&config.table),
            table: None,
            interrupted: None,
            overload_count: 0,
            may_have_rows: true,
            split_until: None,
            counts: Counts::default(),
        })
    }

    /// Inserts the events that are not left out, and records in `insert` why the others are.
    fn store(&mut self, table: &mut Table, items: &[Item<'_>], insert: &mut Insert) -> Result<(), Error> {
        let mut converted = Converted::empty(&table.layout);
        // A refused row returns later under another token, so the views that had accepted it would count it twice.
        if table.views.exist && table.has_view_tokens() {
            self.leave_out_refused(table, items, insert, &mut converted)?;
        }
        if insert.token.is_none() && table.needs_lookup {
            self.leave_out_stored(table, items, insert)?;
        }
        let (mut settings, mut skipped_view) = (String::new(), None);
        loop {
            converted.update(&mut table.layout, &Vec::from_iter(insert.rows(items)));
            insert.left_out.extend(converted.misfits.iter().map(|(index, failure)| (*index, Err(failure.clone()))));
            let block = &converted.block;
            if block.row_count() == 0 {
                return Ok(());
            }
            let earlier_token = insert.token;
            let token = insert.token(&self.server.config.table, items);
            let Err(error) = table.insert(&self.server, &converted, token, &settings) else {
                let count = block.incomplete_count.max(table.count_absent_enums(block, &self.warnings));
                self.counts.incomplete += skipped_view.as_ref().map_or(count, |_| block.row_count()) as u64;
                if let Some(reason) = skipped_view {
                    let (table, rows) = (&self.server.config.table, block.row_count());
                    tracing::warn!(target: LOG_TARGET, table, rows, reason, "a materialized view failed, and lacks the rows of one batch");
                }
                return Ok(());
            };
            if !error.is_in_view && error.cause == Cause::Value {
                // Nothing was stored, and the refused rows must not count as known if they are sent again later.
                insert.token = earlier_token;
            }
            // Halves of the batch would have other tokens, so a failure in a view is handled here if possible.
            let relaxed = match error.cause {
                _ if !table.has_view_tokens() => return Err(error),
                Cause::Value if self.leave_out_refused(table, items, insert, &mut converted)? => continue,
                Cause::Value if error.is_in_view => "&materialized_views_ignore_errors=1",
                Cause::Size if error.is_in_view => "&max_partitions_per_insert_block=0",
                _ => return Err(error),
            };
            if settings.contains(relaxed) {
                return Err(error);
            }
            settings += relaxed;
            skipped_view = skipped_view.or((error.cause == Cause::Value).then_some(error.reason));
        }
    }

    /// Leaves out the events that an earlier attempt has stored, if there may have been one.
    fn leave_out_stored(&mut self, table: &Table, items: &[Item<'_>], insert: &mut Insert) -> Result<(), Error> {
        let (mut start, mut has_waited) = (0, false);
        for run in items.chunk_by(|a, b| (&a.log, &a.stream, a.event.epoch) == (&b.log, &b.stream, b.event.epoch)) {
            let is_suspect = self.may_have_rows || run.iter().any(|item| item.event.delivery_count > 1);
            if is_suspect && Some(run[0].position()) > self.split_until {
                if !std::mem::replace(&mut has_waited, true) {
                    self.or_warn(table.wait_for_inserts(&self.server), CANNOT_WAIT)?;
                }
                let offsets =
                    HashSet::from_iter(self.or_warn(table.stored_offsets(&self.server, run), CANNOT_LOOK_UP)?);
                let stored = (start..).zip(run).filter(|(_, item)| offsets.contains(&item.offset()));
                for (index, _) in stored {
                    // A refusal stands, because the table's having a row does not mean that each view has it.
                    insert.left_out.entry(index).or_insert(Ok(()));
                }
            }
            start += run.len();
        }
        self.may_have_rows &= !insert.left_out.is_empty();
        Ok(())
    }

    /// Replaces a permanent error with a warning and an empty result. Any other error holds the batch.
    fn or_warn<T: Default>(&self, result: Result<T, Error>, text: &str) -> Result<T, Error> {
        result.or_else(|error| {
            if error.is_permanent() {
                self.warnings.warn_because(text, Some(&error.reason));
            }
            error.or_default().map_err(|error| Error { cause: Cause::Outage, ..error })
        })
    }

    /// Leaves out the rows that the table or a view refuses. Returns whether there were any.
    fn leave_out_refused(
        &self,
        table: &mut Table,
        items: &[Item<'_>],
        insert: &mut Insert,
        converted: &mut Converted,
    ) -> Result<bool, Error> {
        let mut refused = BTreeMap::new();
        for (name, query) in table.views.queries.clone() {
            let rows: Vec<_> = insert.rows(items).filter(|(index, _)| !refused.contains_key(index)).collect();
            let (mut parts, mut streak) = (vec![&rows[..]], 0);
            while let Some(part) = parts.pop() {
                converted.update(&mut table.layout, part);
                if converted.block.row_count() == 0 {
                    continue;
                }
                match (table.dry_run(&self.server, converted, |rows| query.reading(rows)), part) {
                    (Ok(()), _) => streak = 0,
                    (Err(error), [(index, _)]) if error.cause == Cause::Value => {
                        let reason = format!("{name}: {}", error.reason);
                        streak += 1;
                        if streak > REFUSED_STREAK_MAX << insert.pause_count {
                            insert.pause_count += 1;
                            return Err(format!("nearly all events are refused by {reason}").into());
                        }
                        refused.insert(*index, Err(Fault::Event.because(reason)));
                    }
                    (Err(error), [_, _, ..]) if matches!(error.cause, Cause::Value | Cause::Size | Cause::Overload) => {
                        let (first, second) = part.split_at(part.len() / 2);
                        parts.extend([second, first]);
                    }
                    (Err(error), _) if error.is_permanent() => {
                        let text = format!(
                            "cannot find the rows that {name} refuses with dry runs, which need the grant CREATE \
                             TEMPORARY TABLE"
                        );
                        self.warnings.warn_because(&text, Some(&error.reason));
                        break;
                    }
                    (Err(error), _) => return Err(error),
                }
            }
        }
        let has_found = !refused.is_empty();
        insert.left_out.append(&mut refused);
        Ok(has_found)
    }

    /// Decides whether the policy repeats a failed batch or splits it.
    fn fail(&mut self, table: &Table, items: &[Item<'_>], insert: Insert, mut error: Error) -> Failure {
        // An insert that timed out may still complete, and the server would not recognize the tokens of its halves.
        if error.cause == Cause::Timeout {
            if table.counts_copies && insert.token.is_some() {
                error.reason += "; if the server is only slow, increase timeout_ms";
            } else {
                error.cause = Cause::Overload;
            }
        }
        self.overload_count += usize::from(error.cause == Cause::Overload);
        let may_recover = error.is_in_view && !error.is_over_query_memory();
        let overloads_max = if may_recover { VIEW_OVERLOADS_MAX } else { OVERLOADS_MAX };
        let fault = match error.cause {
            Cause::Value => Fault::Content,
            Cause::Size => Fault::Size,
            Cause::Overload if items.len() == 1 && error.is_over_query_memory() => Fault::Content,
            // The limit is only a guess, so the policy tries larger batches again later.
            Cause::Overload if self.overload_count >= overloads_max && items.len() > 1 => Fault::Disconnected,
            _ => {
                if error.is_in_view {
                    let text =
                        "a materialized view is failing; if the gateway stops before it recovers, it can lack a batch";
                    self.warnings.warn_because(text, Some(&error.reason));
                }
                self.interrupted = Some((items.iter().map(Item::sequence).collect(), insert));
                return error.into_outage();
            }
        };
        if error.is_in_view {
            self.split_until = self.split_until.max(items.iter().map(|item| item.position()).max());
            let text = "a batch is split after a materialized view failed, so other views can count its rows twice";
            self.warnings.warn_because(text, Some(&error.reason));
        }
        self.may_have_rows |= error.cause == Cause::Overload;
        fault.because(error.reason)
    }
}

impl Target for ClickHouse {
    fn send(&mut self, items: &[Item<'_>]) -> Response {
        let known = self.table.take().filter(|table| Instant::now() < table.expires);
        let mut table = match known.map_or_else(|| Table::inspect(&self.server, &self.warnings), Ok) {
            Ok(table) => table,
            Err(error) => return Response::Failed(error.into_outage()),
        };
        let is_repeated = |earlier: &[u64]| earlier.iter().copied().eq(items.iter().map(Item::sequence));
        let interrupted = self.interrupted.take().filter(|(earlier, _)| is_repeated(earlier));
        let mut insert = interrupted.map(|(_, insert)| insert).unwrap_or_default();
        if let Err(error) = self.store(&mut table, items, &mut insert) {
            return Response::Failed(self.fail(&table, items, insert, error));
        }
        self.overload_count = 0;
        if table.counts_copies {
            // No lookup can see an insert of an earlier gateway that has not reached the server yet.
            self.counts.resent += insert.rows(items).filter(|(_, item)| item.event.delivery_count > 1).count() as u64;
        }
        let failures = insert.left_out.into_iter().filter_map(|(index, outcome)| Some((index, outcome.err()?)));
        let failures: Vec<_> = failures.collect();
        // After any failure the definition is read again, because the operator may be fixing the table.
        self.table = failures.is_empty().then_some(table);
        Response::stored_except(items.len(), failures)
    }

    fn needs_identical_retries(&self) -> bool {
        true
    }

    fn take_counts(&mut self) -> Counts {
        std::mem::take(&mut self.counts)
    }
}

pub fn check(config: &Arc<ClickHouseTarget>) -> Result<(), String> {
    Server::new(config)?.credentials().map(drop)
}
