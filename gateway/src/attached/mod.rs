//! Checks, previews and runs the bridges in the engine's file. [`eventstream_bridging`] describes the messages.
//!
//! **Invariant**: a child of the engine has no capabilities when it reads its configuration, and does not outlive it.

mod preview;
mod review;

use std::io::{self, Write as _};
use std::path::Path;
use std::thread;
use std::time::Duration;

use eventstream_bridging::{Notice, Request, Task};
use eventstream_text::yaml::environment;
use rustix::process::{Signal, getpid, kill_process};
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::preview::Preview;
use crate::config::{Config, Log};
use crate::{FAILED, print_warning, run, start_log};

/// Limits a check, which can block on a file, because the engine's start waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const NOTICE_INTERVAL: Duration = Duration::from_millis(100);
/// Delay before a service exits with an error, because systemd restarts it at once.
const FAILURE_PAUSE: Duration = Duration::from_secs(5);

fn receive<T: DeserializeOwned>() -> Option<T> {
    serde_json::from_str(&io::stdin().lines().next()?.ok()?).ok()
}

fn respond<T: Serialize>(response: Result<T, String>) -> Result<(), String> {
    writeln!(io::stdout(), "{}", serde_json::json!(response)).map_err(|error| format!("cannot respond: {error}"))
}

/// Serves the request on standard input.
pub fn serve() -> Result<(), String> {
    let none = CapabilitySet::empty();
    set_capabilities(None, CapabilitySets { effective: none, permitted: none, inheritable: none })
        .and_then(|()| set_no_new_privs(true))
        .map_err(|error| format!("cannot drop capabilities: {error}"))?;
    let request: Request = receive().ok_or("this command needs a request from the engine on standard input")?;
    match request.task {
        Task::Check => {
            thread::spawn(|| {
                thread::sleep(CHECK_TIMEOUT);
                eprintln!("eventstream-gateway: the check has timed out; one of the bridges' files may be blocking it");
                std::process::exit(FAILED.into());
            });
            respond(review::of(&request))
        }
        Task::Preview => {
            let mut preview = match review::load(&request, &environment) {
                Ok(config) => Preview::new(config),
                Err(error) => return respond::<()>(Err(error)),
            };
            start_log(&Log::default());
            respond(Ok(()))?;
            std::iter::from_fn(receive).try_for_each(|sample| respond(Ok(preview.explain(sample))))
        }
        Task::Run => {
            thread::spawn(|| {
                let _ = io::copy(&mut io::stdin(), &mut io::sink());
                // The engine has died. Nothing can be acked any more, so further writes would only be repeated.
                std::process::exit(FAILED.into());
            });
            let result = review::load(&request, &environment).and_then(|config| {
                start_log(&config.log);
                run(&request.path, config, false)
            });
            result.or_else(|error| respond::<()>(Err(error)))
        }
    }
}

/// Waits for the engine's notice, and runs the bridges in its file until the notice changes.
pub fn follow(path: &Path, notice_path: &Path) -> Result<(), String> {
    let notice_path = notice_path.to_owned();
    let read = move || std::fs::read(&notice_path).ok();
    let notice = loop {
        match read() {
            Some(notice) => break notice,
            None => thread::sleep(NOTICE_INTERVAL),
        }
    };
    let Notice { engine, checksum, .. } =
        serde_json::from_slice::<Notice>(&notice).map_err(|error| format!("invalid notice: {error}"))?;
    thread::spawn(move || {
        while read().as_ref() == Some(&notice) {
            thread::sleep(NOTICE_INTERVAL);
        }
        kill_process(getpid(), Signal::TERM)
    });
    let loaded =
        accepted_text(path, checksum).and_then(|text| Config::of_engine_file(path, &text, &engine, &environment));
    let result = loaded.map_err(|error| format!("{}: {error}", path.display())).and_then(|config| {
        config.warnings().iter().chain(&config.mistakes()).for_each(|warning| print_warning(path, warning));
        start_log(&config.log);
        run(path, config, true)
    });
    result.inspect_err(|_| thread::sleep(FAILURE_PAUSE))
}

/// Returns the text that the engine has accepted. The service keeps a private copy, because the file may be edited.
fn accepted_text(path: &Path, checksum: u32) -> Result<String, String> {
    let read = |path: &Path| {
        let bytes = std::fs::read(path).map_err(|error| error.to_string())?;
        eventstream_text::decode(&bytes).map(String::from).map_err(|error| error.to_string())
    };
    let is_accepted =
        |text: &Result<String, String>| text.as_ref().is_ok_and(|text| Notice::checksum_of(text) == checksum);
    let state = std::env::var_os("STATE_DIRECTORY").and_then(|all| std::env::split_paths(&all).next());
    let (text, copy) = (read(path), state.map(|directory| directory.join("accepted.yaml")));
    if !is_accepted(&text) {
        return copy.as_deref().map(read).filter(is_accepted).unwrap_or_else(|| {
            print_warning(path, "the file has changed since the engine accepted its bridges; using it as it is now");
            text
        });
    }
    if let (Ok(text), Some(copy)) = (&text, copy) {
        std::fs::write(&copy, text).unwrap_or_else(|error| print_warning(&copy, &error.to_string()));
    }
    text
}
