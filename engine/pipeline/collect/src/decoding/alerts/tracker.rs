//! Decides when an alert starts and ends for a key. It does no I/O.
//!
//! Time is measured in the windows that were observed, so neither downtime nor a step of the clock counts.
//!
//! A partial window may lack records, so a key that does not match in it proves nothing. It may also have records that
//! were held up, so it starts no alert alone. It can confirm an earlier match, because during a flood, when alerts matter
//! most, every window can be partial. Nor does a missing row prove anything if the summary's table was too full.
//!
//! A key that has had records counts as 0 in a complete window without any, if a condition asks for little traffic.
//!
//! With `spread`, the many windows at the *edge* of a decoder's life are partial without any overload. Only adjacent
//! matches count there, or separate spikes would add up. The same holds for a window that *late* flows have added to.

use std::collections::{BTreeMap, HashMap, HashSet, hash_map};

use eventstream_metrics::{AlertCounts, filled};
use eventstream_record::{AlertRows, AlertSpec, Cell, Column, Role, Row, Window};
use eventstream_search::time::shown;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::super::history::key_text;
use super::super::unix_now_ns;
use super::runs::Runs;

/// Number of unstored events at which no further alert starts.
const UNSTORED_MAX: usize = 20_000;
/// Number of keys above which a partial window also resets the hold time of those that do not match, and
/// above which a further key's silence goes unnoticed.
const PENDING_MAX: usize = 100_000;
/// Maximum size of the row in an event, which must fit in a slot.
const ROW_BYTES_MAX: usize = 60_000;

/// An alert that is active for one key. This is event data, so escape it wherever it is shown.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ActiveAlert {
    /// Name of the alert.
    pub name: String,
    /// The `alert_id` of its two events.
    pub id: String,
    /// Topic of its events.
    pub topic: String,
    /// The fields of the key, each with its value as text.
    pub key: Vec<(String, Option<String>)>,
    /// The other fields of the last row that matched.
    pub values: Vec<(String, Value)>,
    /// The time at which it started, in milliseconds since the Unix epoch.
    pub start_ms: i64,
    /// Whether it did not match in the last complete window, and so is about to end.
    pub is_clearing: bool,
}

#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Activation {
    alert: ActiveAlert,
    /// The JSON of the last row that matched.
    row: String,
    /// The magnitude of the value that ranked that row: its first sum, or else its count.
    #[serde(default)]
    weight: f64,
    quiet_ns: i64,
    /// The conditions of the alert, if they hold while the key has no records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    silent_under: Option<String>,
}

/// An event that is not known to be in the log.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Event {
    pub id: [u8; 16],
    /// The alert and the key. Events with the same subject must be stored in order.
    pub subject: String,
    pub topic: String,
    pub payload: String,
    #[serde(skip, default = "unix_now_ns")]
    pub created_ns: i64,
}

#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Reason {
    Cleared,
    Removed,
    Stopped,
}

/// The row that a key has in a window without records.
#[derive(Clone, Serialize, Deserialize)]
struct SilentRow {
    topic: String,
    payload: String,
    cells: Vec<Cell>,
    starts: bool,
}

impl SilentRow {
    fn row(&self) -> Row {
        let Self { topic, payload, cells, .. } = self.clone();
        Row { topic, payload: payload.into(), cells, is_other: false }
    }
}

/// The state of one alert. The active keys outlast a crash, and those that may fall silent outlast a stop.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Rule {
    active: BTreeMap<String, Activation>,
    /// The time for which each other key has matched.
    #[serde(skip)]
    pending_ns: HashMap<String, i64>,
    /// The row that each earlier key has in a window without records, if that meets `silent_under`.
    #[serde(default)]
    silent_rows: HashMap<String, SilentRow>,
    /// The conditions and the key's fields.
    #[serde(default)]
    silent_under: String,
    /// The end of the latest window.
    #[serde(skip)]
    observed_ns: i64,
    #[serde(skip)]
    runs: Runs,
    #[serde(skip)]
    counts: AlertCounts,
}

#[derive(Default)]
pub(super) struct Tracker {
    pub rules: BTreeMap<String, Rule>,
    /// The events in the order of their creation.
    pub unstored: Vec<Event>,
    /// Whether the state file is out of date.
    pub is_changed: bool,
    /// Whether the run is ending. Only then are the keys that may fall silent saved, because they can be many.
    is_closed: bool,
}

