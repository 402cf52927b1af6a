//! Runs the bridges in the engine's file, and applies their changes.
//!
//! The gateway is a child process, unless [`NOTICE_VARIABLE`] names a file through which to control its own service.
//!
//! ```text
//!   roster    finds the bridges that were edited or renamed
//!   edits     has the engine record where their selections change
//!   mistakes  refuses or warns about edits that would skip or repeat events
//!   finishing follows merged bridges to their boundaries
//!   gateway   has the running gateway check and apply a reload, and collects its states
//!   child     runs it as a child process
//!   service   reaches it as a service
//!   catch_up  lets it deliver the last events before a shutdown
//! ```
//!
//! - **Threads**: the runtime's blocking threads. Once the sandbox is closed, the control thread starts processes.
//! - **Invariant**: a missing or failing gateway never stops ingest.

mod catch_up;
mod child;
mod edits;
mod finishing;
mod gateway;
mod mistakes;
mod roster;
mod service;

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use eventstream_bridging::{BridgeState, NOTICE_VARIABLE, Notice, Request, Review, Task};
use eventstream_config::{Config, refused_file};
use eventstream_control::engine::{Control, LogBarrier, Reloaded};
use eventstream_control::health::OwnBridge;
use eventstream_core::runtime::clock::unix_now;
use eventstream_core::runtime::lock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use eventstream_metrics::{BridgeReport, filled};
use eventstream_server::publish::own_address;
use eventstream_subscribe::{NameCommand, NameControl};
use nix::unistd::{Gid, getegid, geteuid, getgroups, setgroups};

use self::edits::{Change, changed_feeds};
use self::finishing::MergedBridge;
use self::gateway::{Gateway, wait_for_step};
use self::roster::{Roster, RosterEntry};
use self::service::ServiceGateway;
use super::LOG_TARGET;
use crate::check::bridges::{overlap_warning, request, review, warnings};

/// Time between attempts to write the roster or the notice.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
const OVERLAP: &str = "the edited bridges wait until the events of the previous inputs are logged";
const UNCHECKED: &str = "the bridges are unchecked, because no gateway has responded; see `eventstream status`";

#[derive(Clone)]
pub struct Bridges(Arc<Mutex<BridgeSupervisor>>);

#[derive(Default)]
struct BridgeSupervisor {
    path: Option<PathBuf>,
    /// The number by which the engine recognizes its own gateway.
    holder: u64,
    /// The bridges of the running configuration.
    accepted: Option<Request>,
    /// Their review, which is empty if no gateway could make one.
    review: Review,
    /// `None` until the data directory belongs to this process.
    roster: Option<Roster>,
    is_roster_unsaved: bool,
    /// The change at startup, until the engine serves.
    first_change: Change,
    /// Set while the previous selections still apply to new records.
    overlap: Option<LogBarrier>,
    finishing: Vec<MergedBridge>,
    /// The time at which to pass on the bridges again, such as after the roster or the notice could not be written.
    retry_at: Option<Instant>,
    /// The engine, while it serves.
    serving: Option<Control>,
    warnings: Vec<String>,
    gateway: Gateway,
    reserved: Vec<String>,
    reported: Vec<OwnBridge>,
    /// Whether a thread steps this supervisor.
    is_stepped: bool,
}

impl Bridges {
    /// Checks the bridges. Call this after the switch to `process.user`, and before any thread starts.
    pub fn prepare(config: &Config, path: Option<&Path>) -> Result<Self, String> {
        let mut supervisor =
            BridgeSupervisor { path: path.map(Path::to_owned), holder: unix_now(), ..Default::default() };
        supervisor.gateway.service = std::env::var_os(NOTICE_VARIABLE).map(|path| ServiceGateway::new(path.into()));
        supervisor.accepted = supervisor.request(config)?;
        // A missing gateway is reported when it should start.
        if let Some(Ok(verdict)) = supervisor.accepted.as_ref().map(|it| review(it, |mut command| command.spawn())) {
            supervisor.review = verdict?;
        }
        // Without capabilities, even root can give files only to its own groups. A failure causes a warning later.
        if let missing @ [_, ..] = &supervisor.missing_groups()[..]
            && geteuid().is_root()
        {
            let _ = setgroups(&[&getgroups().unwrap_or_default(), missing].concat());
        }
        Ok(Self(Arc::new(Mutex::new(supervisor))))
    }

