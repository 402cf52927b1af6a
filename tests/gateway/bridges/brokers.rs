//! The Kafka cluster that librdkafka has for tests, in a process of its own. It speaks the protocol over TCP, but does not look for
//! repeated records, as real brokers do.
//!
//! In the process of the tests, children of other tests would inherit its sockets. A broker that goes down then cannot bind its port
//! again, and aborts.

use std::io::{BufRead as _, BufReader, Lines, Write as _};
use std::process::{Child, ChildStdout, Stdio};

use eventstream_support::process::bound_to_us;
use eventstream_tests::bridge::TOPICS;
use eventstream_tests::child;
use rdkafka::mocking::MockCluster;

const BROKERS: i32 = 3;
pub const PARTITIONS: i32 = 2;
/// Set for the process that has the cluster.
const CHILD: &str = "EVENTSTREAM_TEST_CHILD";
/// The child prints this and its addresses at its start, and after each command.
const READY: &str = "brokers at ";

pub struct Brokers {
    pub addresses: String,
    process: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Brokers {
    /// Runs the calling test again in a child, where this call serves and does not return.
    pub fn start() -> Self {
        if std::env::var_os(CHILD).is_some() {
            serve();
        }
        let mut command = bound_to_us(std::env::current_exe().unwrap());
        command.args(child::this_test()).env(CHILD, "1");
        let mut process = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut output = BufReader::new(process.stdout.take().unwrap()).lines();
        Self { addresses: await_ready(&mut output), process, output }
    }

    /// Takes all brokers down, or up again.
    pub fn set_up(&mut self, is_up: bool) {
        writeln!(self.process.stdin.as_ref().unwrap(), "{is_up}").unwrap();
        await_ready(&mut self.output);
    }
}

impl Drop for Brokers {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

fn await_ready(output: &mut Lines<BufReader<ChildStdout>>) -> String {
    output.find_map(|line| Some(line.unwrap().split_once(READY)?.1.to_owned())).expect("the brokers have ended")
}

fn serve() -> ! {
    let cluster = MockCluster::new(BROKERS).unwrap();
    for topic in 0..TOPICS {
        cluster.create_topic(&format!("orders.{topic}"), PARTITIONS, BROKERS).unwrap();
    }
    let ready = || println!("{READY}{}", cluster.bootstrap_servers());
    ready();
    for line in std::io::stdin().lines() {
        let change = if line.unwrap().parse().unwrap() { MockCluster::broker_up } else { MockCluster::broker_down };
        (1..=BROKERS).for_each(|broker| change(&cluster, broker).unwrap());
        ready();
    }
    std::process::exit(0)
}
