//! `cargo xtask cluster`: runs three engines under load on separate virtual hosts, and injects faults on key presses.
//!
//! Before exiting, it reverts all faults and checks that every event sent was acknowledged and appears exactly once in
//! each node's stream.

mod keys;
mod node;
mod sender;

use std::path::Path;
use std::str::FromStr;
use std::time::{Duration, Instant};

use eventstream_support::process::{capture, sleep};
use eventstream_support::signals::Stop;
use eventstream_support::testbed::network::Network;
use eventstream_support::{Error, Result};

use crate::build::{Build, Profile};
use crate::setup::Installer;
use keys::Keys;
use node::Node;
use sender::Sender;

const NODES: usize = 3;
/// Interval between the faults given with `--faults`. Longer than a leader election.
const FAULT_TIME: Duration = Duration::from_secs(3);
/// Interval between status lines.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout for the first leader election, and for the nodes to catch up before shutdown.
const TIMEOUT: Duration = Duration::from_secs(60);
const HELP: &str = "Press a key, then a node number: k kills or restarts, p pauses or resumes, c disconnects or reconnects. Press q \
 to quit.";

#[derive(Clone, Debug, Default, clap::Args)]
pub struct Arguments {
    /// Inject these faults 3 s apart and exit, instead of reading keys. For example, k1,k1,c2,c2 kills and restarts
    /// node 1, then disconnects and reconnects node 2.
    #[arg(long, value_name = "FAULTS", value_delimiter = ',')]
    pub faults: Vec<Fault>,
}

/// A fault to toggle on one node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault {
    kind: Kind,
    node: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Kill,
    Pause,
    Cut,
}

impl Kind {
    fn of(key: char) -> Option<Self> {
        match key {
            'k' => Some(Self::Kill),
            'p' => Some(Self::Pause),
            'c' => Some(Self::Cut),
            _ => None,
        }
    }
}

impl Fault {
    fn of(kind: Kind, key: char) -> Option<Self> {
        let number = key.to_digit(10)? as usize;
        (1..=NODES).contains(&number).then(|| Self { kind, node: number - 1 })
    }
}

impl FromStr for Fault {
    type Err = String;

    fn from_str(text: &str) -> std::result::Result<Self, String> {
        let mut keys = text.chars();
        let fault = keys.next().and_then(Kind::of).and_then(|kind| Self::of(kind, keys.next()?));
        let fault = fault.filter(|_| keys.next().is_none());
        fault.ok_or_else(|| format!("invalid fault `{text}`: expected k, p or c followed by a node number, such as k1"))
    }
}

pub fn run(arguments: &Arguments, installer: Installer) -> Result<()> {
    let binary = &Build::new(Profile::Release).run(installer)?.eventstream;
    let stop = Stop::on_signals()?;
    let directory = std::env::temp_dir().join(format!("eventstream-cluster-{}", std::process::id()));
    let network = Network::create(NODES)?;
    let result = play(arguments, binary, &directory, &network, &stop);
    drop(network);
    let _ = std::fs::remove_dir_all(directory);
    result
}

fn play(arguments: &Arguments, binary: &Path, directory: &Path, network: &Network, stop: &Stop) -> Result<()> {
    let mut nodes = (0..NODES).map(|host| Node::new(host, NODES, binary, directory)).collect::<Result<Vec<_>>>()?;
    nodes.iter_mut().try_for_each(|node| node.start(network))?;
    wait_for("a leader", &nodes, |nodes| {
        nodes.iter().all(|node| node.cluster().is_some_and(|cluster| cluster["leader"].is_u64()))
    })?;
    let senders = (0..NODES).map(|host| Sender::start(network, host, binary)).collect::<Result<Vec<_>>>()?;
    if arguments.faults.is_empty() {
        let keys = Keys::listen()?
            .ok_or_else(|| Error::failed("standard input is not a terminal; use --faults to run non-interactively"))?;
        println!("{HELP}");
        take_keys(&keys, &mut nodes, &senders, network, stop)?;
    } else {
        for fault in &arguments.faults {
            print_status(&nodes, &senders);
            apply(*fault, &mut nodes, network)?;
            if !sleep(FAULT_TIME, stop) {
                break;
            }
        }
    }
    println!("Reverting all faults and waiting for the senders to finish.");
    nodes.iter_mut().try_for_each(|node| node.heal(network))?;
    settle(nodes, senders)
}

fn take_keys(keys: &Keys, nodes: &mut [Node], senders: &[Sender], network: &Network, stop: &Stop) -> Result<()> {
    let (mut kind, mut last_status) = (None, Instant::now());
    while !stop.requested() {
        match keys.pressed.recv_timeout(POLL_INTERVAL) {
            Ok('q') => break,
            Ok(key) => match kind.take().and_then(|kind| Fault::of(kind, key)) {
                Some(fault) => apply(fault, nodes, network)?,
                None => kind = Kind::of(key),
            },
            Err(_) => {}
        }
        if last_status.elapsed() >= STATUS_INTERVAL {
            print_status(nodes, senders);
            last_status = Instant::now();
        }
    }
    Ok(())
}

fn apply(fault: Fault, nodes: &mut [Node], network: &Network) -> Result<()> {
    let node = &mut nodes[fault.node];
    match fault.kind {
        Kind::Kill => node.kill(network)?,
        Kind::Pause => node.pause(),
        Kind::Cut => node.cut(network)?,
    }
    println!("{}", node.describe());
    Ok(())
}

fn print_status(nodes: &[Node], senders: &[Sender]) {
    let nodes: Vec<String> = nodes.iter().map(Node::describe).collect();
    let acknowledged: u64 = senders.iter().map(Sender::acknowledged).sum();
    println!("{} | {acknowledged} acknowledged", nodes.join(" | "));
}

/// Stops the senders and the engines, and compares their event counts.
fn settle(mut nodes: Vec<Node>, senders: Vec<Sender>) -> Result<()> {
    let counts = senders.into_iter().map(Sender::finish).collect::<Result<Vec<_>>>()?;
    let (sent, acknowledged) = counts.iter().fold((0, 0), |sum, count| (sum.0 + count.0, sum.1 + count.1));
    wait_for("all nodes to catch up", &nodes, |nodes| {
        nodes.iter().all(|node| node.cluster().is_some_and(|cluster| cluster["next_offset"] == sent))
    })?;
    print!("{}", capture(&mut nodes[0].command(&["cluster", "verify"]))?);
    let reports = nodes.iter_mut().map(Node::stop).collect::<Result<Vec<_>>>()?;
    println!("{sent} events sent, {acknowledged} acknowledged, {sent} in the stream of each node.");
    if acknowledged != sent || reports.iter().any(|report| report["ledger"]["balanced"] != true) {
        return Err(Error::failed("some events were not acknowledged, or a node's ledger does not balance"));
    }
    Ok(())
}

fn wait_for(what: &str, nodes: &[Node], is_so: impl Fn(&[Node]) -> bool) -> Result<()> {
    let until = Instant::now() + TIMEOUT;
    while !is_so(nodes) {
        if Instant::now() >= until {
            let nodes: Vec<String> = nodes.iter().map(Node::describe).collect();
            return Err(Error::failed(format!("timed out waiting for {what}; {}", nodes.join("; "))));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn faults_are_a_letter_and_a_node() {
        assert_eq!("c2".parse(), Ok(Fault { kind: Kind::Cut, node: 1 }));
        for wrong in ["", "k", "k0", "k4", "x1", "k11"] {
            assert!(wrong.parse::<Fault>().unwrap_err().contains("such as k1"));
        }
    }
}
