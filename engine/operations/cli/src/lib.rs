//! The `eventstream` command line. The commands that work per event are in [`eventstream_data_cli`].
#![forbid(unsafe_code)]

mod backup;
mod cgroup;
mod check;
mod cluster;
mod columns;
mod control_socket;
mod doctor;
#[cfg(test)]
mod documented;
mod logging;
mod options;
mod output;
mod program;
mod recipe;
mod run;
mod sandbox;
mod senders;
mod socket_buffers;
mod state;
mod status;
mod subscriptions;
mod templates;
mod top;
mod topology;
mod user;

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::atomic::Ordering;

use backup::BackupOptions;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand};
use cluster::ClusterOptions;
use control_socket::call;
use doctor::DoctorOptions;
use eventstream_admin::{ReplyCode, Request};
use eventstream_config::LogFormat;
use eventstream_data_cli::{DecodeOptions, DlqCommand, FAILED, SearchOptions, SendOptions, TailOptions, Verdict};
use options::LayoutOptions;
pub use program::Program;
use run::RunOptions;
use senders::SendersOptions;
use state::StateAction;
use subscriptions::SubscriptionsCommand;
use top::TopOptions;
use user::UserCommand;

/// Event streaming engine for high-rate UDP traffic and ordinary TCP clients.
#[derive(Parser)]
#[command(name = "eventstream", version)]
struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Subcommand)]
enum Command {
    /// Runs the engine and its bridges. On SIGTERM or SIGINT, shuts down gracefully and prints the ledger.
    Run(RunOptions),
    /// Describes what a configuration receives, stores and forwards, and reports likely mistakes. Contacts nothing.
    ///
    /// Exit codes: 0 if the file is valid, 1 if --strict is set and there are warnings, 2 if it is invalid.
    Check(check::CheckOptions),
    /// Lists the packaged recipes, or installs one as the service's configuration.
    Recipe {
        #[command(subcommand)]
        command: recipe::RecipeCommand,
    },
    /// Publishes events.
    Send(SendOptions),
    /// Subscribes to events and prints them.
    Tail(TailOptions),
    /// Searches the stored events of a running engine or a data directory, or adds them up.
    ///
    /// Exit codes: 0 if the result is complete, even if it is empty; 1 if it is incomplete; 2 if the search failed.
    Search(Box<SearchOptions>),
    /// Runs lines of text or a packet capture through a configuration, without an engine or any target.
    ///
    /// For text, shows each line's fields and topic, the alerts, and what each bridge would send. For a capture, prints
    /// the events to standard output as lines of JSON, and the counts to standard error.
    Decode(DecodeOptions),
    /// Prints the JSON Schema of the configuration file, for editors.
    ConfigSchema {
        /// Print the schema of the users file instead.
        #[arg(long)]
        users: bool,
    },
    /// Prints a completion script for a shell.
    Completions {
        /// The shell to generate the script for.
        shell: clap_complete::Shell,
    },
    /// Writes man pages for all commands to a directory, for packaging.
    #[command(hide = true)]
    ManPages {
        /// The output directory, which must exist.
        directory: PathBuf,
    },
    /// Shows this machine's CPUs, memory and network interface, and the thread layout that a configuration would use.
    Topology {
        #[command(flatten)]
        layout: LayoutOptions,
        /// Print the machine and the layout as JSON.
        #[arg(long)]
        json: bool,
    },
    /// Checks this host for settings that cause event loss or reduce performance, and suggests fixes. Makes no changes.
    ///
    /// Exit codes: 0 if there are no problems, 1 if problems were found, 2 if the configuration is invalid.
    Doctor(DoctorOptions),
    /// Shows the state, ledger and latencies of a running engine. Prints JSON unless standard output is a terminal.
    Status {
        /// Print the full report as JSON on one line.
        #[arg(long)]
        json: bool,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Shows a live view of a running engine: problems, rates and losses per stage, queues, threads, topics, senders
    /// and consumers.
    Top(TopOptions),
    /// Lists the senders of a running engine's inputs, with their rates, losses and clocks. Silent senders come first.
    Senders(SendersOptions),
    /// Lists the flow exporters that send to a running engine, with their losses and templates.
    Templates {
        /// Print the list as JSON on one line. It also includes the sampling rates.
        #[arg(long)]
        json: bool,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
    },
    /// Shows or sets the state of a running engine.
    State {
        #[command(subcommand)]
        action: StateAction,
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long, global = true)]
        config: Option<PathBuf>,
    },
    /// Reloads a running engine's configuration file, and waits for the result.
    ///
    /// Exit codes: 0 if the changes were applied, except for any listed as needing a restart; 1 if --strict is set and
    /// a change needs a restart; 2 if the engine rejected the file and kept its current configuration.
    Reload {
        /// The running engine's configuration file. Required if it sets control.socket.
        #[arg(long)]
        config: Option<PathBuf>,
        /// Exit with code 1 if a change needs a restart.
        #[arg(long)]
        strict: bool,
    },
    /// Copies an engine's event log, dead letters and subscription positions, even while it runs. A later backup to the
    /// same directory copies only what is new.
    ///
    /// Exit codes: 0 if the backup is complete, 1 if corrupt data was found, 2 if the backup failed.
    Backup(BackupOptions),
    /// Reads, verifies, exports or imports the event log in a data directory.
    Log {
        #[command(subcommand)]
        command: eventstream_data_cli::LogCommand,
    },
    /// Lists or deletes the durable subscriptions and consumer groups of a running engine.
    Subscriptions {
        #[command(subcommand)]
        command: SubscriptionsCommand,
    },
    /// Shows the cluster's status, checks its health, or changes its members.
    Cluster(ClusterOptions),
    /// Adds, lists, removes or checks users, for an engine that requires authentication.
    User {
        #[command(subcommand)]
        command: UserCommand,
    },
    /// Lists, replays or purges dead letters, in a running engine or in a data directory that is not in use.
    Dlq {
        #[command(subcommand)]
        command: DlqCommand,
    },
}