impl Activation {
    /// Notes a match. After a late one, the current windows prove nothing until the next late report is due.
    fn update(&mut self, columns: &[Column], row: &Row, late_interval_ns: Option<i64>) {
        let values = columns.iter().zip(&row.cells).filter(|(column, _)| column.role != Role::Key);
        self.alert.values = values.map(|(column, cell)| (column.name.clone(), json!(cell))).collect();
        self.row =
            if row.payload.len() <= ROW_BYTES_MAX { String::from_utf8_lossy(&row.payload).into() } else { "{}".into() };
        let totals = columns.iter().zip(&row.cells).filter(|(column, _)| column.role == Role::Total);
        self.weight = totals.take(2).last().and_then(|(_, cell)| json!(cell).as_f64()).map_or(0.0, f64::abs);
        self.quiet_ns = self.quiet_ns.min(-late_interval_ns.unwrap_or(0));
        self.alert.is_clearing = false;
    }

    /// Returns the start event, or the end event for a time and a reason.
    fn event(&self, key: &str, end: Option<(i64, Reason)>) -> Event {
        let ActiveAlert { name, id, topic, start_ms, .. } = &self.alert;
        let (state, start) = (if end.is_some() { "ended" } else { "started" }, shown(*start_ms as u64 * 1_000_000));
        let mut payload =
            format!(r#"{{"alert":{},"alert_state":"{state}","alert_id":"{id}","alert_start":"{start}""#, json!(name));
        if let Some((end_ns, reason)) = end {
            payload += &format!(r#","alert_end":"{}","alert_reason":{}"#, shown(end_ns as u64), json!(reason));
        }
        let members = self.row.strip_prefix('{').unwrap_or("}");
        payload.extend([if members == "}" { "" } else { "," }, members]);
        let id = xxhash_rust::xxh3::xxh3_128(format!("{id} {state}").as_bytes()).to_be_bytes();
        Event { id, subject: format!("{name} {key}"), topic: topic.clone(), payload, created_ns: unix_now_ns() }
    }
}

impl Rule {
    /// Adds the rows that some keys have when they fall silent, and returns those of all keys so far.
    fn remember_keys(
        &mut self,
        conditions: String,
        new: HashMap<String, (Row, bool)>,
    ) -> hash_map::Iter<'_, String, SilentRow> {
        if self.silent_under != conditions {
            self.silent_under = conditions;
            self.silent_rows.clear();
        }
        for (key, (Row { topic, payload, cells, .. }, starts)) in new {
            if self.silent_rows.len() < PENDING_MAX || self.silent_rows.contains_key(&key) {
                let payload = String::from_utf8_lossy(&payload).into();
                self.silent_rows.insert(key, SilentRow { topic, payload, cells, starts });
            }
        }
        self.silent_rows.iter()
    }
}

impl Tracker {
    /// Returns whether there are alerts, or events of former ones.
    pub fn is_used(&self) -> bool {
        !self.rules.is_empty() || !self.unstored.is_empty()
    }

    pub fn names(&self) -> Vec<String> {
        self.rules.keys().cloned().collect()
    }

    pub fn declare(&mut self, name: &str) {
        self.rules.entry(name.to_owned()).or_default();
    }

    /// Prepares the last save of this run.
    pub fn close(&mut self) {
        self.is_closed = true;
        self.is_changed |= self.rules.values().any(|rule| !rule.silent_rows.is_empty());
    }

    /// Returns the part of the state that outlasts a run.
    pub fn saved_rules(&self) -> BTreeMap<String, Rule> {
        let saved = self.rules.iter().map(|(name, Rule { active, silent_rows, silent_under, .. })| {
            let silent_rows = if self.is_closed { silent_rows.clone() } else { HashMap::new() };
            let silent_under = silent_under.clone();
            (name.clone(), Rule { active: active.clone(), silent_rows, silent_under, ..Rule::default() })
        });
        saved.filter(|(_, rule)| !rule.active.is_empty() || !rule.silent_rows.is_empty()).collect()
    }

    pub fn active(&self) -> Vec<ActiveAlert> {
        self.rules.values().flat_map(|rule| rule.active.values()).map(|active| active.alert.clone()).collect()
    }

    pub fn counts(&self) -> Vec<AlertCounts> {
        let counts = |(name, rule): (&String, &Rule)| {
            filled!(AlertCounts { name: name.clone(), active: rule.active.len() as u64, ..rule.counts.clone() })
        };
        self.rules.iter().map(counts).collect()
    }

