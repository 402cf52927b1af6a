//! The contents and sort order of the tables in `top`.

use eventstream_admin::{SummaryRow, SummaryTable};
use eventstream_collect::decoding::alerts::ActiveAlert;
use eventstream_control::health::overview::{
    Consumer, DecoderRates, ExporterLoss, Ingest, LinkLevel, Overview, ThreadLoad, short,
};
use eventstream_metrics::{BridgeReport, TrafficShare};
use eventstream_text::escape::escaped;
use serde_json::Value;

/// A table.
#[derive(Clone, Debug, Default)]
pub struct Panel {
    /// Identifies the table while its contents change.
    pub id: String,
    pub title: String,
    pub columns: Vec<String>,
    pub rows: Vec<Vec<Cell>>,
}

/// A table cell. Numeric cells also hold the value to sort by.
#[derive(Clone, Debug, PartialEq)]
pub struct Cell {
    pub text: String,
    pub number: Option<f64>,
}

impl From<&str> for Cell {
    fn from(text: &str) -> Self {
        Self { text: escaped(text.as_bytes()).into_owned(), number: None }
    }
}

/// Formats a percentage, followed by a bar of proportional length.
fn percent(number: f64) -> Cell {
    let bar = "▏▎▍▌▋▊▉█";
    let eighths = (number / 100.0 * 40.0).round() as usize;
    let rest =
        if eighths.is_multiple_of(8) { String::new() } else { bar.chars().nth(eighths % 8 - 1).into_iter().collect() };
    Cell { text: format!("{number:>3.0} % {}{rest}", "█".repeat(eighths / 8)), number: Some(number) }
}

fn rate(number: f64) -> Cell {
    Cell { text: short(number), number: Some(number) }
}

fn count(number: u64) -> Cell {
    rate(number as f64)
}

/// Formats a measurement, which can be negative or a fraction.
fn measure(number: f64) -> Cell {
    let text = match number.abs() {
        size if size < 0.1 && size > 0.0 => format!("{number:.2e}"),
        size if size < 1_000.0 && size.fract() != 0.0 => format!("{number:.2}"),
        size => format!("{}{}", if number < 0.0 { "-" } else { "" }, short(size)),
    };
    Cell { text, number: Some(number) }
}

impl Panel {
    fn new<T>(name: &str, columns: &[&str], items: &[T], row: impl Fn(&T) -> Vec<Cell>) -> Self {
        Self {
            id: name.to_owned(),
            title: format!("{name} ({})", items.len()),
            columns: columns.iter().map(|name| Cell::from(*name).text).collect(),
            rows: items.iter().map(row).collect(),
        }
    }

    /// Sorts numbers in descending order, followed by text in ascending order.
    pub fn sort_by(&mut self, column: usize) {
        if column < self.columns.len() {
            let number = |row: &[Cell]| row[column].number.unwrap_or(f64::NEG_INFINITY);
            self.rows.sort_by(|one, other| {
                number(other).total_cmp(&number(one)).then_with(|| one[column].text.cmp(&other[column].text))
            });
        }
    }
}

/// Returns the tables in tab order. Those about decoding and bridges come first, and only if they apply.
pub fn all(overview: &Overview, summaries: &[SummaryTable]) -> Vec<Panel> {
    let mut panels =
        vec![records(&overview.decoders), exporters(&overview.exporter_losses), bridges(&overview.bridges)];
    panels.retain(|panel| !panel.rows.is_empty());
    panels.extend(summaries.iter().map(summary));
    let total = overview.traffic.events_per_s.max(1.0);
    let share = |share: &TrafficShare| {
        vec![share.name.as_str().into(), rate(share.events_per_s), percent(share.events_per_s * 100.0 / total)]
    };
    let link = |link: &LinkLevel| vec![link.name.as_str().into(), count(link.events), percent(link.percent)];
    panels.extend([
        queues(&overview.ingest),
        Panel::new("Topics", &["topic", "events/s", "share"], &overview.traffic.topics, share),
        threads(&overview.threads),
        Panel::new("UDP senders", &["address", "events/s", "share"], &overview.traffic.senders, share),
        Panel::new("Links between threads", &["name", "events", "full"], &overview.links, link),
        consumers(&overview.consumers),
    ]);
    panels
}

pub fn alerts(active: &[ActiveAlert]) -> Panel {
    let now_ms = std::time::UNIX_EPOCH.elapsed().map_or(0, |now| now.as_millis() as i64);
    Panel::new("Active alerts", &["alert", "key", "for s", "state", "last rates"], active, |alert| {
        let key = Vec::from_iter(alert.key.iter().map(|(_, value)| value.as_deref().unwrap_or("-"))).join(", ");
        let rates = alert.values.iter().rev().filter_map(|(name, value)| {
            Some(format!("{} {}/s", measure(value.as_f64()?).text, name.strip_suffix("_per_s")?))
        });
        let (state, rates) = (if alert.is_clearing { "clearing" } else { "active" }, Vec::from_iter(rates).join(", "));
        let seconds = count((now_ms - alert.start_ms).max(0) as u64 / 1000);
        vec![alert.name.as_str().into(), key.as_str().into(), seconds, state.into(), rates.as_str().into()]
    })
}