/// Runs the command in the process's arguments. `version` is the text for `--version`. `is_quick` is set if the
/// binary was built with the profile `quick`.
pub fn main(version: &'static str, is_quick: bool, program: Program) -> ExitCode {
    let definition = || Cli::command().version(version);
    let cli = match definition().try_get_matches().and_then(|matches| Cli::from_arg_matches(&matches)) {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            // A mistake in the unit's command line is a failed start too. Without standard error, the code reports it.
            let _ = error.print();
            return run::failed_start::exit_code(&error.to_string(), None, LogFormat::Text).into();
        }
        Err(help) => help.exit(),
    };
    let handlers = program.install();
    run::quick_build::IS_DUE.store(is_quick, Ordering::Relaxed);
    let result = match cli.command {
        Command::Run(options) => run::run(&options, handlers),
        Command::Check(options) => options.run(),
        Command::Recipe { command } => command.run().map(|()| ExitCode::SUCCESS),
        Command::Send(options) => options.run(),
        Command::Tail(options) => options.run(),
        Command::Search(options) => options.run(),
        Command::Decode(options) => options.run(),
        Command::ConfigSchema { users } => {
            let schema =
                if users { eventstream_config::users_json_schema() } else { eventstream_config::json_schema() };
            print(schema.trim_end()).map(|()| ExitCode::SUCCESS)
        }
        Command::Completions { shell } => {
            clap_complete::generate(shell, &mut definition(), "eventstream", &mut std::io::stdout());
            Ok(ExitCode::SUCCESS)
        }
        Command::ManPages { directory } => clap_mangen::generate_to(definition(), &directory)
            .map(|()| ExitCode::SUCCESS)
            .map_err(|error| format!("cannot write man pages to {}: {error}", directory.display())),
        Command::Topology { layout, json } => topology::run(&layout, json),
        Command::Doctor(options) => doctor::run(&options),
        Command::Status { json, config } => status::run(json, config.as_deref()),
        Command::Templates { json, config } => templates::run(json, config.as_deref()),
        Command::Senders(options) => options.run(),
        Command::Top(options) => top::run(&options),
        Command::State { action, config } => state::run(&action, config.as_deref()),
        Command::Reload { config, strict } => reload(config.as_deref(), strict),
        Command::Backup(options) => options.run().map(code),
        Command::Log { command } => command.run().map(code),
        Command::Subscriptions { command } => command.run().map(|()| ExitCode::SUCCESS),
        Command::Cluster(options) => options.run(),
        Command::User { command } => command.run().map(|is_allowed| ExitCode::from(u8::from(!is_allowed))),
        Command::Dlq { command } => command.run(call).map(code),
    };
    result.unwrap_or_else(|message| {
        logging::print_error(&message, LogFormat::Text);
        ExitCode::from(FAILED)
    })
}

fn reload(config: Option<&Path>, is_strict: bool) -> Result<ExitCode, String> {
    let reply = call::<serde_json::Value>(&Request::Reload, config, &mut |_| Ok(()))?;
    print(reply.value.as_str().unwrap_or_default())?;
    Ok(ExitCode::from(u8::from(is_strict && reply.code == ReplyCode::NeedsRestart)))
}

fn code(verdict: Verdict) -> ExitCode {
    match verdict {
        Verdict::Whole => ExitCode::SUCCESS,
        Verdict::Damaged => ExitCode::from(1),
    }
}

/// Prints a line to standard output. A broken pipe is not an error.
fn print(text: impl std::fmt::Display) -> Result<(), String> {
    print_text(&format!("{text}\n"))
}

/// Like [`print`], without a line break.
fn print_text(text: &str) -> Result<(), String> {
    match std::io::stdout().write_all(text.as_bytes()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            Err(format!("cannot write to standard output: {error}"))
        }
        _ => Ok(()),
    }
}
