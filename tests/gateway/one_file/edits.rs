//! Random edits of the bridges under load, compared with a model. `BRIDGE_SEED` and `BRIDGE_EDITS` choose another run.
//!
//! Every filter matches the load. Right after each edit, *markers* arrive on all topics, so that the model knows which
//! settings apply to them.

use std::net::UdpSocket;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{fs, thread};

use eventstream::storage::TopicFilter;
use eventstream::storage::log::Trust;
use eventstream_support::process::child_command;
use eventstream_tests::bridge::{publish_to, wait_until};
use eventstream_tests::data_directory::{DataDir, map_records};
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::flag::SetWhenDropped;
use eventstream_tests::{binaries, chosen, ports};
use serde_json::{Value, json};

const FILTERS: [&str; 4] = ["a/x", "a/#", "+/x", "#"];
/// The first has its own stream. The last also has the load, so its marker shows that a bridge has passed the second.
const TOPICS: [&str; 3] = ["b/x", "a/y", "a/x"];

#[derive(Clone, Copy, Debug)]
enum Edit {
    Filter,
    /// A new filter with an unknown stream, which is then undone.
    Typo,
    Where,
    Target,
    Rename,
    Add,
    Remove,
}

#[derive(Clone, Copy, Debug)]
enum Way {
    Reload,
    Restart,
    Takeover,
}

#[derive(Default)]
struct Bridge {
    name: String,
    group: Option<String>,
    filter_index: usize,
    stream: Option<&'static str>,
    has_where: bool,
    /// The last one is the current target.
    files: Vec<PathBuf>,
    /// The markers that it should have written, and the number of those that it has passed.
    expected: Vec<String>,
    passed_count: usize,
}

impl Bridge {
    fn settings(&self) -> Value {
        let target = json!({"file": {"path": self.files.last(), "line": "{payload}"}});
        let (filter, batch) = (FILTERS[self.filter_index], json!({"wait_ms": 5}));
        let mut all =
            json!({"name": self.name, "group": self.group, "filter": filter, "batch": batch, "target": target});
        all["stream"] = self.stream.into();
        if self.has_where {
            all["where"] = "level > 0".into();
        }
        all
    }

    /// Returns the sorted markers, and the lines of the load.
    fn written(&self) -> (Vec<String>, Vec<String>) {
        let text: String = self.files.iter().flat_map(fs::read_to_string).collect();
        let (mut markers, load): (Vec<_>, _) = text.lines().map(str::to_owned).partition(|it| it.contains("topic"));
        markers.sort();
        (markers, load)
    }

    fn expect(&mut self, markers: &[Value]) {
        let filter = TopicFilter::parse(FILTERS[self.filter_index]).unwrap();
        let new = markers[self.passed_count..].iter().filter(|it| !self.has_where || it["level"] == 1);
        self.expected
            .extend(new.filter(|it| filter.matches(it["topic"].as_str().unwrap().as_bytes())).map(Value::to_string));
        self.expected.sort();
        self.passed_count = markers.len();
        wait_until(&format!("the markers of {}", self.settings()), || self.written().0.len() >= self.expected.len());
        assert_eq!(self.written().0, self.expected, "{}", self.settings());
    }
}

struct Job {
    setup: Setup,
    /// A link to the latest engine's file, for the service.
    file: PathBuf,
    base: String,
    engine: Option<Engine>,
    bridges: Vec<Bridge>,
    markers: Vec<Value>,
}

impl Job {
    fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    fn apply(&mut self, way: Way) {
        let config = format!("{}bridges: {}\n", self.base, Value::from_iter(self.bridges.iter().map(Bridge::settings)));
        if let Way::Reload = way {
            self.engine().rewrite_config(&config);
            self.engine().ask(&["reload", "--strict"]);
        } else {
            self.engine
                .take_if(|_| matches!(way, Way::Restart))
                .into_iter()
                .for_each(|it| it.drain().assert_balanced());
            let new = self.setup.clone().config(&config).launch();
            let _ = fs::remove_file(&self.file);
            std::os::unix::fs::symlink(new.config_file(), &self.file).unwrap();
            self.engine.replace(new.ready()).into_iter().for_each(|old| old.exited().assert_balanced());
        }
        let first = self.markers.len();
        let new =
            TOPICS.iter().flat_map(|topic| [0, 1].map(|level| json!({"topic": topic, "level": level, "n": first})));
        self.markers.extend(new);
        let event = |it: &Value| (it["topic"].as_str().unwrap().to_owned(), it.to_string().into_bytes());
        publish_to(self.engine(), self.markers[first..].iter().map(event));
    }

    fn check_markers(&mut self) {
        self.bridges.iter_mut().for_each(|bridge| bridge.expect(&self.markers));
    }
}

/// Runs the gateway as eventstream-bridges.service does.
pub fn supervise(file: &Path, notice: &Path, is_done: &AtomicBool) {
    while !is_done.load(Ordering::Acquire) {
        let mut command = child_command(binaries::gateway());
        command.arg("follow").args([file, notice]).env("STATE_DIRECTORY", notice.parent().unwrap());
        let mut child = command.stdout(Stdio::null()).spawn().unwrap();
        while child.try_wait().unwrap().is_none() && !is_done.load(Ordering::Acquire) {
            thread::sleep(Duration::from_millis(10));
        }
        let _ = child.kill();
        child.wait().unwrap();
    }
}

