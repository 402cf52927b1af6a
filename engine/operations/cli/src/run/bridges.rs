//! Runs the bridges in the engine's file, and applies their changes.
//!
//! The gateway is a child process, unless [`NOTICE_VARIABLE`] names a file through which to control its own service.
//!
//! - **Threads**: the runtime's blocking threads. Once the sandbox is closed, the control thread starts processes.
//! - **Invariant**: a missing or failing gateway never stops ingest.

use std::fs::{self, Permissions};
use std::io::{self, ErrorKind};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, UNIX_EPOCH};

use eventstream_bridging::{BridgeOutline, Notice, Request, Review, Task};
use eventstream_config::Config;
use eventstream_control::engine::Control;
use eventstream_control::health::ExpectedBridge;
use eventstream_core::runtime::lock;
use eventstream_server::publish::own_address;
use eventstream_storage::TopicFilter;
use nix::unistd::{Gid, getegid, geteuid, getgroups, setgroups};
use tokio::sync::Notify;

use super::LOG_TARGET;
use super::gateway::ChildGateway;
use crate::check::bridges::{request, review, warnings};

const NOTICE_VARIABLE: &str = "EVENTSTREAM_BRIDGES_NOTICE";
const STEP_INTERVAL: Duration = Duration::from_millis(100);
/// Time between attempts to reach a gateway that was missing at startup.
const REVIEW_INTERVAL: Duration = Duration::from_secs(5);

#[derive(Clone)]
pub struct Bridges(Arc<Mutex<BridgeSupervisor>>);

#[derive(Default)]
struct BridgeSupervisor {
    path: Option<PathBuf>,
    notice: Option<PathBuf>,
    /// The bridges of the running configuration, with their review or the reason why there is none.
    accepted: Option<(Request, Result<Review, String>)>,
    /// The time of the next attempt, if the bridges could not be reviewed or passed on.
    retry_at: Option<Instant>,
    is_serving: bool,
    warnings: Vec<String>,
    child: ChildGateway,
    /// Wakes the supervising task, which sleeps while there is no gateway to watch.
    changed: Arc<Notify>,
}

impl Bridges {
    /// Checks the bridges. Call this after the switch to `process.user`, and before any thread starts.
    pub fn prepare(config: &Config, path: Option<&Path>) -> Result<Self, String> {
        let (path, notice) = (path.map(Path::to_owned), std::env::var_os(NOTICE_VARIABLE).map(PathBuf::from));
        let mut supervisor = BridgeSupervisor { path, notice, ..BridgeSupervisor::default() };
        if let Some(request) = supervisor.request(config)? {
            let reviewed = match review(&request, |mut command| command.spawn()) {
                Ok(verdict) => Ok(verdict?),
                Err(unavailable) => Err(unavailable),
            };
            supervisor.accepted = Some((request, reviewed));
        }
        // Without capabilities, even root can give files only to its own groups. A failure causes a warning later.
        if let missing @ [_, ..] = &supervisor.missing_groups()[..]
            && geteuid().is_root()
        {
            let _ = setgroups(&[&getgroups().unwrap_or_default(), missing].concat());
        }
        Ok(Self(Arc::new(Mutex::new(supervisor))))
    }

    /// Logs the warnings. Returns the task that keeps the bridges running until [`stop`](Self::stop).
    pub fn start(&self, control: Control) -> impl Future<Output = ()> + use<> {
        let (this, mut supervisor) = (self.clone(), lock(&self.0));
        supervisor.is_serving = true;
        supervisor.apply(&control, true);
        let changed = supervisor.changed.clone();
        async move {
            loop {
                if this.0.try_lock().is_ok_and(|it| it.child.is_idle() && it.retry_at.is_none()) {
                    changed.notified().await;
                }
                let (this, control) = (this.clone(), control.clone());
                let _ = tokio::task::spawn_blocking(move || lock(&this.0).step(&control)).await;
                tokio::time::sleep(STEP_INTERVAL).await;
            }
        }
    }

