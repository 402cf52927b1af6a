//! The control socket. Requests and responses are JSON, one per line. Only the engine's own user and root may connect.

use std::collections::BTreeMap;
use std::fs;
use std::io::{self, BufRead, BufReader, Write};
use std::os::fd::{AsFd as _, OwnedFd};
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use eventstream_control::engine::Control;
use eventstream_core::runtime::{State, descriptors};
use eventstream_handover::takeover::{Successor, TakeoverRequest};
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_storage::ReplayOrder;
use eventstream_storage::format::{LetterQueue, parse_reason};
use eventstream_storage::letters::LetterFilter;
use eventstream_storage::topics::TopicFilter;
use eventstream_subscribe::{Destination, NameKind};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt};
use tokio::net::unix::OwnedWriteHalf;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;

use super::cluster::ClusterRequest;
use super::letter_lines::{Query, send};
use super::reload_request::{Reloads, reload};
use super::reply::{self, ControlError, RawReply, ReplyCode, invalid_response, lacks_command};
use super::senders::Forget;
use super::summary_tables;
use super::viewer::Viewer;

/// Maximum length of a request line, in bytes. Real requests are much shorter.
pub(super) const REQUEST_BYTES_MAX: u64 = 4096;
const NOT_ALLOWED: &str = "permission denied: only the engine's user and root may use its control socket";

/// A request to a running engine.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "command", rename_all = "snake_case", deny_unknown_fields)]
pub enum Request {
    /// Returns the live report.
    Status,
    State,
    SetState {
        state: String,
    },
    /// Reloads the configuration file.
    Reload,
    /// Lists the matching dead letters, one per line.
    DlqList(Listing),
    /// Shows one dead letter with its payload.
    DlqShow {
        /// The dead letter queue: `failed` or `shed`.
        queue: String,
        offset: u64,
    },
    /// Counts the dead letters that match.
    DlqStats(Which),
    /// Deletes the dead letters that match.
    DlqPurge(Which),
    /// Starts a replay of the dead letters that match.
    DlqReplay(Replay),
    /// Returns the progress of the most recent replay.
    DlqReplayStatus,
    /// Lists durable subscriptions and consumer groups.
    Subscriptions,
    /// Deletes a durable subscription or consumer group that has no members.
    SubscriptionDelete {
        name: String,
        #[serde(default)]
        kind: Option<NameKind>,
    },
    /// Moves a durable subscription or consumer group to another position.
    SubscriptionMove {
        name: String,
        #[serde(default)]
        kind: Option<NameKind>,
        to: Destination,
    },
    /// Inspects or changes the cluster.
    Cluster(ClusterRequest),
    /// Lists the flow exporters of each input, with their templates.
    Templates,
    /// Returns the last window of each summary as a table.
    Summaries,
    /// Lists the active alerts.
    Alerts,
    /// Lists the senders of each input.
    Senders,
    /// Removes senders from the lists, and returns their number.
    SendersForget(Forget),
}

