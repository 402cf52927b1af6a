//! Random edits of the bridges under load, compared with a model. `BRIDGE_SEED` and `BRIDGE_EDITS` choose another run.
//!
//! *Markers* are logged right before and after each edit. Between them, each stream must have one offset at which all
//! files switch to the new settings. The model ignores the load's topics, so a rename must not affect any of its lines.
//!
//! Each edit also gives the bridges a target in another [`Condition`].

use std::collections::{HashMap, HashSet};
use std::net::{Ipv4Addr, UdpSocket};
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::{fs, thread};

use eventstream_support::process::{capture, child_command};
use eventstream_tests::bridge::relay::SLOW_PAUSE;
use eventstream_tests::bridge::web::{DISCONNECT, Reply, Request, Server};
use eventstream_tests::bridge::{child_of, publish_to, wait_until};
use eventstream_tests::data_directory::DataDir;
use eventstream_tests::engine_process::{Engine, Setup};
use eventstream_tests::flag::SetWhenDropped;
use eventstream_tests::{binaries, chosen, ports};
use rustix::process::{Signal, kill_process};
use serde_json::{Value, json};

/// The names of the topics' first level. The last has its own stream.
const NAMES: [&str; 3] = ["a", "b", "c"];
const LEVEL_COUNT: usize = 6;

#[derive(Clone, Copy, Debug)]
enum Edit {
    Rename,
    Narrow,
    Split,
    Undo,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Way {
    Reload,
    Restart,
    Takeover,
}

#[derive(Clone, Copy, Debug)]
enum Condition {
    Healthy,
    Down,
    /// The file for one input's lines cannot be written.
    BrokenFile,
    /// An HTTP server that responds late.
    Slow,
    /// An HTTP server that closes the connection instead of storing every fifth request.
    Disconnecting,
}

#[derive(Clone, Debug)]
struct Settings {
    name_index: usize,
    /// The only input that the filters match.
    input: Option<usize>,
    /// The bridge whose `where` has each level.
    owners: [Option<usize>; LEVEL_COUNT],
}

impl Settings {
    /// Returns the bridge that must write an event. Only markers have a name.
    fn owner(&self, event: &Value) -> Option<usize> {
        let has_name = event["name"].as_str().is_none_or(|name| name == NAMES[self.name_index]);
        let has_input = self.input.is_none_or(|input| event["input"] == input);
        self.owners[event["level"].as_u64()? as usize].filter(|_| has_name && has_input)
    }
}

struct Job {
    setup: Setup,
    dir: DataDir,
    /// The last input gets no load.
    ports: [u16; 3],
    engine: Option<Engine>,
    /// The settings after each step.
    history: Vec<Settings>,
    bridge_count: usize,
    condition: Condition,
    web: WebTarget,
}

struct WebTarget {
    port: u16,
    /// Each stored line with its bridge.
    lines: Arc<Mutex<Vec<(String, usize)>>>,
}

fn output(data: &Path, bridge: usize) -> PathBuf {
    data.with_file_name(format!("out-{bridge}"))
}

impl WebTarget {
    fn start(data: PathBuf) -> Self {
        let server = Server::new();
        let target = Self { port: server.port(), lines: Arc::default() };
        let lines = target.lines.clone();
        let request_count = AtomicUsize::new(0);
        server.listen(move |Request { path, body, .. }| {
            let (condition, bridge) = path[1..].split_once('/').unwrap();
            let bridge = bridge.parse().unwrap();
            if condition == "Slow" {
                thread::sleep(2 * SLOW_PAUSE);
            } else if request_count.fetch_add(1, Ordering::Relaxed).is_multiple_of(5) {
                return Reply { status: DISCONNECT, body: String::new() };
            }
            // After a kill, only the file target knows which of the redelivered events it has written.
            let in_file = fs::read_to_string(output(&data, bridge)).unwrap_or_default();
            let in_file = HashSet::<&str>::from_iter(in_file.lines());
            let events = body.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
            let new = events.map(|it| it["payload"].as_str().unwrap().to_owned()).filter(|it| !in_file.contains(&**it));
            lines.lock().unwrap().extend(new.map(|line| (line, bridge)));
            Reply { status: 200, body: String::new() }
        });
        target
    }
}

impl Job {
    fn engine(&self) -> &Engine {
        self.engine.as_ref().unwrap()
    }