    /// Records the edits since the last run. Call this before the run logs an event, so that a crash cannot move them.
    pub fn record_edits(&self, config: &Config, names: Option<NameControl>, has_inherited: bool) {
        let supervisor = &mut *lock(&self.0);
        let review = supervisor.gateway.service.is_none().then_some(&supervisor.review);
        let mut change = supervisor.compare(names.clone(), config, supervisor.accepted.as_ref(), review);
        supervisor.overlap = None;
        let edits = change.edits(None, has_inherited);
        let error = supervisor.record(names.filter(|_| !edits.is_empty()), edits, true, &mut change).err();
        change.warnings.extend(error);
        supervisor.first_change = change;
    }

    /// Keeps other gateways from the bridges' groups. Call this before clients are admitted.
    pub fn reserve(&self, control: &Control) {
        lock(&self.0).reserve_reviewed(control);
    }

    /// Logs the warnings, and keeps the bridges running until [`stop`](Self::stop).
    pub fn start(&self, control: &Control) {
        let supervisor = &mut *lock(&self.0);
        supervisor.serving = Some(control.clone());
        supervisor.gateway.service.iter_mut().for_each(ServiceGateway::listen);
        let change = std::mem::take(&mut supervisor.first_change);
        supervisor.apply(control, None, change, false);
        self.keep_stepping(supervisor);
    }

    /// Steps the supervisor on another thread, for as long as there is something to watch.
    fn keep_stepping(&self, supervisor: &mut BridgeSupervisor) {
        if std::mem::replace(&mut supervisor.is_stepped, true) {
            return;
        }
        let this = self.clone();
        let step = move || {
            threads::begin(ThreadWork::Files);
            let mut elapsed = Duration::ZERO;
            loop {
                let mut supervisor = lock(&this.0);
                let has_work = !supervisor.gateway.is_idle()
                    || supervisor.retry_at.is_some()
                    || supervisor.overlap.is_some()
                    || !supervisor.finishing.is_empty();
                let Some(control) = supervisor.serving.clone().filter(|_| has_work) else {
                    supervisor.is_stepped = false;
                    return;
                };
                supervisor.step(&control, elapsed);
                let link = supervisor.gateway.watch().filter(|_| supervisor.overlap.is_none());
                drop((control, supervisor));
                elapsed = wait_for_step(link);
            }
        };
        let spawn = move || std::thread::Builder::new().name("bridges".into()).spawn(step.clone());
        if let Err(error) = spawn() {
            tracing::error!(target: LOG_TARGET, %error, "cannot start the thread that supervises the bridges; retrying");
            tokio::spawn(async move {
                while spawn().is_err() {
                    tokio::time::sleep(Duration::from_secs(1)).await;
                }
            });
        }
    }

    /// Applies a configuration to the engine and the bridges, or to neither.
    pub fn reload(&self, control: &Control, config: Config) -> Result<Reloaded, String> {
        let (supervisor, running) = (&mut *lock(&self.0), control.config());
        let is_changed = (&running.bridges, &running.gateway) != (&config.bridges, &config.gateway);
        let (mut request, mut reviewed, mut has_checked) = (supervisor.request(&config)?, None, false);
        if let Some(request) = &mut request {
            if let Some(accepted) = supervisor.accepted.as_ref().filter(|_| !is_changed) {
                request.engine = accepted.engine.clone();
            } else if request.engine.needs_tls != running.tls.is_on() {
                return Err("turning `tls` on or off needs a restart, and the changed bridges depend on it".to_owned());
            }
            let verdict = supervisor.gateway.check(control, request);
            // An error that already keeps all bridges down must not block the engine's own changes.
            let may_refuse = is_changed || supervisor.gateway.states.iter().any(|it| it.report["state"] != "down");
            reviewed = verdict.filter(|verdict| may_refuse || verdict.is_ok()).transpose()?;
            has_checked = reviewed.is_some();
            if !has_checked && let Ok(verdict) = review(request, |command| control.spawn(command)) {
                // A new process finds most mistakes too.
                let review = reviewed.insert(verdict?);
                let mistake = review.mistakes.iter().chain(&review.missing_files).next();
                mistake.filter(|_| is_changed).cloned().map_or(Ok(()), Err)?;
            }
        }
        if let Some(review) = &reviewed {
            let old = &supervisor.review.bridges;
            let mut edited = review
                .bridges
                .iter()
                .filter(|new| old.iter().any(|it| it.group == new.group && it.filter != new.filter));
            edited.find_map(|bridge| overlap_warning(&config, review, bridge)).map_or(Ok(()), Err)?;
        }
        let is_unchecked =
            request.is_some() && !has_checked && (supervisor.gateway.is_expected() || reviewed.is_none());
        refused_file(&running, &config).map_or(Ok(()), Err)?;
        let mut change = Change::default();
        let reloaded = control.reload_after(config, &mut |config| {
            let review = reviewed.as_ref().filter(|_| has_checked || supervisor.gateway.service.is_none());
            change = supervisor.compare(control.names(), config, request.as_ref(), review);
            mistakes::check_filters(config, &change)?;
            supervisor.record_reload(control, &changed_feeds(&running, config), &mut change)
        });
        if let Some(names) = control.names().filter(|_| reloaded.is_err() && change.boundary.is_some()) {
            names.send(NameCommand::UndoEdits);
        }
        let mut outcome = reloaded.map_err(|error| error.to_string())?;
        supervisor.end_overlap(control);
        change.warnings.extend(supervisor.overlap.as_ref().map(|_| OVERLAP.to_owned()));
        catch_up::reach_boundary(&mut supervisor.gateway, control, &change);
        (supervisor.accepted, supervisor.review) = (request, reviewed.unwrap_or_default());
        supervisor.review.warnings.extend(is_unchecked.then(|| UNCHECKED.to_owned()));
        if supervisor.serving.is_some() {
            supervisor.reserve_reviewed(control);
            supervisor.apply(control, Some(&running), change, has_checked);
            self.keep_stepping(supervisor);
        }
        outcome
            .restart_keys
            .extend((!supervisor.missing_groups().is_empty()).then(|| "bridges[].target.file.group".to_owned()));
        Ok(outcome)
    }