/// A filter for dead letters. A dead letter must match all of the conditions that are set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Which {
    /// The dead letter queue: `failed` or `shed`.
    pub queue: Option<String>,
    pub reason: Option<String>,
    /// A topic filter.
    pub topic: Option<String>,
    pub since_ns: Option<u64>,
    pub until_ns: Option<u64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Listing {
    pub which: Which,
    /// Maximum number of dead letters to list.
    pub limit: Option<u64>,
    /// Whether to include the payload and all other fields.
    pub whole: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Replay {
    pub which: Which,
    /// Maximum number of dead letters to replay per second.
    pub per_s: Option<u64>,
}

impl Which {
    pub(super) fn parse(&self) -> Result<(Option<LetterQueue>, LetterFilter), ControlError> {
        self.queue_and_filter().map_err(|why| ReplyCode::BadRequest.error(why))
    }

    fn queue_and_filter(&self) -> Result<(Option<LetterQueue>, LetterFilter), String> {
        let queue = |name: &String| {
            let found = LetterQueue::ALL.into_iter().find(|queue| queue.as_str() == name);
            found.ok_or_else(|| format!("queue `{name}` is not one of failed, shed"))
        };
        let reason = |name| parse_reason(name).ok_or_else(|| format!("unknown reason `{name}`"));
        let named = self.reason.as_deref().map(reason).transpose()?;
        let filter = LetterFilter {
            reason: named.map(|(reason, _)| reason),
            consumer: named.and_then(|(_, group)| group.map(str::to_owned)),
            topic: self.topic.as_deref().map(TopicFilter::parse).transpose()?,
            since_ns: self.since_ns,
            until_ns: self.until_ns,
        };
        Ok((self.queue.as_ref().map(queue).transpose()?, filter))
    }
}

/// The listening control socket. Dropping it removes the socket file, unless the socket was handed over to the next
/// run.
pub struct ControlSocket {
    listener: UnixListener,
    path: PathBuf,
    descriptors: Descriptors,
    takeovers: Option<Takeovers>,
}

/// Receives the connection of each successor that requests a takeover.
type Takeovers = mpsc::UnboundedSender<std::os::unix::net::UnixStream>;

impl ControlSocket {
    /// Binds the engine's socket, or reuses its inherited one. Its successors' connections go to `takeovers`.
    pub fn bind_for_restarts(
        paths: impl IntoIterator<Item = PathBuf>,
        control: &Control,
        takeovers: Takeovers,
    ) -> Result<Self, String> {
        Self::open(paths, control.descriptors().clone(), Some(takeovers))
    }

    /// Checks that a successor will have a control socket on one of `paths`. `inherited` is its predecessor's path.
    pub fn check(paths: impl IntoIterator<Item = PathBuf>, inherited: Option<&Path>) -> Result<(), String> {
        let mut is_inherited = false;
        let before_inherited = paths.into_iter().take_while(|path| {
            is_inherited = Some(path.as_path()) == inherited;
            !is_inherited
        });
        // Dropping the socket removes its file again.
        let socket = Self::open(before_inherited, Descriptors::default(), None);
        socket.map(drop).or_else(|error| if is_inherited { Ok(()) } else { Err(error) })
    }

    /// Binds the socket to the first usable path in `paths`, replacing any stale socket file. The iterator is not
    /// advanced past that path.
    fn open(
        paths: impl IntoIterator<Item = PathBuf>,
        descriptors: Descriptors,
        takeovers: Option<Takeovers>,
    ) -> Result<Self, String> {
        let mut inherited = descriptors.take(Role::Control).and_then(with_path);
        let mut refused = Vec::new();
        for path in paths {
            let reused = inherited.take_if(|(_, bound)| *bound == path);
            match reused.map_or_else(|| bind_one(&path), |(listener, _)| Ok(listener)) {
                Ok(listener) => {
                    descriptors.add(Name::only(Role::Control), listener.as_fd());
                    return Ok(Self { listener, path, descriptors, takeovers });
                }
                Err(error) => refused.push(format!("{}: {error}", path.display())),
            }
        }
        Err(refused.join("; "))
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Serves connections until the task is dropped. A reload request gets its result from `reloads`.
    pub async fn serve(self, control: Control, reloads: Reloads) {
        loop {
            match self.listener.accept().await {
                // Close the connection, because the remaining file descriptors are reserved for the event log.
                Ok((stream, _)) if !descriptors::may_keep(&stream, descriptors::Use::Reader) => drop(stream),
                Ok((stream, _)) => {
                    tokio::spawn(serve_connection(stream, control.clone(), reloads.clone(), self.takeovers.clone()));
                }
                // Out of file descriptors. Wait for some to be closed instead of spinning.
                Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
            }
        }
    }
}

impl Drop for ControlSocket {
    fn drop(&mut self) {
        if !self.descriptors.is_handed_over() {
            self.descriptors.remove(|name| name.role == Role::Control);
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Returns an inherited socket with its path, or `None` if its file has been removed.
fn with_path(socket: OwnedFd) -> Option<(UnixListener, PathBuf)> {
    // Clients see the credentials of the last process that called `listen`. A negative backlog selects the maximum.
    rustix::net::listen(&socket, -1).ok()?;
    let listener = UnixListener::from_std(socket.into()).ok()?;
    let path = listener.local_addr().ok()?.as_pathname()?.to_owned();
    path.exists().then_some((listener, path))
}

fn bind_one(path: &Path) -> io::Result<UnixListener> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    if path.exists() {
        if std::os::unix::net::UnixStream::connect(path).is_ok() {
            return Err(io::Error::new(io::ErrorKind::AddrInUse, "in use by another engine"));
        }
        fs::remove_file(path)?;
    }
    let listener = UnixListener::bind(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600))?;
    Ok(listener)
}

async fn serve_connection(stream: UnixStream, control: Control, reloads: Reloads, takeovers: Option<Takeovers>) {
    let own = rustix::process::geteuid().as_raw();
    let allowed = stream.peer_cred().is_ok_and(|peer| peer.uid() == own || peer.uid() == 0);
    let (read, mut write) = stream.into_split();
    let mut line = String::new();
    let mut reader = tokio::io::BufReader::new(read).take(REQUEST_BYTES_MAX);
    if !matches!(reader.read_line(&mut line).await, Ok(count) if count > 0) {
        return;
    }
    let is_takeover = serde_json::from_str::<TakeoverRequest>(&line).is_ok();
    if let Some(takeovers) = takeovers.filter(|_| allowed && is_takeover) {
        let stream = reader.into_inner().into_inner().reunite(write).ok().and_then(|stream| stream.into_std().ok());
        if let Some(Err(refused)) = stream.map(|stream| takeovers.send(stream)) {
            Successor::refuse(&refused.0, "another takeover or a restart is in progress");
        }
        return;
    }
    let result = match allowed {
        true => respond(&line, &control, &reloads, &mut write).await,
        false => Err(ReplyCode::NotAllowed.error(NOT_ALLOWED)),
    };
    // Ignore write errors: the client may have disconnected.
    let _ = write.write_all(reply::encode(result).as_bytes()).await;
}

async fn respond(
    line: &str,
    control: &Control,
    reloads: &Reloads,
    write: &mut OwnedWriteHalf,
) -> Result<RawReply, ControlError> {
    let request = serde_json::from_str(line).map_err(|error| {
        let code = if lacks_command::<Request>(line) { ReplyCode::UnknownCommand } else { ReplyCode::BadRequest };
        code.error(format!("invalid request: {error}"))
    })?;
    match request {
        Request::Status => RawReply::of(control.report()),
        Request::State => RawReply::of(control.state().name()),
        Request::SetState { state } => {
            control.set_state(parse_state(&state)?)?;
            RawReply::of(control.state().name())
        }
        Request::Reload => reload(reloads, write).await,
        Request::DlqList(Listing { which, limit, whole }) => {
            RawReply::of(send(Query::list(&which, limit, whole)?, control, write).await?)
        }
        Request::DlqShow { queue, offset } => RawReply::of(send(Query::one(&queue, offset)?, control, write).await?),
        Request::Templates => RawReply::of(control.decoding().exporters()),
        Request::Summaries => RawReply::of(summary_tables::tables(&control.decoding().last_windows(), |_| true)),
        Request::Alerts => RawReply::of(control.decoding().alerts.active()),
        request => {
            let control = control.clone();
            let execute = move || execute_blocking(request, &control);
            tokio::task::spawn_blocking(execute).await.map_err(|error| error.to_string())?
        }
    }
}

fn parse_state(name: &str) -> Result<State, ControlError> {
    State::ALL.into_iter().find(|state| state.name() == name).ok_or_else(|| {
        let message = format!("unknown state `{name}`; use `running`, `paused`, `dropping` or `emergency`");
        ReplyCode::BadRequest.error(message)
    })
}

/// Executes a request that can wait for the disk or for another node.
fn execute_blocking(request: Request, control: &Control) -> Result<RawReply, ControlError> {
    match request {
        Request::Senders => RawReply::of(Viewer::Unrestricted.list(control)),
        Request::SendersForget(which) => RawReply::of(Viewer::Unrestricted.forget(control, &which)?),
        Request::Subscriptions | Request::SubscriptionDelete { .. } | Request::SubscriptionMove { .. } => {
            execute_subscription_request(request, control)
        }
        Request::Cluster(request) => {
            RawReply::of(request.answer(control.cluster().map_err(|why| ReplyCode::Disabled.error(why))?)?)
        }
        request => execute_dlq_request(&request, control),
    }
}

pub(super) const IN_MEMORY: &str =
    "the engine keeps dead letters only in memory; set storage.directory to list, purge and replay them";

fn execute_subscription_request(request: Request, control: &Control) -> Result<RawReply, ControlError> {
    let disabled = || ReplyCode::Disabled.error("subscriptions are disabled because tcp.enabled is false");
    let names = control.names().ok_or_else(disabled)?;
    let unavailable = |why: String| ReplyCode::Unavailable.error(why);
    if let Ok(node) = control.cluster() {
        node.wait_for_names().map_err(unavailable)?;
    }
    let changed = match request {
        Request::SubscriptionDelete { name, kind } => names.delete(kind, name),
        Request::SubscriptionMove { name, kind, to } => names.move_to(kind, name, to),
        _ => return RawReply::of(names.list().map_err(unavailable)?),
    };
    match changed {
        Err(why) if control.cluster().is_ok_and(|node| node.report().leader.is_none()) => Err(unavailable(why)),
        changed => RawReply::of(changed?),
    }
}

fn execute_dlq_request(request: &Request, control: &Control) -> Result<RawReply, ControlError> {
    let letters = control.dead_letters().ok_or_else(|| ReplyCode::Disabled.error(IN_MEMORY))?;
    match request {
        Request::DlqStats(which) => {
            let (queue, filter) = which.parse()?;
            RawReply::of(letters.stats(queue, &filter)?)
        }
        Request::DlqPurge(which) => {
            let (queue, filter) = which.parse()?;
            RawReply::of(letters.purge(queue, &filter)?)
        }
        Request::DlqReplay(Replay { which, per_s }) => {
            let (queue, filter) = which.parse()?;
            letters.replay(ReplayOrder { queue, filter, per_s: *per_s })?;
            RawReply::of("begun")
        }
        _ => RawReply::of(letters.replay_status()?),
    }
}

/// Sends a request to the first engine that listens on one of `paths`. Calls `each` for every dead letter in the response
/// as it arrives.
pub fn call(
    paths: impl IntoIterator<Item = PathBuf>,
    request: &Request,
    each: impl FnMut(Value) -> Result<(), String>,
) -> Result<RawReply, ControlError> {
    let mut refused = Vec::new();
    for path in paths {
        match std::os::unix::net::UnixStream::connect(&path) {
            Ok(stream) => {
                return exchange(stream, request, each)
                    .map_err(|error| error.code.error(format!("{}: {error}", path.display())));
            }
            Err(error) => refused.push(format!("{}: {error}", path.display())),
        }
    }
    Err(ReplyCode::Unavailable.error(format!(
        "no running engine found; start one, or pass its configuration file with --config ({})",
        refused.join("; ")
    )))
}

fn exchange(
    mut stream: std::os::unix::net::UnixStream,
    request: &Request,
    mut each: impl FnMut(Value) -> Result<(), String>,
) -> Result<RawReply, ControlError> {
    let text = |error: io::Error| error.to_string();
    stream.set_read_timeout(Some(Duration::from_secs(10))).map_err(text)?;
    let line = serde_json::to_string(request).map_err(|error| error.to_string())?;
    stream.write_all(format!("{line}\n").as_bytes()).map_err(text)?;
    let (mut reader, mut line) = (BufReader::new(stream), String::new());
    loop {
        line.clear();
        reader.read_line(&mut line).map_err(text)?;
        let response: BTreeMap<String, &RawValue> = serde_json::from_str(&line).map_err(invalid_response)?;
        if let Some(letter) = response.get("letter") {
            each(Value::deserialize(*letter).map_err(invalid_response)?)?;
        } else if let Some(result) = reply::decode(&response) {
            return result;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn bind_does_not_evaluate_paths_after_the_first_usable_one() {
        let scratch = tempfile::tempdir().unwrap();
        let directory = scratch.path();
        // The first path cannot be bound, because its parent is a regular file.
        fs::write(directory.join("file"), "").unwrap();
        let mut asked = Vec::new();
        let paths = ["file/control.sock", "second/control.sock", "third/control.sock"].map(|path| directory.join(path));
        let offered = paths.iter().inspect(|path| asked.push(path.to_path_buf())).cloned();
        let socket = ControlSocket::open(offered, Descriptors::default(), None).unwrap();
        assert_eq!((socket.path(), &asked[..]), (paths[1].as_path(), &paths[..2]));
        drop(socket);
        assert!(!directory.join("third").exists());
    }
}
