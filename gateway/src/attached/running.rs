//! Runs the bridges in the engine's file, checks and applies its reloads, and reports the bridges' states.
//!
//! - **Threads**: the main thread applies changes and reports. Another one reads the engine's requests and checks them.
//! - **Invariant**: a reload restarts only the bridges whose settings or files have changed. For anything else, the
//!   process exits gracefully, and the engine or systemd starts the next.

use std::io::{BufRead, Write};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_bridging::{Message, Request, Task};
use eventstream_text::yaml::environment;
use tokio::sync::Notify;

use super::review;
use super::service::EngineFile;
use crate::bridge::{Bridges, suspend_scans};
use crate::config::{Bridge, Config};
use crate::sync::lock;
use crate::{inputs, run, start_log};

/// Time after which unchanged states are sent again, to show that the gateway is alive.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// The bridges to run, if there are any.
pub type Order = Option<Request>;

pub struct EngineLink {
    /// `None` while a service is not connected.
    pub output: Mutex<Option<Box<dyn Write + Send>>>,
    orders: Sender<Order>,
    has_order: Notify,
    /// The source of the text, for a service.
    file: Option<EngineFile>,
    /// The bridges of the last request to run.
    accepted: Mutex<Vec<Bridge>>,
}

impl EngineLink {
    pub fn new(file: Option<EngineFile>) -> (Arc<Self>, Receiver<Order>) {
        let (orders, receiver) = channel();
        let link =
            Self { output: Mutex::default(), orders, has_order: Notify::new(), file, accepted: Mutex::default() };
        (Arc::new(link), receiver)
    }

    /// Passes an order to the main thread.
    pub fn order(&self, order: Order) {
        let _ = self.orders.send(order);
        self.has_order.notify_one();
    }

    pub fn send(&self, message: &Message) {
        if let Some(output) = &mut *lock(&self.output) {
            // The thread that reads notices a closed connection.
            let _ = output.write_all(format!("{}\n", serde_json::json!(message)).as_bytes());
        }
    }

    /// Handles requests until the engine closes the connection.
    pub fn listen(&self, input: impl BufRead) {
        for request in input.lines().map_while(|line| serde_json::from_str::<Request>(&line.ok()?).ok()) {
            if request.task == Task::Run {
                self.order(Some(request));
            } else {
                let accepted = lock(&self.accepted).clone();
                let review = self.load(&request).and_then(|config| {
                    let is_replaced = |old: &u64| config.bridges.iter().all(|new| new.origin.fingerprint != *old);
                    let replaced = accepted.iter().map(|old| old.origin.fingerprint).filter(is_replaced);
                    review::of_reload(&config, &accepted).inspect(|_| suspend_scans(replaced))
                });
                inputs::expect(&request);
                self.send(&Message::Verdict { time_ns: request.time_ns, review });
            }
        }
    }

    pub fn load(&self, request: &Request) -> Result<Config, String> {
        let text = self.file.as_ref().map_or(Ok(request.text.clone().unwrap_or_default()), |file| file.text(request));
        let config = text.and_then(|text| Config::of_valid_bridges(request, &text, &environment));
        let config = config.map_err(|error| format!("{}: {error}", request.path.display()))?;
        if request.task == Task::Run {
            lock(&self.accepted).clone_from(&config.bridges);
            inputs::set(&request.inputs);
        }
        Ok(config)
    }

    /// Runs the `first` request, and the later `orders`, until the process must exit.
    pub fn run(&self, first: &Request, config: Config, orders: &Receiver<Order>) -> Result<(), String> {
        let (fingerprint, mut applied_ns, mut report_at) = (config.fingerprint, first.time_ns, Instant::now());
        let mut reported = (Vec::new(), Vec::new());
        start_log(&config.log);
        run(&first.path, config, self.file.is_none(), &self.has_order, &mut |bridges: &mut Bridges| {
            if let Some(order) = orders.try_iter().last() {
                let config = order.as_ref().and_then(|request| self.load(request).ok());
                match config.filter(|config| config.fingerprint == fingerprint) {
                    Some(config) => bridges.replace(config),
                    None => bridges.shut_down(false),
                }
                (applied_ns, report_at) = (order.map_or(0, |request| request.time_ns), Instant::now());
            }
            let current = (bridges.states(), bridges.finishing());
            if current != reported || Instant::now() >= report_at {
                reported.clone_from(&current);
                let (bridges, finishing) = current;
                self.send(&Message::States {
                    applied_ns,
                    bridges,
                    finishing,
                    status_error: crate::status::port::error(),
                    certificates: crate::certificates::reports(),
                });
                report_at = Instant::now() + REPORT_INTERVAL;
            }
        })
    }
}