    /// Returns the warnings about the running bridges.
    pub fn warnings(&self) -> Vec<String> {
        lock(&self.0).warnings.clone()
    }

    /// Waits until the gateway has exited. The engine must still be serving, to receive the last acks. With
    /// `must_catch_up`, the bridges first deliver what has arrived.
    pub fn stop(&self, control: &Control, must_catch_up: bool) {
        let supervisor = &mut *lock(&self.0);
        supervisor.serving = None;
        supervisor.retry_at = None;
        if must_catch_up {
            catch_up::wait(&mut supervisor.gateway, control);
        }
        supervisor.gateway.stop(control, &supervisor.reserved);
        supervisor.step_finishing(control);
        (supervisor.reserved, supervisor.reported) = Default::default();
    }
}

impl BridgeSupervisor {
    fn request(&self, config: &Config) -> Result<Option<Request>, String> {
        let is_service = self.gateway.service.is_some();
        Ok(request(config, self.path.as_deref())?.map(|request| Request {
            may_lack_variables: is_service,
            is_other_user: is_service,
            time_ns: unix_now(),
            checksum: Notice::checksum_of(request.text.as_deref().unwrap_or_default()),
            ..request
        }))
    }

    /// Returns the groups of text files that a child process would not be a member of.
    fn missing_groups(&self) -> Vec<Gid> {
        let (own, needed) =
            (getgroups().unwrap_or_default(), self.review.file_groups.iter().map(|id| Gid::from_raw(*id)));
        needed.filter(|id| self.gateway.service.is_none() && *id != getegid() && !own.contains(id)).collect()
    }