    /// Applies a configuration to the engine and the bridges, or to neither. Returns the keys that need a restart.
    pub fn reload(&self, control: &Control, config: Config) -> Result<Vec<String>, String> {
        let request = lock(&self.0).request(&config)?;
        let is_changed = {
            let running = control.config();
            (&running.bridges, &running.gateway) != (&config.bridges, &config.gateway)
        };
        let mut accepted = None;
        if let Some(request) = request.filter(|_| is_changed) {
            if request.engine.needs_tls != control.config().tls.is_on() {
                return Err("turning `tls` on or off needs a restart, and the changed bridges depend on it".to_owned());
            }
            let reviewed = review(&request, |command| control.spawn(command))??;
            // One bridge that cannot start would stop the others.
            reviewed.mistakes.iter().chain(&reviewed.missing_files).next().cloned().map_or(Ok(()), Err)?;
            if let Some((_, Ok(running))) = &lock(&self.0).accepted {
                check_names(running, &reviewed)?;
            }
            check_positions(control, &config, &reviewed)?;
            accepted = Some((request, Ok(reviewed)));
        }
        let mut restart_keys = control.reload_from_file(config).map_err(|error| error.to_string())?;
        let supervisor = &mut *lock(&self.0);
        if is_changed {
            supervisor.accepted = accepted;
        }
        supervisor.apply(control, is_changed);
        restart_keys
            .extend((!supervisor.missing_groups().is_empty()).then(|| "bridges[].target.file.group".to_owned()));
        Ok(restart_keys)
    }

    /// Returns the warnings about the running bridges.
    pub fn warnings(&self) -> Vec<String> {
        lock(&self.0).warnings.clone()
    }

    /// Waits until the gateway has exited. The engine must still be serving, to receive the last acks.
    pub fn stop(&self, control: &Control) {
        let supervisor = &mut *lock(&self.0);
        (supervisor.is_serving, supervisor.retry_at) = (false, None);
        supervisor.child.replace(None);
        while !supervisor.child.is_idle() {
            std::thread::sleep(STEP_INTERVAL / 10);
            supervisor.child.step(control);
        }
    }
}

impl BridgeSupervisor {
    fn request(&self, config: &Config) -> Result<Option<Request>, String> {
        let is_service = self.notice.is_some();
        let request = request(config, self.path.as_deref())?;
        Ok(request.map(|request| Request { may_lack_variables: is_service, is_other_user: is_service, ..request }))
    }

    /// Returns the groups of text files that a child process would not be a member of.
    fn missing_groups(&self) -> Vec<Gid> {
        let (Some((_, Ok(review))), None) = (&self.accepted, &self.notice) else { return Vec::new() };
        let own = getgroups().unwrap_or_default();
        review
            .file_groups
            .iter()
            .map(|id| Gid::from_raw(*id))
            .filter(|id| *id != getegid() && !own.contains(id))
            .collect()
    }

    fn step(&mut self, control: &Control) {
        if self.retry_at.take_if(|at| *at <= Instant::now()).is_some() {
            if let Some((request, reviewed @ Err(_))) = &mut self.accepted {
                *reviewed = review(request, |command| control.spawn(command)).flatten();
            }
            self.apply(control, true);
        }
        self.child.step(control);
    }

    /// Logs the warnings, which also depend on the inputs. If the bridges `are_new`, restarts the gateway with them.
    fn apply(&mut self, control: &Control, are_new: bool) {
        let (mut wanted, mut bridges, mut error) = (None, Vec::new(), None);
        self.warnings.clear();
        match &self.accepted {
            None => {}
            Some((_, Err(unavailable))) => error = Some(unavailable.clone()),
            Some((request, Ok(review))) => {
                let (config, mut request) = (control.config(), Request { task: Task::Run, ..request.clone() });
                self.warnings = warnings(&config, &request.path, review);
                self.warnings.extend(abandoned_positions(control, review));
                for warning in self.warnings.iter().chain(&review.mistakes) {
                    tracing::warn!(target: LOG_TARGET, "{warning}");
                }
                let port = control.ports().tcp.unwrap_or_default();
                request.engine.address = own_address(config.listen.tcp_address, port).to_string();
                bridges.extend(review.bridges.iter().map(|bridge| expected(&config, bridge)));
                wanted = Some(request);
            }
        }
        for group in self.missing_groups() {
            tracing::warn!(target: LOG_TARGET, %group, "this process is not in a file target's `group`, so the bridge cannot create files; add its user to that group, and restart it");
        }
        if !are_new || !self.is_serving {
            return;
        }
        match &self.notice {
            Some(path) => error = error.or(notify(path, wanted).err().map(|it| format!("{}: {it}", path.display()))),
            None => self.child.replace(wanted),
        }
        if let Some(error) = &error {
            tracing::error!(target: LOG_TARGET, %error, "cannot start the bridges; retrying, while their events wait in the log");
            bridges = vec![ExpectedBridge { name: "(all)".to_owned(), ..ExpectedBridge::default() }];
        }
        self.retry_at = error.is_some().then(|| Instant::now() + REVIEW_INTERVAL);
        control.expect_bridges(bridges);
        control.set_gateway_error(error);
        self.changed.notify_one();
    }
}

