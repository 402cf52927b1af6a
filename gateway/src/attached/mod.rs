//! Checks, previews and runs the bridges in the engine's file. [`eventstream_bridging`] describes the messages.
//!
//! **Invariant**: a child of the engine has no capabilities when it reads its configuration, and does not outlive it.

mod preview;
mod review;
mod running;
mod service;

use std::io::{self, Write as _};
use std::thread;
use std::time::Duration;

use eventstream_bridging::{Request, Task, receive_output};
use eventstream_text::yaml::environment;
use rustix::thread::{CapabilitySet, CapabilitySets, set_capabilities, set_no_new_privs};
use serde::Serialize;
use serde::de::DeserializeOwned;

use self::preview::Preview;
use self::running::EngineLink;
pub use self::service::follow;
use crate::config::Log;
use crate::sync::lock;
use crate::targets::ENGINE_OUTPUT;
use crate::{FAILED, inputs, start_log};

/// Limits a check, which can block on a file, because the engine's start waits for it.
const CHECK_TIMEOUT: Duration = Duration::from_secs(10);
const NO_REQUEST: &str = "this command needs a request from the engine on standard input";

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
    let output = receive_output().ok_or(NO_REQUEST)?;
    ENGINE_OUTPUT.get_or_init(|| output);
    let request: Request = receive().ok_or(NO_REQUEST)?;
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
            inputs::set(&request.inputs);
            respond(Ok(()))?;
            std::iter::from_fn(receive).try_for_each(|sample| respond(Ok(preview.explain(sample))))
        }
        Task::Run => {
            let (link, orders) = EngineLink::new(None);
            *lock(&link.output) = Some(Box::new(io::stdout()));
            let own = link.clone();
            thread::spawn(move || {
                own.listen(io::stdin().lock());
                // The engine has died. Nothing can be acked any more, so further writes would only be repeated.
                std::process::exit(FAILED.into());
            });
            let result = link.load(&request).and_then(|config| link.run(&request, config, &orders));
            result.or_else(|error| respond::<()>(Err(error)))
        }
    }
}