    fn step(&mut self, control: &Control, elapsed: Duration) {
        self.end_overlap(control);
        self.gateway.step(control, elapsed);
        self.step_finishing(control);
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            self.pass_on(control, self.gateway.is_up_to_date());
        }
        self.report(control);
    }

    fn reserve_reviewed(&mut self, control: &Control) {
        self.reserve(control, self.review.bridges.iter().map(|bridge| bridge.group.clone()).collect());
    }

    fn reserve(&mut self, control: &Control, groups: Vec<String>) {
        if let Some(names) = control.names().filter(|_| groups != self.reserved) {
            names.reserve(groups.clone(), self.holder);
            self.reserved = groups;
        }
    }

    /// Runs the accepted bridges, and logs the warnings, which also depend on the inputs.
    fn apply(&mut self, control: &Control, running: Option<&Config>, mut change: Change, has_checked: bool) {
        let config = control.config();
        let stored = control.names().filter(|_| change.boundary.is_some()).and_then(|names| names.list().ok());
        let mut stored = stored.unwrap_or_default();
        // A merged bridge of an earlier reload would be taken for that of a separate gateway.
        let is_finishing = |group: &str| self.finishing.iter().any(|it| it.entry.resolved_group() == group);
        stored.retain(|it| !is_finishing(&it.name) || change.roster.find(&it.name).is_some());
        self.note_merged(&change);
        // The events of a removed input are logged by now.
        change.roster.inputs.include(&change.previous.inputs, unix_now());
        self.is_roster_unsaved |= change.roster != change.previous && change.roster.has_had_bridges();
        self.warnings = warnings(&config, &self.path.clone().unwrap_or_default(), &self.review);
        self.warnings.extend(mistakes::warnings(running, &config, &change, &stored));
        if running.is_none() {
            self.warnings.extend(finishing::interrupted(control, &change));
        }
        self.warnings.extend(change.warnings);
        for RosterEntry { plan, .. } in &self.roster.insert(change.roster).bridges {
            self.warnings.extend(plan.wait_reason.as_ref().map(|reason| format!("bridge {}: {reason}", plan.name)));
        }
        for warning in self.warnings.iter().chain(&self.review.mistakes) {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        }
        for group in self.missing_groups() {
            tracing::warn!(target: LOG_TARGET, %group, "this process is not in a file target's `group`, so the bridge cannot create files; add its user to that group, and restart it");
        }
        let errors = self.pass_on(control, has_checked);
        errors
            .iter()
            .for_each(|error| tracing::error!(target: LOG_TARGET, %error, "cannot record the bridges; retrying"));
        let abandoned = self.step_finishing(control);
        self.warnings.extend(errors.into_iter().chain(abandoned));
        self.report(control);
    }

    /// Saves the roster, and gives the bridges to the gateway. Returns the errors.
    fn pass_on(&mut self, control: &Control, has_checked: bool) -> Vec<String> {
        let (config, roster) = (control.config(), self.roster.get_or_insert_default());
        self.is_roster_unsaved |= roster.finishing != self.finishing;
        roster.finishing.clone_from(&self.finishing);
        let directory = control.data_directory().filter(|_| self.is_roster_unsaved);
        let mut errors = Vec::from_iter(directory.and_then(|directory| roster.save(directory).err()));
        self.is_roster_unsaved = !errors.is_empty();
        let wanted = self.accepted.clone().map(|mut request| {
            let port = control.ports().tcp.unwrap_or_default();
            request.engine.address = own_address(config.listen.tcp_address, port).to_string();
            (request.engine.holder, request.engine.is_in_cluster) = (Some(self.holder), config.cluster.is_on());
            Request {
                task: Task::Run,
                plans: roster.bridges.iter().map(|entry| entry.plan.clone()).collect(),
                finishing: self.finishing.iter().map(|it| it.entry.resolved_group().to_owned()).collect(),
                inputs: roster.inputs.clone(),
                ..request
            }
        });
        errors.extend(self.gateway.run(control, wanted, has_checked).err());
        self.retry_at = (!errors.is_empty()).then(|| Instant::now() + RETRY_INTERVAL);
        errors
    }

    /// Passes the states to the engine's report.
    fn report(&mut self, control: &Control) {
        let Gateway { states, error, .. } = &self.gateway;
        let is_unlinked = states.is_empty() || self.accepted.is_none();
        control.set_port_error("gateway.status.address", self.gateway.status_error.clone().filter(|_| !is_unlinked));
        control.set_gateway_certificates(if is_unlinked { &[] } else { &self.gateway.certificates });
        let unknown = |RosterEntry { plan, group, .. }: &RosterEntry| {
            let state = if error.is_some() { "down" } else { "starting" }.to_owned();
            (group.clone(), filled!(BridgeReport { name: plan.name.clone(), state }))
        };
        let known =
            |it: &BridgeState| (it.group.clone(), serde_json::from_value(it.report.clone()).unwrap_or_default());
        let own = |(group, mut state): (String, BridgeReport)| {
            state.last_error = state.last_error.or(error.clone());
            state.groups = self.roster.as_ref().map(|roster| roster.groups_of(&group)).unwrap_or_default();
            if self.gateway.is_silent() && state.state != "down" {
                let reason = "the gateway is not running, or does not respond; see its log";
                (state.state, state.last_error) = ("down".to_owned(), Some(reason.to_owned()));
            }
            OwnBridge { group, state }
        };
        let bridges = match is_unlinked {
            true => Vec::from_iter(self.roster.iter().flat_map(|roster| &roster.bridges).map(unknown).map(own)),
            false => Vec::from_iter(states.iter().map(known).map(own)),
        };
        if !is_unlinked && self.gateway.is_up_to_date() {
            self.reserve(control, bridges.iter().map(|bridge| bridge.group.clone()).collect());
        }
        if bridges != self.reported {
            control.set_bridges(bridges.clone());
            self.reported = bridges;
        }
    }
}
