//! `eventstream subscriptions`: manages the durable subscriptions and consumer groups of a running engine.

use std::io::Write as _;
use std::path::PathBuf;

use clap::Subcommand;
use eventstream_admin::{Request, json_for_stdout};
use eventstream_core::runtime::clock::unix_now;
use eventstream_data_cli::{TimeArgument, one_of};
use eventstream_search::time;
use eventstream_subscribe::{Destination, Listed, NameKind};
use eventstream_text::escape::escaped;
use serde_json::Value;

use crate::columns::columns;
use crate::control_socket::ask;

#[derive(Subcommand)]
pub(crate) enum SubscriptionsCommand {
    /// Lists durable subscriptions and consumer groups with their position, lag and members.
    List {
        /// Print all fields as JSON.
        #[arg(long)]
        json: bool,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Moves a durable subscription or consumer group to the beginning, a time or the end. Its members stay connected,
    /// and its unacknowledged events are forgotten.
    Move {
        /// Name of the subscription or group.
        name: String,
        /// The new position: earliest, end, or a time such as 1h (ago), 2026-11-24 or 2026-11-24T10:30:00+01:00.
        #[arg(long, value_parser = parse_destination)]
        to: Destination,
        /// The kind to move, if a durable subscription and a consumer group have the same name.
        #[arg(long, value_parser = one_of([NameKind::Durable, NameKind::Group], NameKind::as_str))]
        kind: Option<NameKind>,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Deletes a durable subscription or consumer group, including its position. It must have no connected members.
    Delete {
        /// Name of the subscription or group.
        name: String,
        /// The kind to delete, if a durable subscription and a consumer group have the same name.
        #[arg(long, value_parser = one_of([NameKind::Durable, NameKind::Group], NameKind::as_str))]
        kind: Option<NameKind>,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
}

impl SubscriptionsCommand {
    pub fn run(&self) -> Result<(), String> {
        match self {
            Self::List { json, config } => {
                let response: Value = ask(&Request::Subscriptions, config.as_deref())?;
                if let Some(notice) = left_out(&ask::<Value>(&Request::Status, config.as_deref())?["cluster"]) {
                    eprintln!("eventstream: {notice}");
                }
                let text = if *json { json_for_stdout(format!("{response:#}\n")) } else { table(response)? };
                match std::io::stdout().write_all(text.as_bytes()) {
                    // A broken pipe, as with `head`, is not an error.
                    Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
                        Err(format!("standard output: {error}"))
                    }
                    _ => Ok(()),
                }
            }
            Self::Move { name, to, kind, config } => {
                let request = Request::SubscriptionMove { name: name.clone(), kind: *kind, to: *to };
                let kind: String = ask(&request, config.as_deref())?;
                let place = match to {
                    Destination::Earliest => "the beginning".to_owned(),
                    Destination::End => "the end".to_owned(),
                    Destination::TimeNs(time_ns) => time::shown(*time_ns),
                };
                println!("{kind} {name} moved to {place}");
                Ok(())
            }
            Self::Delete { name, kind, config } => {
                let request = Request::SubscriptionDelete { name: name.clone(), kind: *kind };
                println!("{} {name} deleted", ask::<String>(&request, config.as_deref())?);
                Ok(())
            }
        }
    }
}

fn parse_destination(text: &str) -> Result<Destination, String> {
    match text {
        "earliest" => Ok(Destination::Earliest),
        "end" => Ok(Destination::End),
        _ => {
            let time = TimeArgument::parse(text).map_err(|why| format!("use earliest, end or a time: {why}"))?;
            time.check_unambiguous("--to")?;
            if time.time_ns > unix_now() {
                return Err(format!(
                    "{} is in the future; to skip all stored events, use end",
                    time::shown(time.time_ns)
                ));
            }
            Ok(Destination::TimeNs(time.time_ns))
        }
    }
}

/// Returns a notice if this node's list is incomplete because it is not the leader. `cluster` is the cluster section of
/// its status.
fn left_out(cluster: &Value) -> Option<String> {
    cluster["role"].as_str().filter(|role| *role != "leader")?;
    let leader = cluster["leader"]
        .as_u64()
        .map_or_else(|| "there is currently no leader".to_owned(), |id| format!("run this command on node {id}"));
    Some(format!("only the cluster's leader lists all subscriptions to replicated topics; {leader}"))
}

fn table(response: Value) -> Result<String, String> {
    let all: Vec<Listed> =
        serde_json::from_value(response).map_err(|error| format!("cannot parse the engine's response: {error}"))?;
    let head = ["KIND", "NAME", "STREAM", "EPOCH", "OFFSET", "LAG", "MEMBERS", "IN FLIGHT", "OWNER", "FILTER"];
    let rows = all.into_iter().map(|name| {
        [
            name.kind.as_str().to_owned(),
            name.name,
            name.stream,
            name.position.epoch.to_string(),
            name.position.offset.to_string(),
            name.lag.map_or_else(|| "no stream".to_owned(), |lag| lag.to_string()),
            match name.late_members {
                0 => name.members.to_string(),
                late => format!("{}, {late} late", name.members),
            },
            name.in_flight.to_string(),
            name.owner.unwrap_or_else(|| "-".to_owned()),
            match name.payload_filter {
                Some(text) => format!("{} where {}", name.filter, escaped(text.replace('\n', " ").as_bytes())),
                None => name.filter,
            },
        ]
    });
    Ok(columns(head, rows))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_fit_their_widest_cell() {
        let one = serde_json::json!({
            "kind": "group", "name": "billing", "filter": "orders/#", "classes": ["batch"], "stream": "default",
            "by_topic": true, "position": {"epoch": 2, "offset": 1234}, "lag": null, "members": 0, "in_flight": 7,
        });
        let mut other = one.clone();
        (other["members"], other["late_members"]) = (3.into(), 1.into());
        other["owner"] = "shop".into();
        let table = table(serde_json::json!([one, other])).unwrap();
        let wanted = "\
KIND   NAME     STREAM   EPOCH  OFFSET  LAG        MEMBERS    IN FLIGHT  OWNER  FILTER
group  billing  default  2      1234    no stream  0          7          -      orders/#
group  billing  default  2      1234    no stream  3, 1 late  7          shop   orders/#
";
        assert_eq!(table, wanted);
    }
}