fn records(decoders: &[DecoderRates]) -> Panel {
    let rates = ["input", "decoded/s", "kept/s", "filtered/s", "sampled out/s", "summarized only/s"];
    Panel::new("Records", &[&rates[..], &["waiting", "dropped", "undecodable"]].concat(), decoders, |one| {
        let mut row = vec![one.input.as_str().into(), rate(one.decoded_per_s)];
        row.extend([one.kept_per_s, one.filtered_per_s, one.sampled_out_per_s, one.summarized_only_per_s].map(rate));
        row.extend([one.waiting, one.dropped, one.undecodable].map(count));
        row
    })
}

fn bridges(bridges: &[BridgeReport]) -> Panel {
    Panel::new("Bridges", &["name", "state", "delivered", "skipped", "rejected", "last error"], bridges, |one| {
        let [name, state, error] = [&*one.name, &one.state, one.last_error.as_deref().unwrap_or("")].map(Cell::from);
        vec![name, state, count(one.delivered), count(one.skipped), count(one.rejected), error]
    })
}

fn exporters(losses: &[ExporterLoss]) -> Panel {
    Panel::new("Flow exporters with losses", &["exporter", "input", "lost/s", "lost", "unit"], losses, |one| {
        let [name, input, unit] = [&one.name, &one.input, &one.unit].map(|text| Cell::from(text.as_str()));
        vec![name, input, rate(one.lost_per_s), count(one.lost), unit]
    })
}

fn summary(table: &SummaryTable) -> Panel {
    let row = |row: &SummaryRow| {
        let cell = |(column, value): (usize, &Value)| match value {
            _ if row.is_other && column == 0 => "(other)".into(),
            Value::String(text) => text.as_str().into(),
            _ => value.as_f64().map_or("".into(), measure),
        };
        row.cells.iter().enumerate().map(cell).collect()
    };
    let seconds = (table.end_ms - table.start_ms) as f64 / 1e3;
    let omitted = if table.omitted_count > 0 { format!(", {} rows not shown", table.omitted_count) } else { "".into() };
    Panel {
        id: format!("{}/{}", table.input, table.index),
        title: Cell::from(format!("{} ({}, {seconds} s{omitted})", table.topic, table.input).as_str()).text,
        ..Panel::new("", &Vec::from_iter(table.columns.iter().map(String::as_str)), &table.rows, row)
    }
}

fn queues(ingest: &[Ingest]) -> Panel {
    Panel::new("Queues and sockets", &["name", "datagrams/s", "events/s", "lost/s", "busy", "mode"], ingest, |queue| {
        let mut row = vec![queue.name.as_str().into()];
        row.extend([queue.datagrams_per_s, queue.events_per_s, queue.dropped_per_s].map(rate));
        row.extend([percent(queue.busy_percent), queue.mode.as_str().into()]);
        row
    })
}

fn threads(threads: &[ThreadLoad]) -> Panel {
    Panel::new("Threads", &["name", "CPU", "busy", "in handlers"], threads, |load| {
        let cpu = load.cpu.map_or("any".into(), |cpu| count(cpu.into()));
        vec![load.name.as_str().into(), cpu, percent(load.busy_percent), percent(load.work_percent)]
    })
}

fn consumers(consumers: &[Consumer]) -> Panel {
    let columns = ["name", "kind", "lag", "in flight", "members"];
    Panel::new("Durable subscriptions and groups", &columns, consumers, |consumer| {
        let members = match consumer.late_members {
            0 => count(consumer.members as u64),
            late => Cell { text: format!("{}, {late} late", consumer.members), number: Some(consumer.members as f64) },
        };
        let lag = consumer.lag.map_or("no stream".into(), count);
        vec![consumer.name.as_str().into(), consumer.kind.into(), lag, count(consumer.in_flight), members]
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn very_small_and_very_large_measurements_keep_three_digits() {
        assert_eq!(
            [0.001, -0.5, 0.0, 2e12, 7.2e16].map(|number| measure(number).text),
            ["1.00e-3", "-0.50", "0", "2.00T", "7.20e16"]
        );
    }

    #[test]
    fn numbers_sort_descending_and_text_ascending() {
        let share = |name: &str, events_per_s| TrafficShare { name: name.to_owned(), events_per_s };
        let mut overview = Overview::default();
        overview.traffic.topics = vec![share("b", 9.0), share("a", 10.0), share("c", 1.0)];
        let order = |column: Option<usize>| {
            let mut topics = all(&overview, &[]).remove(1);
            column.into_iter().for_each(|column| topics.sort_by(column));
            topics.rows.iter().map(|row| row[0].text.clone()).collect::<String>()
        };
        assert_eq!((order(None), order(Some(0)), order(Some(1))), ("bac".into(), "abc".into(), "abc".into()));
    }

    #[test]
    fn a_topic_cannot_control_the_terminal() {
        let mut overview = Overview::default();
        overview.traffic.topics = vec![TrafficShare { name: "a\x1b[2J\n".to_owned(), events_per_s: 1.0 }];
        assert_eq!(all(&overview, &[])[1].rows[0][0].text, r"a\u{1b}[2J\n");
    }

    #[test]
    fn a_bar_is_as_long_as_its_share() {
        let texts = [0.0, 50.0, 97.5, 100.0].map(|number| percent(number).text);
        assert_eq!(texts, ["  0 % ", " 50 % ██▌", " 98 % ████▉", "100 % █████"]);
    }
}