fn send_load(port: u16, is_done: &AtomicBool) {
    let socket = UdpSocket::bind("127.0.0.1:0").unwrap();
    for number in (0..).take_while(|_| !is_done.load(Ordering::Acquire)) {
        socket.send_to(json!({"level": 1, "n": number}).to_string().as_bytes(), ("127.0.0.1", port)).unwrap();
        thread::sleep(Duration::from_millis(1));
    }
}

/// Makes the edits. Returns the bridges that were removed.
fn edit(job: &mut Job, random: &mut fastrand::Rng) -> Vec<Bridge> {
    let mut edits = [Edit::Filter, Edit::Typo, Edit::Where, Edit::Target, Edit::Rename, Edit::Add, Edit::Remove];
    let (ways, mut removed) = ([Way::Reload, Way::Restart, Way::Takeover], Vec::new());
    let rounds = if std::env::var_os("EVENTSTREAM_TEST_FULL").is_some() { 6 } else { 1 };
    random.shuffle(&mut edits);
    for step in 0..chosen("BRIDGE_EDITS", rounds * edits.len() as u64) as usize {
        let (edit, way, index) =
            (edits[step % edits.len()], ways[step % ways.len()], random.usize(..job.bridges.len()));
        let (name, bridge) = (format!("step-{step}"), &mut job.bridges[index]);
        let (file, filter_index) = (job.file.with_file_name(&name), (bridge.filter_index + random.usize(1..4)) % 4);
        eprintln!("{name}: {edit:?} by {way:?}: {}", bridge.settings());
        match edit {
            Edit::Filter => bridge.filter_index = filter_index,
            Edit::Typo => {
                let correct = std::mem::replace(&mut bridge.filter_index, filter_index);
                bridge.stream = Some("defualt");
                job.apply(Way::Reload);
                job.engine().wait_until("the refusal", |it| it["bridges"].to_string().contains("defualt"));
                (job.bridges[index].filter_index, job.bridges[index].stream) = (correct, None);
            }
            Edit::Where => bridge.has_where ^= true,
            Edit::Target => bridge.files.push(file),
            Edit::Add => job.bridges.push(Bridge { name, filter_index, files: vec![file], ..Bridge::default() }),
            Edit::Remove => removed.push(job.bridges.remove(index)),
            Edit::Rename => {
                let group = bridge.group.take().unwrap_or(bridge.name.clone());
                (bridge.name, bridge.filter_index) = (name, filter_index);
                job.apply(ways[random.usize(..ways.len())]);
                job.engine()
                    .wait_until("the advice", |it| it["findings"].to_string().contains(&format!("`group: {group}`")));
                job.bridges[index].group = Some(group);
            }
        }
        job.apply(way);
        job.check_markers();
    }
    removed
}

fn run(is_service: bool) {
    binaries::gateway();
    let (dir, [port]) = (DataDir::new(), ports::free_ports());
    let [file, notice, socket] = ["engine.yaml", "notice.json", "control.sock"].map(|it| dir.path().with_file_name(it));
    let setup = Setup::default().same_tcp_port().taking_over(&socket);
    let setup =
        if is_service { setup.environment("EVENTSTREAM_BRIDGES_NOTICE", notice.to_str().unwrap()) } else { setup };
    let base = dir.storage("streams: [{name: b, topics: ['b/#']}]")
        + &format!("inputs: [{{udp_port: {port}, format: datagram, topic: a/x}}]\n");
    let bridge = |name: &str| Bridge { name: name.into(), files: vec![file.with_file_name(name)], ..Bridge::default() };
    let bridges = vec![bridge("first"), bridge("second")];
    let mut job = Job { setup, file: file.clone(), base, engine: None, bridges, markers: Vec::new() };
    let (is_quiet, is_done) = (AtomicBool::new(false), AtomicBool::new(!is_service));
    let removed = thread::scope(|scope| {
        let (load, _service) = (SetWhenDropped(&is_quiet), SetWhenDropped(&is_done));
        scope.spawn(|| supervise(&file, &notice, &is_done));
        let sender = scope.spawn(|| send_load(port, &is_quiet));
        job.apply(Way::Restart);
        job.check_markers();
        let removed = edit(&mut job, &mut fastrand::Rng::with_seed(chosen("BRIDGE_SEED", is_service.into())));
        drop(load);
        sender.join().unwrap();
        // The markers of another run follow all of the load.
        job.apply(Way::Restart);
        job.check_markers();
        job.engine.take().unwrap().drain().assert_balanced();
        removed
    });
    let text = |payload: &[u8]| String::from_utf8_lossy(payload).into_owned();
    let (mut stored, _) = map_records(&dir.path().join("log/default"), Trust::Nothing, |it| text(it.event().payload()));
    stored.retain(|line| !line.contains("topic"));
    assert!(!stored.is_empty());
    for (index, bridge) in removed.iter().chain(&job.bridges).enumerate() {
        let (markers, load) = bridge.written();
        let is_exact = if index < removed.len() { stored.starts_with(&load) } else { stored == load };
        assert!(is_exact, "{}: {} lines for {} events", bridge.name, load.len(), stored.len());
        assert_eq!(markers, bridge.expected, "{}", bridge.name);
    }
}

#[test]
fn edits_keep_each_line_once_in_a_child() {
    run(false);
}

#[test]
fn edits_keep_each_line_once_in_a_service() {
    run(true);
}