    /// Accounts for one window, given the rows that meet a condition.
    pub fn observe(&mut self, spec: &AlertSpec, window: Window, is_edge: bool, columns: &[Column], found: AlertRows) {
        let (length_ns, known_count) = (window.end_ns - window.start_ns, self.unstored.len());
        let rule = self.rules.entry(spec.name.clone()).or_default();
        let keys = || columns.iter().take_while(|column| column.role == Role::Key).map(|column| &column.name);
        let identity = |row: &Row| json!(Vec::from_iter(keys().zip(&row.cells))).to_string();
        let mut rows = Vec::from_iter(found.rows.into_iter().map(|(row, starts)| (identity(&row), row, starts)));
        let is_complete = !window.is_partial && !found.may_lack_keys;
        let is_late = found.late_interval_ns.is_some();
        let present = HashMap::from_iter(found.silent_rows.into_iter().map(|row| (identity(&row.0), row)));
        let present_keys: HashSet<String> = present.keys().cloned().collect();
        let counts_silence = is_complete && !is_late && found.error_bound.is_none() && keys().next().is_some();
        let conditions = json!([spec.when, spec.continues, Vec::from_iter(keys())]).to_string();
        let silent =
            rule.remember_keys(conditions, present).filter(|(key, _)| counts_silence && !present_keys.contains(*key));
        rows.extend(silent.map(|(key, silent)| (key.clone(), silent.row(), silent.starts)));
        let mut earlier = HashMap::new();
        if !is_late {
            rule.counts.may_lack_keys = found.may_lack_keys;
            rule.counts.suppressed = 0;
            earlier = std::mem::take(&mut rule.pending_ns);
            if std::mem::replace(&mut rule.observed_ns, window.end_ns) != window.start_ns && is_edge {
                earlier.clear();
            }
        }

        if is_complete {
            let matching: HashSet<&String> = rows.iter().map(|(key, ..)| key).collect();
            rule.active.retain(|key, active| {
                let is_silent = active.silent_under.as_ref() == Some(&rule.silent_under) && !present_keys.contains(key);
                if matching.contains(key) || is_silent {
                    return true;
                }
                // With as much traffic as before, the key could be in the `other` row.
                if found.error_bound.is_some_and(|bound| active.weight <= bound) {
                    rule.counts.may_lack_keys = true;
                    return true;
                }
                active.quiet_ns += length_ns;
                active.alert.is_clearing = active.quiet_ns >= 0;
                let has_ended = active.alert.is_clearing && active.quiet_ns as u128 >= spec.clear_after.as_nanos();
                self.unstored.extend(has_ended.then(|| active.event(key, Some((window.end_ns, Reason::Cleared)))));
                rule.counts.ended += u64::from(has_ended);
                !has_ended
            });
        }

        for (key, row, starts) in rows {
            let run_ns = starts.then(|| rule.runs.add(&key, window)).flatten();
            if is_late && starts && run_ns.is_none() {
                continue;
            }
            if let Some(active) = rule.active.get_mut(&key) {
                active.update(columns, &row, found.late_interval_ns);
            } else if starts {
                let before_ns = match run_ns {
                    Some(run_ns) if is_late => Some(run_ns - length_ns),
                    _ => earlier.remove(&key).or((!window.is_partial || is_edge).then_some(0)),
                };
                let held_ns = before_ns.map_or(0, |before_ns| before_ns + length_ns);
                let is_due = before_ns.is_some() && held_ns as u128 >= spec.hold.as_nanos();
                if !is_due || rule.active.len() >= spec.max_active || self.unstored.len() >= UNSTORED_MAX {
                    rule.counts.suppressed += u64::from(is_due);
                    rule.pending_ns.extend((!is_late).then_some((key, held_ns)));
                    continue;
                }
                let alert = ActiveAlert {
                    name: spec.name.clone(),
                    id: format!("{:032x}", fastrand::u128(..) ^ window.end_ns as u128),
                    topic: row.topic.clone(),
                    key: keys().cloned().zip(row.cells.iter().map(key_text)).collect(),
                    start_ms: window.end_ns.min(unix_now_ns()) / 1_000_000,
                    ..ActiveAlert::default()
                };
                let silent_under = rule.silent_rows.contains_key(&key).then(|| rule.silent_under.clone());
                let mut active = Activation { alert, row: String::new(), weight: 0.0, quiet_ns: 0, silent_under };
                active.update(columns, &row, found.late_interval_ns);
                self.unstored.push(active.event(&key, None));
                rule.active.insert(key, active);
                rule.counts.started += 1;
            }
        }
        if !is_complete && !is_edge && rule.pending_ns.len() + earlier.len() <= PENDING_MAX {
            rule.pending_ns.extend(earlier);
        }
        self.is_changed |= self.unstored.len() > known_count;
    }

    /// Ends an alert for all of its keys.
    pub fn end_all(&mut self, name: &str, now_ns: i64, reason: Reason) {
        let Some(rule) = self.rules.get_mut(name) else { return };
        for (key, active) in std::mem::take(&mut rule.active) {
            self.unstored.push(active.event(&key, Some((now_ns, reason))));
            rule.counts.ended += 1;
            self.is_changed = true;
        }
    }

