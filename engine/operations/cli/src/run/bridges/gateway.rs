//! Exchanges messages with the running gateway, whether it is a child or a service.
//!
//! **Invariant**: every wait has a timeout.

use std::os::unix::net::UnixStream;
use std::time::{Duration, Instant};

use eventstream_bridging::{BridgeState, Link, Message, Request, Review};
use eventstream_control::engine::Control;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::LOG_TARGET;
use super::child::{ChildGateway, STOP_TIMEOUT};
use super::service::ServiceGateway;

/// Time between steps while no gateway is connected.
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Time in which a running service connects to a new engine.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);
/// Time without a message after which the gateway is down. It sends one at least every second.
const SILENCE_MAX: Duration = Duration::from_secs(10);
/// Maximum wait for a message between two steps.
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(2);

/// Waits for a message on `link`, or briefly if there is none. Returns the time that counts as silence.
pub(crate) fn wait_for_step(link: Option<UnixStream>) -> Duration {
    let started = Instant::now();
    let timeout = Timespec::try_from(MESSAGE_TIMEOUT).ok();
    if link.is_none_or(|link| poll(&mut [PollFd::new(&link, PollFlags::IN)], timeout.as_ref()).is_err()) {
        std::thread::sleep(STEP_INTERVAL);
    }
    started.elapsed().min(MESSAGE_TIMEOUT)
}

#[derive(Default)]
pub struct Gateway {
    /// `None` if the gateway is a child.
    pub service: Option<ServiceGateway>,
    child: ChildGateway,
    /// The time of the request that should be running, and of the one that the connected gateway has applied.
    wanted_ns: Option<u64>,
    applied_ns: Option<u64>,
    pub states: Vec<BridgeState>,
    /// The reason why its status port is not open.
    pub status_error: Option<String>,
    pub certificates: Vec<eventstream_metrics::CertificateReport>,
    /// The groups of the merged bridges that it still runs.
    finishing: Vec<String>,
    verdict: Option<(u64, Result<Review, String>)>,
    /// It grows by steps, so that a pause of the whole host does not count.
    silence: Duration,
    /// The reason why the gateway last exited, or could not start.
    pub error: Option<String>,
}

impl Gateway {
    pub fn is_idle(&self) -> bool {
        self.wanted_ns.is_none() && self.child.is_idle()
    }

    pub fn is_silent(&self) -> bool {
        self.silence >= SILENCE_MAX
    }

    pub(crate) fn is_up_to_date(&self) -> bool {
        self.applied_ns == self.wanted_ns
    }

    /// Returns `false` once a merged bridge has stopped, or is lost with the gateway that knew its settings.
    pub(crate) fn may_be_finishing(&self, group: &str) -> bool {
        self.applied_ns.is_some() && (!self.is_up_to_date() || self.finishing.iter().any(|it| it == group))
    }

    fn link(&mut self) -> Option<&mut Link> {
        self.service.as_mut().map_or(self.child.link(), |service| service.link.as_mut())
    }

    /// Returns the link for [`wait_for_step`], if the gateway is reporting through it.
    pub fn watch(&mut self) -> Option<UnixStream> {
        self.applied_ns.and(self.link())?.watch().ok()
    }