    fn target(&self, bridge: usize) -> Value {
        let file =
            |rules| json!({"file": {"rules": rules, "path": output(&self.dir.path(), bridge), "line": "{payload}"}});
        let web = |port| json!({"http": {"url": format!("http://127.0.0.1:{port}/{:?}/{bridge}", self.condition)}});
        match self.condition {
            Condition::Healthy => file(json!([])),
            Condition::BrokenFile => file(json!([{"where": "input == 0", "path": self.dir.path()}])),
            Condition::Down => web(1),
            Condition::Slow | Condition::Disconnecting => web(self.web.port),
        }
    }

    fn config(&self, Settings { name_index, input, owners }: &Settings) -> String {
        let name = NAMES[*name_index];
        // A split also renames the inputs and the idle one's topic, which must not make its halves overlap.
        let inputs = [(0, 0), (1, 1), (2, 1 + self.bridge_count)].map(|(at, level)| {
            json!({
                "name": format!("in-{at}-{}", self.bridge_count), "udp_port": self.ports[at], "format": "datagram",
                "topic": format!("{name}/{level}"),
            })
        });
        let filter = input.map_or(format!("{name}/#"), |at| format!("{name}/{at}"));
        let bridges = Value::from_iter((0..self.bridge_count).map(|bridge| {
            let levels = (0..LEVEL_COUNT).filter(|level| owners[*level] == Some(bridge));
            let condition = levels.fold("level < 0".to_owned(), |text, level| format!("{text} or level == {level}"));
            json!({
                "name": format!("out-{bridge}"), "filter": filter, "where": condition, "start": "latest",
                "batch": {"wait_ms": 5}, "lanes": 1, "max_in_flight": 256, "target": self.target(bridge),
            })
        }));
        let storage = self.dir.storage("streams: [{name: c, topics: ['c/#']}]");
        format!("{storage}layout: {{shards: 4}}\nudp: {{sockets: 4}}\ninputs: {}\nbridges: {bridges}\n", json!(inputs))
    }

    /// Logs markers on all topics. They have levels, unless the engine has reported that two filters still apply.
    fn mark(&self, kind: &str, has_levels: bool) {
        let step = self.history.len() - 1;
        let marker = |name: &str, n: usize| {
            let level = has_levels.then_some(n / 2);
            let event = json!({"marker": kind, "step": step, "name": name, "input": n % 2, "level": level});
            (format!("{name}/{}", n % 2), event.to_string().into_bytes())
        };
        let all = NAMES.into_iter().flat_map(|name| (0..2 * LEVEL_COUNT).map(move |n| (name, n)));
        publish_to(self.engine(), all.map(|(name, n)| marker(name, n)));
    }

    /// Returns whether the edit is complete.
    fn apply(&mut self, settings: &Settings, way: Way) -> bool {
        let config = self.config(settings);
        self.history.push(settings.clone());
        if way == Way::Reload {
            self.engine().rewrite_config(&config);
            return !self.engine().ask(&["reload", "--strict"]).contains("previous inputs");
        }
        self.engine.take_if(|_| way == Way::Restart).into_iter().for_each(|it| it.drain().assert_balanced());
        let new = self.setup.clone().config(&config).launch();
        link_config(&new, &self.dir.path().with_file_name("engine.yaml"));
        self.engine.replace(new.ready()).into_iter().for_each(|old| old.exited().assert_balanced());
        true
    }

    fn wait_for_groups(&self, what: &str, holds: impl Fn(&Value) -> bool) {
        wait_until(what, || {
            let groups: Vec<Value> =
                serde_json::from_str(&self.engine().ask(&["subscriptions", "list", "--json"])).unwrap();
            groups.iter().filter(|group| group["members"] != 0 && holds(group)).count() == self.bridge_count
        });
    }