fn expected(config: &Config, BridgeOutline { name, group, filter, .. }: &BridgeOutline) -> ExpectedBridge {
    let overlaps =
        |filter: TopicFilter| config.cluster.topics.iter().any(|topics| topics.intersection(&filter).is_some());
    let is_replicated = TopicFilter::parse(filter).is_ok_and(overlaps);
    ExpectedBridge { name: name.clone(), group: group.clone(), filter: filter.clone(), is_replicated }
}

/// Fails if the engine would refuse a bridge, because its position was stored for other events.
fn check_positions(control: &Control, config: &Config, review: &Review) -> Result<(), String> {
    let consumers = control.names().map_or(Ok(Vec::new()), |names| names.list())?;
    for bridge in &review.bridges {
        let stored = consumers.iter().find(|it| it.name == bridge.group).and_then(|it| it.payload_filter.as_ref());
        let other_condition = stored.filter(|text| Some(*text) != bridge.condition.as_ref());
        let conflict =
            other_condition.map(|text| format!("its position belongs to `where: {text}`; give it a new `group`"));
        if let Some(conflict) = expected(config, bridge).conflict(&consumers).or(conflict) {
            return Err(format!("bridge {}: {conflict}", bridge.name));
        }
    }
    Ok(())
}

/// Fails if a bridge has been renamed, because it would send the stored events again.
fn check_names(running: &Review, new: &Review) -> Result<(), String> {
    let lacks = |review: &Review, bridge: &BridgeOutline| review.bridges.iter().all(|it| it.group != bridge.group);
    for bridge in new.bridges.iter().filter(|it| it.group == it.name && lacks(running, it)) {
        let is_same = |old: &&BridgeOutline| {
            lacks(new, old)
                && ((&old.filter, &old.target) == (&bridge.filter, &bridge.target)
                    || old.paths.iter().any(|path| bridge.paths.contains(path)))
        };
        if let Some(BridgeOutline { group, .. }) = running.bridges.iter().find(is_same) {
            return Err(format!(
                "bridge {}: set `group: {group}` to continue where that stopped, or another `group` to start again",
                bridge.name
            ));
        }
    }
    Ok(())
}

/// Warns of each new bridge that starts over, although an unused position has the same filter.
fn abandoned_positions(control: &Control, Review { bridges, .. }: &Review) -> Vec<String> {
    let stored = control.names().and_then(|names| names.list().ok()).unwrap_or_default();
    let warning = |new: &BridgeOutline| {
        let old = &stored
            .iter()
            .find(|old| old.filter == new.filter && old.members == 0 && bridges.iter().all(|it| it.group != old.name))?
            .name;
        Some(format!(
            "bridge {} is new, so it may repeat what `{old}` has sent; if it replaces `{old}`, delete that subscription",
            new.name
        ))
    };
    bridges.iter().filter(|new| stored.iter().all(|old| old.name != new.group)).filter_map(warning).collect()
}

/// Replaces the notice for the gateway's service, or removes it if there are no bridges.
fn notify(path: &Path, wanted: Option<Request>) -> io::Result<()> {
    let Some(Request { engine, text, .. }) = wanted else {
        return fs::remove_file(path)
            .or_else(|error| if error.kind() == ErrorKind::NotFound { Ok(()) } else { Err(error) });
    };
    let (new, accepted_ns) = (path.with_extension("new"), UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos() as u64);
    fs::write(
        &new,
        serde_json::to_vec(&Notice { engine, accepted_ns, checksum: Notice::checksum_of(&text.unwrap_or_default()) })?,
    )?;
    fs::set_permissions(&new, Permissions::from_mode(0o644))?;
    fs::rename(new, path)
}
