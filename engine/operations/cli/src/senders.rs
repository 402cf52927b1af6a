//! `eventstream senders`: lists the senders of a running engine's inputs, or forgets some.

use std::net::IpAddr;
use std::path::PathBuf;
use std::process::ExitCode;

use eventstream_admin::{Forget, Request, json_for_stdout};
use eventstream_metrics::{SenderListing, SenderReport, SenderState, rate_text, seconds_text};

use crate::columns::columns;
use crate::control_socket::ask;
use crate::print;

const HEADER: [&str; 11] = [
    "INPUT",
    "SENDER",
    "HOST",
    "STATE",
    "MESSAGES/S",
    "MESSAGES",
    "LAST",
    "UNDECODABLE",
    "CLOCK",
    "DUPLICATES",
    "LOST",
];

#[derive(clap::Args)]
pub(crate) struct SendersOptions {
    #[command(subcommand)]
    action: Option<Action>,
    /// Select only the senders of this input.
    #[arg(long, global = true, value_name = "NAME")]
    input: Option<String>,
    /// Select only the steady senders that have stopped.
    #[arg(long, global = true)]
    silent: bool,
    /// Print the result as JSON on one line.
    #[arg(long, global = true)]
    json: bool,
    /// The running engine's configuration file. Required if it sets control.socket.
    #[arg(long, global = true)]
    config: Option<PathBuf>,
}

#[derive(clap::Subcommand)]
enum Action {
    /// Removes a retired sender from the list, which ends its finding. If it sends again, it is listed as new.
    Forget {
        /// The sender's IP address. Without it, --silent forgets all silent senders.
        address: Option<IpAddr>,
    },
}

impl SendersOptions {
    pub fn run(&self) -> Result<ExitCode, String> {
        let text = match self.action {
            Some(Action::Forget { address }) => self.forget(address)?,
            None => self.list()?,
        };
        print(text.trim_end()).map(|()| ExitCode::SUCCESS)
    }

    fn forget(&self, address: Option<IpAddr>) -> Result<String, String> {
        if address.is_none() && !self.silent {
            return Err("name the address to forget, or pass --silent to forget all silent senders".to_owned());
        }
        let mut which = Forget::default();
        (which.input, which.address, which.silent) = (self.input.clone(), address, self.silent);
        let count: u64 = ask(&Request::SendersForget(which), self.config.as_deref())?;
        let noun = if count == 1 { "sender" } else { "senders" };
        Ok(if self.json { format!("{{\"forgotten\":{count}}}") } else { format!("forgot {count} {noun}") })
    }

    fn list(&self) -> Result<String, String> {
        let mut inputs: Vec<SenderListing> = ask(&Request::Senders, self.config.as_deref())?;
        if let Some(name) = &self.input {
            inputs.retain(|listing| listing.counts.input == *name);
            if inputs.is_empty() {
                return Err(format!("--input: there is no input named `{name}`"));
            }
        }
        for listing in inputs.iter_mut().filter(|_| self.silent) {
            listing.senders.retain(|sender| sender.state == SenderState::Silent);
        }
        if !self.json {
            return Ok(table(&inputs));
        }
        let inputs = serde_json::to_string(&inputs).map_err(|error| error.to_string())?;
        Ok(json_for_stdout(format!("{{\"inputs\":{inputs}}}")))
    }
}

fn table(inputs: &[SenderListing]) -> String {
    let mut senders: Vec<_> =
        inputs.iter().flat_map(|listing| listing.senders.iter().map(|one| (&listing.counts.input, one))).collect();
    senders.sort_by_key(|(_, sender)| sender.state != SenderState::Silent);
    let rows = senders.iter().map(|(input, sender)| row(input, sender));
    let mut text = if senders.is_empty() { "no senders\n".to_owned() } else { columns(HEADER, rows) };
    for counts in inputs.iter().map(|listing| &listing.counts).filter(|counts| counts.unlisted_messages > 0) {
        text += &format!(
            "{}: {} messages came from senders that are not listed, because of senders.max_per_input\n",
            counts.input, counts.unlisted_messages
        );
    }
    text
}

fn row(input: &str, sender: &SenderReport) -> [String; HEADER.len()] {
    let losses = [
        (sender.lost_records, "records"),
        (sender.lost_datagrams, "datagrams"),
        (sender.shed, "shed"),
        (sender.rate_limited, "rate-limited"),
    ];
    let losses = losses.iter().filter(|(count, _)| *count > 0).map(|(count, kind)| format!("{count} {kind}"));
    let uncounted = sender.last_rate_limited_ns.filter(|_| sender.rate_limited == 0).map(|_| "rate-limited".to_owned());
    let losses: Vec<String> = losses.chain(uncounted).collect();
    let clock = sender.clock_offset_seconds.map(|offset_s| match offset_s {
        // Most timestamps have whole seconds.
        _ if offset_s.abs() < 1.5 => "0s".to_owned(),
        ..0.0 => format!("-{}", seconds_text(-offset_s)),
        _ => format!("+{}", seconds_text(offset_s)),
    });
    let hostname = if sender.is_relay { Some("(several)") } else { sender.hostname.as_deref() };
    [
        input.to_owned(),
        sender.address.clone(),
        hostname.unwrap_or("-").to_owned(),
        sender.state.name().to_owned(),
        rate_text(sender.messages_per_s),
        sender.messages.to_string(),
        format!("{} ago", seconds_text(sender.quiet_seconds)),
        sender.undecodable.to_string(),
        clock.unwrap_or_else(|| "-".to_owned()),
        sender.duplicates.to_string(),
        if losses.is_empty() { "0".to_owned() } else { losses.join(", ") },
    ]
}
