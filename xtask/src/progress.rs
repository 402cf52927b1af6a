//! Shows the progress of a cargo build: as cargo's own bar on a terminal, and as a line at intervals in a pipe.

use std::io::{self, BufRead as _, BufReader, IsTerminal as _};
use std::process::Command;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use eventstream_support::process::visible;
use eventstream_support::{Error, Result};

const INTERVAL: Duration = Duration::from_secs(30);

/// Runs a build. Unless `is_verbose` is set, it prints only its progress and the compiler's messages.
pub fn build(cargo: &mut Command, is_verbose: bool) -> Result<()> {
    let started = Instant::now();
    if !is_verbose {
        only_progress(cargo);
    }
    if is_verbose || io::stderr().is_terminal() {
        visible(cargo)?;
    } else {
        relay(cargo, INTERVAL, |text| eprintln!("{text}"))?;
    }
    if started.elapsed() >= INTERVAL {
        println!("Built in {}.", minutes(started.elapsed()));
    }
    Ok(())
}

fn only_progress(cargo: &mut Command) -> &mut Command {
    cargo.arg("--quiet").env("CARGO_TERM_PROGRESS_WHEN", "always").env("CARGO_TERM_PROGRESS_WIDTH", "80")
}

/// Runs `cargo`, and passes its messages to `print`. Its progress bar becomes one line per `interval`.
fn relay(cargo: &mut Command, interval: Duration, mut print: impl FnMut(&str) + Send) -> Result<()> {
    let (reader, writer) = io::pipe().map_err(|error| Error::of_io("a pipe for cargo", &error))?;
    let (sender, texts) = channel();
    std::thread::scope(|scope| {
        // Cargo ends each state of the bar with a carriage return.
        scope.spawn(move || {
            BufReader::new(reader).split(b'\r').map_while(io::Result::ok).try_for_each(|text| sender.send(text))
        });
        scope.spawn(move || {
            let (started, mut due, mut state) = (Instant::now(), interval, "preparing".to_owned());
            loop {
                match texts.recv_timeout(due.saturating_sub(started.elapsed())) {
                    Ok(text) => {
                        let text = String::from_utf8_lossy(&text).replace("\x1b[K", "");
                        let (messages, bar) = text.rsplit_once('\n').unwrap_or(("", &text));
                        messages.lines().for_each(&mut print);
                        state = steps(bar).unwrap_or(state);
                    }
                    Err(RecvTimeoutError::Timeout) => {
                        print(&format!("  {}: {state}", minutes(started.elapsed())));
                        due = started.elapsed() + interval;
                    }
                    Err(RecvTimeoutError::Disconnected) => break,
                }
            }
        });
        let result = visible(cargo.env("CARGO_TERM_COLOR", "never").stderr(writer));
        // The command holds the pipe open.
        cargo.stderr(io::stderr());
        result
    })
}

/// Describes the counts in a bar such as `[=>  ] 12/345: tokio`.
fn steps(bar: &str) -> Option<String> {
    let (done, total) = bar.split_once("] ")?.1.split([':', ' ']).next()?.split_once('/')?;
    Some(format!("{done} of {total} steps"))
}

fn minutes(time: Duration) -> String {
    format!("{} min {:02} s", time.as_secs() / 60, time.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pipe_gets_the_progress_and_the_errors_as_plain_lines() {
        let directory = tempfile::tempdir().unwrap();
        for (name, text) in [
            ("Cargo.toml", "package = {name = 'a', edition = '2024'}\nlib.path = 'lib.rs'\n[workspace]"),
            // Cargo draws its bar only after half a second.
            ("build.rs", "fn main() { std::thread::sleep(std::time::Duration::from_millis(1500)) }"),
            ("lib.rs", "compile_error!(\"broken\");"),
        ] {
            std::fs::write(directory.path().join(name), text).unwrap();
        }
        let (mut cargo, mut lines) = (eventstream_support::process::cargo(), Vec::new());
        only_progress(cargo.args(["build", "--target-dir=target"]).current_dir(&directory));
        assert!(relay(&mut cargo, Duration::from_millis(100), |line| lines.push(line.to_owned())).is_err());
        assert!(lines.iter().any(|line| line.ends_with(" of 3 steps")), "{lines:#?}");
        assert!(lines.contains(&"error: broken".to_owned()) && !lines.concat().contains("/3"), "{lines:#?}");
    }
}
