//! Declares each state file. The code that owns a file chooses its `T`.

use std::marker::PhantomData;

use super::StateFile;

const IRREPLACEABLE: bool = true;
const REPLACEABLE: bool = false;
const COPIED: bool = true;
const OMITTED: bool = false;

macro_rules! state_files {
    ($($file:ident: $name:expr, $format:expr, $is_irreplaceable:expr, $is_in_backups:expr, $subject:expr, $loss:expr;)*) => {
        impl<T> StateFile<T> {
            $(pub const $file: Self = Self {
                name: $name, format: $format, is_irreplaceable: $is_irreplaceable, is_in_backups: $is_in_backups,
                subject: $subject, loss: $loss, contents: PhantomData,
            };)*
        }

        impl StateFile {
            pub(crate) const ALL: &[Self] = &[$(Self::$file),*];
        }
    };
}

// A backup copies `runs` in a step of its own. The files of subscriptions have several lines, and `templates` has a
// format and a version of its own.
state_files! {
    // Only `positions` is written. The other four are left from 0.6.0 or earlier until an engine has merged them into it,
    // so a backup reads `added` first.
    ADDED: "subscriptions/added", None, IRREPLACEABLE, COPIED, "the new subscriptions", "they start over";
    POSITIONS: "subscriptions/positions", Some(2), IRREPLACEABLE, COPIED, "the positions", "subscriptions start over";
    OWNERS: "subscriptions/owners", None, IRREPLACEABLE, COPIED, "the owners", "subscriptions have no owner";
    FILTERS: "subscriptions/filters", None, IRREPLACEABLE, COPIED, "the filters", "subscriptions lose their `where`";
    MOVES: "subscriptions/moves", Some(1), IRREPLACEABLE, COPIED, "the moved topics", "their events may be missed";
    ACCEPTED_LOSSES: "accepted-losses", None, REPLACEABLE, COPIED, "the accepted losses", "they are reported again";
    ALERTS: "alerts", Some(1), IRREPLACEABLE, OMITTED, "the state of alerts",
        "active alerts get no end event, and may start again";
    BRIDGE_ROSTER: "bridge-roster", None, REPLACEABLE, OMITTED, "the list of bridges",
        "a renamed bridge may start over";
    FLOW_TOTALS: "flow-totals", Some(1), REPLACEABLE, OMITTED, "the running totals of flows",
        "their sums may be incomplete";
    INPUT_STATE: "input-state", Some(1), IRREPLACEABLE, OMITTED, "the inputs' state",
        "gauges and sequence numbers start over";
    LOST_FILES: "lost-files", None, REPLACEABLE, OMITTED, "the list of lost files", "their loss is not reported";
    RETENTION: "retention", None, REPLACEABLE, COPIED, "the state of retention", "events may expire late";
    RUNS: "runs", Some(1), IRREPLACEABLE, OMITTED, "the list of runs", "bridges may store some events twice";
    SENDERS: "senders", Some(1), REPLACEABLE, OMITTED, "the list of senders",
        "those that have stopped are not reported";
    SOURCES: "sources", None, REPLACEABLE, COPIED, "the inputs' description", "`search --directory` may miscount flows";
    SUMMARY_GAPS: "summary-gaps", None, IRREPLACEABLE, COPIED, "the gaps in summaries",
        "incomplete sums are not marked";
    TEMPLATES: "templates", None, IRREPLACEABLE, COPIED, "the flow templates", "flows wait for their templates";
    TOPIC_SEED: "topic-seed", None, IRREPLACEABLE, COPIED, "the topic hash's seed", "topics change workers";
}