    fn compare_with_model(&self) {
        let mut lines = self.web.lines.lock().unwrap().clone();
        for bridge in 0..self.bridge_count {
            let text = fs::read_to_string(output(&self.dir.path(), bridge)).unwrap_or_default();
            lines.extend(text.lines().map(|line| (line.to_owned(), bridge)));
        }
        let mut written = HashMap::new();
        for (line, bridge) in &lines {
            assert_eq!(written.insert(&**line, *bridge), None, "written twice: {line}");
        }
        assert!(written.keys().any(|line| !line.contains("marker")), "the load must arrive");
        for stream in ["default", "c"] {
            let mut export = child_command(binaries::engine());
            export.args(["log", "export", "--text", "--stream", stream, "--directory"]).arg(self.dir.path());
            let mut step = 0;
            let mut may_switch = false;
            for record in capture(&mut export).unwrap().lines() {
                let record: Value = serde_json::from_str(record).unwrap();
                let line = record["payload"].as_str().unwrap();
                let event: Value = serde_json::from_str(line).unwrap();
                let found = written.remove(line);
                if let Some(marked) = event["step"].as_u64() {
                    assert!(step <= marked as usize, "an edit applies before {record}");
                    step = marked as usize;
                    may_switch = event["marker"] == "before";
                } else if found != self.history[step].owner(&event) && std::mem::take(&mut may_switch) {
                    step += 1;
                }
                assert_eq!(found, self.history[step].owner(&event), "after step {step}: {record}");
            }
        }
        assert!(written.is_empty(), "not in the log: {written:?}");
    }
}

/// Makes `link` the file that a service reads for `engine`.
fn link_config(engine: &Engine, link: &Path) {
    let _ = fs::remove_file(link);
    std::os::unix::fs::symlink(engine.config_file(), link).unwrap();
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

fn send_load(ports: [u16; 3], is_done: &AtomicBool) {
    // The senders spread over the shards. Their number is prime, so that each sends all levels to both inputs.
    let sockets = Vec::from_iter((1..=13).map(|host| UdpSocket::bind((Ipv4Addr::new(127, 0, 0, host), 0)).unwrap()));
    for n in (0_usize..).take_while(|_| !is_done.load(Ordering::Acquire)) {
        let event = json!({"input": n % 2, "level": n / 2 % LEVEL_COUNT, "n": n});
        sockets[n % sockets.len()].send_to(event.to_string().as_bytes(), ("127.0.0.1", ports[n % 2])).unwrap();
        thread::sleep(Duration::from_micros(500));
    }
}

/// Twelve steps make each edit in each way. An odd seed starts with the second six.
fn edit(job: &mut Job, seed: u64, step_count: usize) {
    let mut random = fastrand::Rng::with_seed(seed);
    // An HTTP target gets its last events again after a kill, so the steps before the kills have the other conditions.
    let mut conditions = [
        Condition::Slow,
        Condition::Healthy,
        Condition::Down,
        Condition::BrokenFile,
        Condition::Disconnecting,
        Condition::Slow,
    ];
    random.shuffle(&mut conditions[1..4]);
    for step in 0..step_count {
        let index = step + 6 * (seed as usize % 2);
        let edit = [Edit::Rename, Edit::Narrow, Edit::Split, Edit::Undo][index % 4];
        let way = [Way::Reload, Way::Restart, Way::Takeover][index % 3];
        let mut new = job.history[step].clone();
        let owned = random.choice(Vec::from_iter((0..LEVEL_COUNT).filter(|it| new.owners[*it].is_some()))).unwrap_or(0);
        match edit {
            Edit::Rename => new.name_index = (new.name_index + random.usize(1..3)) % 3,
            Edit::Narrow => {
                new.input = Some(new.input.map_or(random.usize(..2), |input| 1 - input));
                new.owners[owned] = None;
            }
            Edit::Split => {
                new.owners[owned] = Some(job.bridge_count);
                job.bridge_count += 1;
            }
            // Around a rename, both selections apply, so it is undone on its own.
            Edit::Undo if step >= 3 && random.bool() => new.name_index = job.history[step - 3].name_index,
            Edit::Undo => new = job.history[step.saturating_sub(2)].clone(),
        }
        job.condition = conditions[step % 6];
        eprintln!("seed {seed}, step {}: {edit:?} by {way:?}, target {:?}: {new:?}", step + 1, job.condition);
        match step % 6 {
            2 => child_of(job.engine()).into_iter().for_each(|gateway| _ = kill_process(gateway, Signal::KILL)),
            4 => job.engine.take().into_iter().for_each(Engine::kill),
            _ => {}
        }
        let is_complete = job.apply(&new, way);
        job.mark("after", is_complete);
        // Otherwise, the gateway may never see these settings.
        if !is_complete || step % 3 != 2 {
            job.wait_for_groups("the bridges", |it| it["filter"].as_str().unwrap().starts_with(NAMES[new.name_index]));
        }
        job.mark("before", true);
    }
}

fn run_seed(is_service: bool, seed: u64, step_count: u64) {
    binaries::gateway();
    let dir = DataDir::new();
    let ports = ports::free_ports();
    let [file, notice, socket] = ["engine.yaml", "notice.json", "control.sock"].map(|it| dir.path().with_file_name(it));
    let setup = Setup::default().same_tcp_port().taking_over(&socket);
    let setup =
        if is_service { setup.environment("EVENTSTREAM_BRIDGES_NOTICE", notice.to_str().unwrap()) } else { setup };
    let web = WebTarget::start(dir.path());
    let mut job = Job {
        setup,
        dir,
        ports,
        engine: None,
        history: Vec::new(),
        bridge_count: 1,
        condition: Condition::Healthy,
        web,
    };
    let is_quiet = AtomicBool::new(false);
    let is_done = AtomicBool::new(!is_service);
    thread::scope(|scope| {
        let _service = SetWhenDropped(&is_done);
        let load = SetWhenDropped(&is_quiet);
        scope.spawn(|| supervise(&file, &notice, &is_done));
        let sender = scope.spawn(|| send_load(ports, &is_quiet));
        job.apply(&Settings { name_index: 0, input: None, owners: [Some(0); LEVEL_COUNT] }, Way::Restart);
        job.wait_for_groups("the bridge", |_| true);
        job.mark("before", true);
        edit(&mut job, seed, chosen("BRIDGE_EDITS", step_count) as usize);
        drop(load);
        sender.join().unwrap();
        // Another run finds all of the load in the log.
        job.condition = Condition::Healthy;
        let last = job.history.last().unwrap().clone();
        job.apply(&last, Way::Restart);
        job.wait_for_groups("the last lines", |group| group["lag"] == 0);
        job.engine.take().unwrap().drain().assert_balanced();
    });
    job.compare_with_model();
}

fn run(is_service: bool) {
    let seed = chosen("BRIDGE_SEED", is_service.into());
    match std::env::var_os("EVENTSTREAM_TEST_FULL") {
        Some(_) => (0..3).for_each(|round| run_seed(is_service, seed + 3 * round, 12)),
        None => run_seed(is_service, seed, 6),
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

#[test]
fn a_takeover_waits_for_the_request_of_a_service_that_has_not_reported_yet() {
    binaries::gateway();
    let (dir, server) = (DataDir::new(), Server::new());
    let [file, notice, socket] = ["engine.yaml", "notice.json", "control.sock"].map(|it| dir.path().with_file_name(it));
    let setup = Setup::default().same_tcp_port().taking_over(&socket).config(&dir.storage(""));
    let setup = setup.environment("EVENTSTREAM_BRIDGES_NOTICE", notice.to_str().unwrap());
    let target = json!({"http": {"url": format!("http://127.0.0.1:{}", server.port()), "timeout_ms": 60_000}});
    let start = |filter: &str| {
        let bridge = json!({"name": "out", "filter": filter, "lanes": 1, "target": target});
        let engine = setup.clone().config(&format!("bridges: [{bridge}]\n")).launch();
        link_config(&engine, &file);
        engine
    };
    let payloads = Arc::new(Mutex::new(Vec::new()));
    let may_respond = Arc::new(AtomicBool::new(false));
    let shared = (payloads.clone(), may_respond.clone());
    server.listen(move |Request { body, .. }| {
        let payload = |line| serde_json::from_str::<Value>(line).unwrap()["payload"].clone();
        shared.0.lock().unwrap().extend(body.lines().map(payload));
        wait_until("the takeover", || shared.1.load(Ordering::Acquire));
        Reply { status: 200, body: String::new() }
    });
    let is_done = AtomicBool::new(false);
    thread::scope(|scope| {
        let _service = SetWhenDropped(&is_done);
        let old = start("a/0").ready();
        // Without the socket, the service never reports.
        wait_until("the notice", || notice.exists());
        fs::remove_file(notice.with_extension("sock")).unwrap();
        scope.spawn(|| supervise(&file, &notice, &is_done));
        publish_to(&old, [("a/0".to_owned(), b"first".to_vec())]);
        wait_until("the request", || !payloads.lock().unwrap().is_empty());
        let new = start("a/#");
        wait_until("the request to stop", || !notice.exists() || old.log().iter().any(|it| it.contains("handing")));
        // An engine that does not wait closes the connection within this time.
        thread::sleep(Duration::from_millis(300));
        may_respond.store(true, Ordering::Release);
        let new = new.ready();
        old.exited().assert_balanced();
        publish_to(&new, [("a/1".to_owned(), b"second".to_vec())]);
        wait_until("the second event", || payloads.lock().unwrap().contains(&json!("second")));
        new.drain().assert_balanced();
    });
    assert_eq!(*payloads.lock().unwrap(), ["first", "second"]);
}