    /// Reads the gateway's messages, and restarts a child that has exited or hangs.
    pub fn step(&mut self, control: &Control, elapsed: Duration) {
        self.silence += elapsed;
        let exit = self.child.exit();
        let mut reason = None;
        while let Some(message) = self.link().and_then(|link| link.receive(false).transpose()) {
            match message {
                Ok(Message::States { applied_ns, bridges, finishing, status_error, certificates }) => {
                    (self.applied_ns, self.states) = (Some(applied_ns), bridges);
                    self.finishing = finishing;
                    self.status_error = status_error;
                    self.certificates = serde_json::from_value(certificates.into()).unwrap_or_default();
                }
                Ok(Message::Verdict { time_ns, review }) => self.verdict = Some((time_ns, review)),
                Ok(Message::Err(error)) => reason = Some(error),
                Err(_) => {
                    (self.applied_ns, self.states) = (None, Vec::new());
                    self.service.iter_mut().for_each(|service| service.link = None);
                    break;
                }
            }
            self.silence = Duration::ZERO;
        }
        self.service.iter_mut().for_each(ServiceGateway::accept);
        if self.is_silent() && self.applied_ns.is_some() && exit.is_none() {
            self.child.restart();
        }
        if let Some(error) = reason.or(self.child.step(control, exit)).filter(|it| self.error.as_ref() != Some(it)) {
            tracing::error!(target: LOG_TARGET, %error, "the bridges are not running; retrying, while their events wait in the log");
            self.error = Some(error);
        }
    }

    pub fn wait(&mut self, control: &Control, timeout: Duration, is_done: impl Fn(&mut Self) -> bool) -> bool {
        let (deadline, pause) = (Instant::now() + timeout, STEP_INTERVAL / 10);
        self.step(control, Duration::ZERO);
        while !is_done(self) && Instant::now() < deadline {
            std::thread::sleep(pause);
            self.step(control, pause);
        }
        is_done(self)
    }

    /// Returns whether a gateway should be there to check a reload.
    pub fn is_expected(&self) -> bool {
        self.service.is_some() || self.wanted_ns.is_some()
    }

    /// Returns the running gateway's verdict, if it gives one in time.
    pub fn check(&mut self, control: &Control, request: &Request) -> Option<Result<Review, String>> {
        self.wait(control, CONNECT_TIMEOUT, |this| this.link().is_some() || !this.is_expected());
        let text = request.text.clone().filter(|_| self.service.is_none());
        self.link()?.send(&Request { text, ..request.clone() }).ok()?;
        let has_verdict = |this: &mut Self| this.verdict.as_ref().is_some_and(|(at, _)| *at == request.time_ns);
        self.wait(control, RESPONSE_TIMEOUT, |this| has_verdict(this) || this.link().is_none());
        self.verdict.take().filter(|(at, _)| *at == request.time_ns).map(|(_, verdict)| verdict)
    }

    /// Passes on the bridges to run. If the gateway `has_checked` them, returns once the old ones take no more events.
    pub fn run(&mut self, control: &Control, wanted: Option<Request>, has_checked: bool) -> Result<(), String> {
        if self.wanted_ns.is_none() {
            self.silence = Duration::ZERO;
        }
        (self.wanted_ns, self.error) = (wanted.as_ref().map(|request| request.time_ns), None);
        match &self.service {
            Some(service) => service.notify(wanted).inspect_err(|error| self.error = Some(error.clone()))?,
            None => self.child.replace(wanted, has_checked),
        }
        if has_checked || self.wanted_ns.is_none() {
            self.wait(control, RESPONSE_TIMEOUT, |this| this.is_up_to_date() || this.is_silent());
        }
        Ok(())
    }

    /// Waits until the bridges have sent their last acks. `groups` are those that are reserved for them.
    pub fn stop(&mut self, control: &Control, groups: &[String]) {
        // A service starts its bridges from the notice, so they can be running before it has reported anything.
        let is_unreported = self.service.is_some() && self.applied_ns.is_none() && !groups.is_empty();
        let has_members = || {
            let mut listed = control.names().and_then(|names| names.list().ok()).into_iter().flatten();
            listed.any(|group| group.members > 0 && groups.contains(&group.name))
        };
        if self.run(control, None, false).is_ok() {
            self.wait(control, STOP_TIMEOUT + STEP_INTERVAL, |it| {
                it.is_idle() && (it.is_silent() || it.is_up_to_date() && !(is_unreported && has_members()))
            });
        }
        self.service.iter_mut().for_each(ServiceGateway::close);
    }
}
