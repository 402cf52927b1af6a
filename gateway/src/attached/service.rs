//! Follows the engine as a service of its own, which reads the engine's file itself.
//!
//! - **Threads**: one watches the notice, and one keeps the connection to the engine's socket.

use std::io::BufReader;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::thread;
use std::time::Duration;

use eventstream_bridging::{Message, Notice, Request, Task};
use eventstream_settings::TEXT_BYTES_MAX;
use eventstream_text::file::read_text;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};

use super::running::EngineLink;
use crate::print_warning;
use crate::sync::lock;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Waits for the engine's notice, and runs the bridges in its file.
pub fn follow(path: &Path, notice_path: &Path) -> Result<(), String> {
    let (link, orders) = EngineLink::new(Some(EngineFile { path: path.to_owned(), checked: Mutex::default() }));
    let (own, socket) = (link.clone(), Notice::socket_beside(notice_path));
    thread::spawn(move || stay_connected(&own, &socket));
    let (own, paths) = (link.clone(), [path, notice_path].map(Path::to_owned));
    thread::spawn(move || watch_notice(&own, &paths));
    let mut order = None;
    loop {
        order = orders.recv_timeout(RETRY_DELAY).unwrap_or(order);
        let Some(request) = &order else { continue };
        match link.load(request) {
            Ok(config) => {
                config.warnings().iter().chain(&config.mistakes()).for_each(|warning| print_warning(path, warning));
                return link.run(request, config, &orders);
            }
            Err(error) => {
                eprintln!("eventstream-gateway: {error}; retrying");
                link.send(&Message::Err(error));
            }
        }
    }
}

fn stay_connected(link: &EngineLink, socket: &Path) {
    loop {
        if let Ok((output, input)) = UnixStream::connect(socket).and_then(|stream| Ok((stream.try_clone()?, stream))) {
            *lock(&link.output) = Some(Box::new(output));
            link.listen(BufReader::new(input));
            *lock(&link.output) = None;
        }
        thread::sleep(POLL_INTERVAL);
    }
}

fn watch_notice(link: &EngineLink, [path, notice_path]: &[PathBuf; 2]) {
    let request = |Notice { engine, accepted_ns: time_ns, checksum, plans, finishing, inputs }| Request {
        task: Task::Run,
        path: path.clone(),
        engine,
        time_ns,
        checksum,
        plans,
        finishing,
        inputs,
        ..Request::default()
    };
    let mut seen = Vec::new();
    let changes = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK).ok();
    let directory = notice_path.parent().unwrap_or(notice_path);
    let flags = WatchFlags::MOVED_TO | WatchFlags::CLOSE_WRITE | WatchFlags::DELETE;
    loop {
        // systemd removes the directory when the engine stops, which ends the watch.
        let watch = changes.as_ref().filter(|changes| inotify::add_watch(changes, directory, flags).is_ok());
        let notice = std::fs::read(notice_path).unwrap_or_default();
        if notice != seen {
            link.order(serde_json::from_slice(&notice).ok().map(request));
            seen = notice;
        }
        watch.map_or_else(|| thread::sleep(POLL_INTERVAL), wait_for_change);
    }
}

/// The wait is limited, because some file systems do not report changes.
fn wait_for_change(changes: &OwnedFd) {
    let _ = poll(&mut [PollFd::new(changes, PollFlags::IN)], Timespec::try_from(RETRY_DELAY).ok().as_ref());
    let _ = rustix::io::read(changes, &mut [0; 4096]);
}

pub struct EngineFile {
    path: PathBuf,
    /// The text of the last request.
    checked: Mutex<String>,
}

impl EngineFile {
    /// Returns the text that the engine has read. The service keeps a private copy, because the file may be edited.
    pub fn text(&self, request: &Request) -> Result<String, String> {
        let read =
            |path: &Path| read_text(path, TEXT_BYTES_MAX).map_err(|error| format!("the gateway cannot read {error}"));
        let state = std::env::var_os("STATE_DIRECTORY").and_then(|all| std::env::split_paths(&all).next());
        let (current, copy) = (read(&self.path), state.map(|directory| directory.join("accepted.yaml")));
        let known = [current.clone(), Ok(lock(&self.checked).clone())].into_iter().chain(copy.as_deref().map(read));
        let Some(text) = known.flatten().find(|text| Notice::checksum_of(text) == request.checksum) else {
            if request.task != Task::Run {
                return current.and(Err("the file has changed during the reload; reload it again".to_owned()));
            }
            let warning = "the file has changed since the engine accepted its bridges; using it as it is now";
            return current.inspect(|_| print_warning(&self.path, warning));
        };
        lock(&self.checked).clone_from(&text);
        if let Some(copy) = copy.filter(|_| request.task == Task::Run) {
            std::fs::write(&copy, &text).unwrap_or_else(|error| print_warning(&copy, &error.to_string()));
        }
        Ok(text)
    }
}