    /// Ends and forgets an alert.
    pub fn remove(&mut self, name: &str, now_ns: i64) {
        self.end_all(name, now_ns, Reason::Removed);
        self.rules.remove(name);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    /// Plays one window of a second for each letter, and returns `S` or `E` where an event was created. The key meets
    /// `when` in `x`, only `while` in `w`, and neither in `.`. The windows `X` and `?` are partial `x` and `.`.
    /// In `f`, the table is too full for any key that matches, and in `b` for one as small as this.
    /// `E` and `-` are `X` and `?` at an edge, where an empty window, a space, is not reported.
    /// A digit is a late match in the window at that position.
    fn play(hold: u64, clear_after: u64, windows: &str) -> String {
        let [hold, clear_after] = [hold, clear_after].map(Duration::from_secs);
        let (spec, mut tracker) =
            (AlertSpec { hold, clear_after, max_active: 1, ..AlertSpec::default() }, Tracker::default());
        let step = |(second, letter): (i64, char)| {
            let late = letter.to_digit(10);
            let start_ns = late.map_or(second, i64::from) * 1_000_000_000;
            let window = Window {
                start_ns,
                end_ns: start_ns + 1_000_000_000,
                is_partial: late.is_some() || "X?E-".contains(letter),
            };
            let row = Row { topic: "t".into(), payload: br#"{"count":1}"#.into(), cells: Vec::new(), is_other: false };
            let mut found = AlertRows::default();
            found.late_interval_ns = late.map(|_| 2_000_000_000);
            found.rows.extend((late.is_some() || "xXEw".contains(letter)).then_some((row, letter != 'w')));
            (found.may_lack_keys, found.error_bound) = (letter == 'f', (letter == 'b').then_some(1.0));
            if letter != ' ' {
                tracker.observe(&spec, window, "E-".contains(letter), &[], found);
            }
            let event = tracker.unstored.pop().map(|event| serde_json::from_str::<Value>(&event.payload).unwrap());
            event.map_or(' ', |event| if event["alert_state"] == "started" { 'S' } else { 'E' })
        };
        (0..).zip(windows.chars()).map(step).collect()
    }

    #[test]
    fn a_key_that_falls_silent_alerts_until_it_returns_even_across_a_restart() {
        let spec = AlertSpec { when: "count < 5".into(), max_active: 1, ..AlertSpec::default() };
        let columns = [Column { name: "host".into(), role: Role::Key }];
        let cells = vec![Cell::Text("db1".into())];
        let row = Row { topic: "t".into(), payload: br#"{"count":0}"#.into(), cells, is_other: false };
        let mut tracker = Tracker::default();
        // The key has records in `x`, and none in `.` or in the partial window `?`. `r` is the first `.` of a new run.
        let step = |(second, letter): (i64, char)| {
            if letter == 'r' {
                tracker.close();
                tracker.rules = serde_json::from_value(json!(tracker.saved_rules())).unwrap();
            }
            let mut found = AlertRows::default();
            found.silent_rows.extend((letter == 'x').then(|| (row.clone(), true)));
            let window = Window::at(second * 1_000_000_000, Duration::from_secs(1));
            tracker.observe(&spec, Window { is_partial: letter == '?', ..window }, false, &columns, found);
            tracker.unstored.pop().map_or(' ', |event| if event.payload.contains("started") { 'S' } else { 'E' })
        };
        assert_eq!(String::from_iter((0..).zip(".x?..r.x.xr".chars()).map(step)), "   S   ESES");
    }

    #[test]
    fn hold_times_and_partial_windows_decide_the_events() {
        for (hold, clear_after, [windows, events]) in [
            (0, 0, ["xx.x.", "S ESE"]),
            (3, 2, ["xx.xxxx.x..", "     S    E"]),
            (2, 1, ["wwxwxxww.", "     S  E"]),
            (0, 0, ["X.X.x???.", "    S   E"]),
            (2, 2, ["x?x.?.", "  S  E"]),
            (2, 0, ["XXXX?", "  S  "]),
            (2, 0, ["E-E E EE-", "       S "]),
            (3, 1, ["....0.2.1..3...", "        S     E"]),
            (2, 0, ["x.1", "  S"]),
            (2, 0, ["xx.01", " SE  "]),
            (2, 0, ["xE", " S"]),
            (2, 0, ["xfxfbx.", "  S   E"]),
        ] {
            assert_eq!(play(hold, clear_after, windows), events, "{windows}");
        }
    }
}
