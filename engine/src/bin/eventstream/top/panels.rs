//! The contents and sort order of the tables in `top`.

use eventstream::admin::{Overview, short};
use eventstream::metrics::TrafficShare;
use eventstream::text::escape::escaped;

/// The tables, in tab order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PanelKind {
    #[default]
    Queues,
    Threads,
    Links,
    Topics,
    Senders,
    Consumers,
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

impl PanelKind {
    pub const ALL: [Self; 6] = [Self::Queues, Self::Threads, Self::Links, Self::Topics, Self::Senders, Self::Consumers];

    pub const fn title(self) -> &'static str {
        match self {
            Self::Queues => "Queues and sockets",
            Self::Threads => "Threads",
            Self::Links => "Links between threads",
            Self::Topics => "Topics",
            Self::Senders => "UDP senders",
            Self::Consumers => "Durable subscriptions and groups",
        }
    }

    pub const fn columns(self) -> &'static [&'static str] {
        match self {
            Self::Queues => &["name", "datagrams/s", "events/s", "lost/s", "busy", "mode"],
            Self::Threads => &["name", "CPU", "busy", "in handlers"],
            Self::Links => &["name", "events", "full"],
            Self::Topics => &["topic", "events/s", "share"],
            Self::Senders => &["address", "events/s", "share"],
            Self::Consumers => &["name", "kind", "lag", "in flight", "members"],
        }
    }

    /// Returns the table's rows, optionally sorted by a column. Numbers sort in descending order and text in ascending
    /// order.
    pub fn rows(self, overview: &Overview, sorted_by: Option<usize>) -> Vec<Vec<Cell>> {
        let mut rows = self.unsorted(overview);
        if let Some(column) = sorted_by {
            rows.sort_by(|one, other| match (one[column].number, other[column].number) {
                (Some(one), Some(other)) => other.total_cmp(&one),
                _ => one[column].text.cmp(&other[column].text),
            });
        }
        rows
    }

    fn unsorted(self, overview: &Overview) -> Vec<Vec<Cell>> {
        let shares = |shares: &[TrafficShare]| {
            let all = overview.traffic.events_per_s.max(1.0);
            let row = |share: &TrafficShare| {
                vec![share.name.as_str().into(), rate(share.events_per_s), percent(share.events_per_s * 100.0 / all)]
            };
            shares.iter().map(row).collect()
        };
        match self {
            Self::Queues => {
                let row = |queue: &eventstream::admin::Ingest| {
                    let rates = [queue.datagrams_per_s, queue.events_per_s, queue.dropped_per_s].map(rate);
                    let mut row = vec![queue.name.as_str().into()];
                    row.extend(rates);
                    row.extend([percent(queue.busy_percent), queue.mode.as_str().into()]);
                    row
                };
                overview.ingest.iter().map(row).collect()
            }
            Self::Threads => {
                let cpu = |cpu: Option<u32>| cpu.map_or("any".into(), |cpu| count(cpu.into()));
                let threads = overview.threads.iter();
                let row = |load: &eventstream::admin::ThreadLoad| {
                    vec![
                        load.name.as_str().into(),
                        cpu(load.cpu),
                        percent(load.busy_percent),
                        percent(load.work_percent),
                    ]
                };
                threads.map(row).collect()
            }
            Self::Links => {
                let links = overview.links.iter();
                links.map(|link| vec![link.name.as_str().into(), count(link.events), percent(link.percent)]).collect()
            }
            Self::Topics => shares(&overview.traffic.topics),
            Self::Senders => shares(&overview.traffic.senders),
            Self::Consumers => {
                let row = |consumer: &eventstream::admin::Consumer| {
                    let members = match consumer.late_members {
                        0 => count(consumer.members as u64),
                        late => Cell {
                            text: format!("{}, {late} late", consumer.members),
                            number: Some(consumer.members as f64),
                        },
                    };
                    let lag = consumer.lag.map_or("no stream".into(), count);
                    vec![consumer.name.as_str().into(), consumer.kind.into(), lag, count(consumer.in_flight), members]
                };
                overview.consumers.iter().map(row).collect()
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_sort_descending_and_text_ascending() {
        let share = |name: &str, events_per_s| TrafficShare { name: name.to_owned(), events_per_s };
        let mut overview = Overview::default();
        overview.traffic.topics = vec![share("b", 9.0), share("a", 10.0), share("c", 1.0)];
        let order = |column| {
            PanelKind::Topics.rows(&overview, column).iter().map(|row| row[0].text.clone()).collect::<String>()
        };
        assert_eq!((order(None), order(Some(0)), order(Some(1))), ("bac".into(), "abc".into(), "abc".into()));
    }

    #[test]
    fn a_topic_cannot_control_the_terminal() {
        let mut overview = Overview::default();
        overview.traffic.topics = vec![TrafficShare { name: "a\x1b[2J\n".to_owned(), events_per_s: 1.0 }];
        assert_eq!(PanelKind::Topics.rows(&overview, None)[0][0].text, r"a\u{1b}[2J\n");
    }

    #[test]
    fn a_bar_is_as_long_as_its_share() {
        let texts = [0.0, 50.0, 97.5, 100.0].map(|number| percent(number).text);
        assert_eq!(texts, ["  0 % ", " 50 % ██▌", " 98 % ████▉", "100 % █████"]);
    }
}
