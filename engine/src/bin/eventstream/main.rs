//! The `eventstream` command.

mod client;
mod control_socket;
mod doctor;
#[cfg(test)]
mod documented;
mod logging;
mod options;
mod output;
mod run;
mod sandbox;
mod send;
mod state;
mod status;
mod tail;
mod top;
mod topology;

use std::io::Write as _;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{CommandFactory, Parser, Subcommand};
use eventstream::admin::{ReloadRequest, Request};
use eventstream::cli::{ClusterOptions, DlqCommand, LogCommand, SubscriptionsCommand, UserCommand, Verdict};
use eventstream::config::LogFormat;

use control_socket::{ask, ask_for_letters};
use doctor::DoctorOptions;
use options::LayoutOptions;
use run::RunOptions;
use send::SendOptions;
use state::StateAction;
use tail::TailOptions;
use top::TopOptions;

/// Exit code of a command that failed.
const FAILED: u8 = 2;

/// Event streaming engine for UDP floods and ordinary TCP clients.
#[derive(Parser)]
#[command(version, about)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the engine until SIGTERM or SIGINT, then drains it and prints the ledger.
    Run(RunOptions),
    /// Publishes events.
    Send(SendOptions),
    /// Subscribes to events and prints them.
    Tail(TailOptions),
    /// Prints a completion script for a shell.
    Completions {
        /// Your shell.
        shell: clap_complete::Shell,
    },
    /// Writes the man pages of all commands into a folder, for packages.
    #[command(hide = true)]
    ManPages {
        /// An existing folder.
        folder: PathBuf,
    },
    /// Shows the machine's CPUs, memory and interface, and the layout of threads that a configuration gets on it.
    Topology {
        #[command(flatten)]
        layout: LayoutOptions,
        /// Print both as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Checks this host for what costs events or speed, and names the command that mends it. Changes nothing.
    ///
    /// Exit codes: 0, nothing is wrong. 1, there are problems. 2, the configuration is invalid.
    Doctor(DoctorOptions),
    /// Shows the state, ledger and latencies of a running engine. Prints JSON unless standard output is a terminal.
    Status {
        /// Print the whole report as JSON on one line.
        #[arg(long)]
        json: bool,
        /// The running engine's configuration file, needed if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Shows a running engine live: what is wrong, rates and losses at each stage, queues, threads, topics, senders and consumers.
    Top(TopOptions),
    /// Shows or sets the state of a running engine.
    State {
        #[command(subcommand)]
        action: StateAction,
        /// The running engine's configuration file, needed if it sets control.socket.
        #[arg(long, global = true)]
        config: Option<PathBuf>,
    },
    /// Makes a running engine reload its configuration file, and waits for the result.
    ///
    /// Exit codes: 0, the changes are applied, except for those that are listed as needing a restart. 1, with --strict, there are such
    /// changes. 2, the engine refused the file and keeps its configuration.
    Reload {
        /// The running engine's configuration file, needed if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
        /// Exit with code 1 if a change needs a restart.
        #[arg(long)]
        strict: bool,
    },
    /// Reads, checks, exports or imports the event log in a data directory that no engine is using.
    Log {
        #[command(subcommand)]
        command: LogCommand,
    },
    /// Lists or deletes the durable subscriptions and groups of a running engine.
    Subscriptions {
        #[command(subcommand)]
        command: SubscriptionsCommand,
    },
    /// Shows, checks or changes the nodes that replicate topics.
    Cluster(ClusterOptions),
    /// Adds, lists, removes or checks the users of an engine whose clients need an identity.
    User {
        #[command(subcommand)]
        command: UserCommand,
    },
    /// Lists, replays or purges the dead letters of a running engine, or in a data directory that no engine is using.
    Dlq {
        #[command(subcommand)]
        command: DlqCommand,
    },
}

fn main() -> ExitCode {
    let result = match Cli::parse().command {
        Command::Run(options) => run::run(&options),
        Command::Send(options) => options.run(),
        Command::Tail(options) => options.run(),
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut Cli::command(), "eventstream", &mut std::io::stdout());
            Ok(ExitCode::SUCCESS)
        }
        Command::ManPages { folder } => clap_mangen::generate_to(Cli::command(), &folder)
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| format!("cannot write man pages into {}: {error}", folder.display())),
        Command::Topology { layout, json } => topology::run(&layout, json),
        Command::Doctor(options) => doctor::run(&options),
        Command::Status { json, config } => status::run(json, config.as_deref()),
        Command::Top(options) => top::run(&options),
        Command::State { action, config } => state::run(&action, config.as_deref()),
        Command::Reload { config, strict } => ask(&Request::Reload, config.as_deref()).and_then(|answer| {
            let answer = answer.as_str().unwrap_or_default();
            print(answer)?;
            Ok(ExitCode::from(u8::from(strict && ReloadRequest::needs_restart(answer))))
        }),
        Command::Log { command } => command.run().map(code),
        Command::Subscriptions { command } => command.run(ask).map(|()| ExitCode::SUCCESS),
        Command::Cluster(options) => options.run(ask).map(|is_well| ExitCode::from(u8::from(!is_well))),
        Command::User { command } => command.run().map(|is_allowed| ExitCode::from(u8::from(!is_allowed))),
        Command::Dlq { command } => command.run(ask_for_letters).map(code),
    };
    result.unwrap_or_else(|message| {
        logging::print_error(&message, LogFormat::Text);
        ExitCode::from(FAILED)
    })
}

fn code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Whole => ExitCode::SUCCESS,
        Verdict::Damaged => ExitCode::from(1),
    }
}

/// Prints an answer. A reader that closes the pipe early is no error.
fn print(text: impl std::fmt::Display) -> Result<(), String> {
    match writeln!(std::io::stdout(), "{text}") {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(format!("cannot write to standard output: {error}"))
        }
        _ => Ok(()),
    }
}
