//! A private Apache Kafka cluster on loopback, in which each node is a broker and a controller.
//!
//! The gateway's listener requires TLS, a client certificate and SCRAM. The tests and the brokers use a plain one.

use std::fs;
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use eventstream_support::Result;
use eventstream_support::process::{Daemon, capture, child_command, target_directory, tool};
use eventstream_tests::bridge::conformance::POISON_BYTES;
use eventstream_tests::bridge::relay::Relay;
use eventstream_tests::bridge::wait_until;
use eventstream_tests::certificates::TestCa;
use eventstream_tests::ports::free_ports;
use rdkafka::config::ClientConfig;
use rdkafka::consumer::{BaseConsumer, Consumer as _};
use rdkafka::{Message as _, Offset, TopicPartitionList};

const VERSION: &str = "4.4.0";
/// The only topic.
const TOPIC: &str = "orders";
const PARTITIONS: i32 = 6;
/// Several JVMs start at once, and a killed node must wait until its old session has expired.
const START_TIMEOUT: Duration = Duration::from_secs(300);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);

/// Downloads the broker and its tools with Maven, and returns their directory.
fn install() -> Result<PathBuf> {
    let directory = target_directory()?.join("kafka");
    fs::create_dir_all(&directory).unwrap();
    let lock = fs::File::create(directory.join("lock")).unwrap();
    lock.lock().unwrap();
    let jars = directory.join(VERSION);
    if !jars.exists() {
        let artifact = |group: &str, name: &str, version: &str| {
            format!("<groupId>{group}</groupId><artifactId>{name}</artifactId><version>{version}</version>")
        };
        let needed = [
            artifact("org.apache.kafka", "kafka_2.13", VERSION),
            artifact("org.apache.kafka", "kafka-tools", VERSION),
            artifact("org.slf4j", "slf4j-simple", "1.7.36"),
        ];
        let project = format!(
            "<project><modelVersion>4.0.0</modelVersion>{}<dependencies><dependency>{}</dependency></dependencies></project>",
            artifact("eventstream", "tests", "1"),
            needed.join("</dependency><dependency>")
        );
        fs::write(directory.join("pom.xml"), project).unwrap();
        let goal = "org.apache.maven.plugins:maven-dependency-plugin:3.6.1:copy-dependencies";
        // The rename keeps an interrupted download from being used. Log4j would need a configuration file.
        let options =
            ["-DoutputDirectory=partial", "-DexcludeArtifactIds=log4j-slf4j-impl", "-Dmaven.repo.local=maven"];
        capture(tool("mvn").args(["--batch-mode", "--quiet", goal]).args(options).current_dir(&directory))?;
        fs::rename(directory.join("partial"), &jars).unwrap();
    }
    Ok(jars)
}

fn java(jars: &Path, class: &str) -> Command {
    let mut command = child_command("java");
    // The optimizing compiler would double the time to start.
    command.args(["-Xmx384m", "-XX:+UseSerialGC", "-XX:TieredStopAtLevel=1", "-XX:-UsePerfData"]);
    command.args(["-Dorg.slf4j.simpleLogger.defaultLogLevel=error", "-cp"]).arg(jars.join("*")).arg(class);
    command
}

pub struct Node {
    pub daemon: Daemon,
    /// The gateway's way to the node, which the node also advertises.
    pub relay: Relay,
    plain_port: u16,
}

impl Node {
    fn wait(&mut self) {
        let port = self.plain_port;
        self.daemon.ready_when(START_TIMEOUT, || TcpStream::connect(("127.0.0.1", port)).is_ok()).unwrap();
    }
}

pub struct Kafka {
    consumer: BaseConsumer,
    /// The payloads that the consumer has read, in the order of each partition.
    payloads: Vec<String>,
    pub nodes: Vec<Node>,
    jars: PathBuf,
    /// The CA of the brokers and of the gateway's first certificate. Its directory has all files.
    authority: TestCa,
    /// The CA of the gateway's second certificate.
    next_authority: TestCa,
}

impl Kafka {
    pub fn start(node_count: usize) -> Result<Self> {
        let jars = install()?;
        let authority = TestCa::new();
        let next_authority = TestCa::new();
        let dir = authority.dir();
        let join = |name: &str, files: [PathBuf; 2]| {
            fs::write(dir.join(name), files.map(|file| fs::read_to_string(file).unwrap()).concat()).unwrap();
        };
        let broker = authority.sign("127.0.0.1");
        join("broker.pem", [broker.key, broker.certificate]);
        join("trusted.pem", [authority.file(), next_authority.file()]);
        fs::write(dir.join("password"), "first").unwrap();

        let ports = Vec::from_iter((0..node_count).map(|_| free_ports::<3>()));
        let voters = Vec::from_iter(ports.iter().enumerate().map(|(id, [.., port])| format!("{id}@127.0.0.1:{port}")));
        let mut nodes = Vec::new();
        for (id, &[secure_port, plain_port, controller_port]) in ports.iter().enumerate() {
            let relay = Relay::to(secure_port);
            let plain = format!("PLAIN://127.0.0.1:{plain_port}");
            let properties = format!(
                "node.id={id}
                 process.roles=broker,controller
                 log.dirs=data-{id}
                 controller.quorum.voters={voters}
                 controller.listener.names=CONTROLLER
                 inter.broker.listener.name=PLAIN
                 listeners=SECURE://127.0.0.1:{secure_port},{plain},CONTROLLER://127.0.0.1:{controller_port}
                 advertised.listeners=SECURE://127.0.0.1:{relay_port},{plain}
                 listener.security.protocol.map=SECURE:SASL_SSL,PLAIN:PLAINTEXT,CONTROLLER:PLAINTEXT
                 listener.name.secure.ssl.client.auth=required
                 listener.name.secure.sasl.enabled.mechanisms=SCRAM-SHA-512
                 listener.name.secure.scram-sha-512.sasl.jaas.config=\
                     org.apache.kafka.common.security.scram.ScramLoginModule required;
                 ssl.keystore.type=PEM
                 ssl.keystore.location=broker.pem
                 ssl.truststore.type=PEM
                 ssl.truststore.location=trusted.pem
                 authorizer.class.name=org.apache.kafka.metadata.authorizer.StandardAuthorizer
                 allow.everyone.if.no.acl.found=true
                 super.users=User:ANONYMOUS
                 num.partitions={PARTITIONS}
                 default.replication.factor={node_count}
                 min.insync.replicas={majority}
                 offsets.topic.replication.factor={node_count}
                 offsets.topic.num.partitions=1
                 message.max.bytes={batch_bytes_max}
                 log.cleaner.dedupe.buffer.size=4194304",
                voters = voters.join(","),
                relay_port = relay.port,
                majority = node_count / 2 + 1,
                batch_bytes_max = POISON_BYTES - 1,
            );
            let file = format!("{id}.properties");
            fs::write(dir.join(&file), properties).unwrap();
            let mut format = java(&jars, "kafka.tools.StorageTool");
            format.args(["format", "--cluster-id", "AAAAAAAAAAAAAAAAAAAABw", "--config", &file]);
            capture(format.args(["--add-scram", "SCRAM-SHA-512=[name=gateway,password=first]"]).current_dir(dir))?;
            let mut command = java(&jars, "kafka.Kafka");
            command.arg(file).current_dir(dir).stdout(Stdio::null()).stderr(Stdio::piped());
            nodes.push(Node { daemon: Daemon::start(command)?, relay, plain_port });
        }
        nodes.iter_mut().for_each(Node::wait);

        let mut settings = ClientConfig::new();
        settings.set("bootstrap.servers", addresses(&nodes, |node| node.plain_port)).set("group.id", "reader");
        settings.set("enable.auto.commit", "false").set("allow.auto.create.topics", "true");
        let consumer = settings.create().unwrap();
        let kafka = Self { consumer, payloads: Vec::new(), nodes, jars, authority, next_authority };
        kafka.install_certificate(&kafka.authority);
        kafka.wait_until_in_sync();
        let mut partitions = TopicPartitionList::new();
        partitions.add_partition_range(TOPIC, 0, PARTITIONS - 1);
        partitions.set_all_offsets(Offset::Beginning).unwrap();
        kafka.consumer.assign(&partitions).unwrap();
        Ok(kafka)
    }

    /// Returns the bridge's `target` section. Without compression, the brokers' size limit applies to the payloads.
    pub fn target(&self) -> String {
        let brokers = addresses(&self.nodes, |node| node.relay.port);
        let dir = self.authority.dir().display();
        format!(
            "kafka: {{brokers: '{brokers}', topic: {TOPIC}, compression: none, username: gateway, \
             password_file: {dir}/password, settings: {{sasl.mechanisms: SCRAM-SHA-512}}, \
             tls: {{ca_file: {dir}/ca.pem, cert_file: {dir}/gateway.pem, key_file: {dir}/gateway.key}}}}"
        )
    }

    /// Runs one of Kafka's command line tools.
    fn tool(&self, name: &str, arguments: &[&str]) {
        let mut command = java(&self.jars, &format!("org.apache.kafka.tools.{name}"));
        command.args(["--bootstrap-server", &addresses(&self.nodes, |node| node.plain_port)]);
        capture(command.args(arguments)).unwrap();
    }

    pub fn set_denied(&self, is_denied: bool) {
        let change = if is_denied { "--add" } else { "--remove" };
        let rule = ["--deny-principal", "User:gateway", "--operation", "Write", "--topic", TOPIC];
        self.tool("AclCommand", &[&[change, "--force"], &rule[..]].concat());
    }

    fn install_certificate(&self, authority: &TestCa) {
        let signed = authority.sign("gateway");
        fs::rename(signed.certificate, self.authority.dir().join("gateway.pem")).unwrap();
        fs::rename(signed.key, self.authority.dir().join("gateway.key")).unwrap();
    }

    /// Replaces the gateway's certificate. After its next start, a node refuses the old one.
    pub fn rotate_certificate(&self) {
        self.install_certificate(&self.next_authority);
        fs::copy(self.next_authority.file(), self.authority.dir().join("trusted.pem")).unwrap();
    }

    /// Changes the password in Kafka and in the gateway's file.
    pub fn rotate_password(&self) {
        let user = ["--alter", "--entity-type", "users", "--entity-name", "gateway"];
        self.tool("ConfigCommand", &[&user[..], &["--add-config", "SCRAM-SHA-512=[password=second]"]].concat());
        fs::write(self.authority.dir().join("password"), "second").unwrap();
    }

    /// Starts a node that has stopped, and waits until it has caught up.
    pub fn start_again(&mut self, index: usize) {
        self.nodes[index].daemon.restart();
        self.nodes[index].wait();
        self.wait_until_in_sync();
    }

    /// Waits until all nodes have each partition, and returns the first one's leader. The request creates the topic.
    pub fn wait_until_in_sync(&self) -> usize {
        let mut leader = None;
        wait_until("the replicas", || {
            let Ok(metadata) = self.consumer.fetch_metadata(Some(TOPIC), REQUEST_TIMEOUT) else { return false };
            let partitions = metadata.topics()[0].partitions();
            leader = partitions.first().and_then(|partition| usize::try_from(partition.leader()).ok());
            leader.is_some() && partitions.iter().all(|partition| partition.isr().len() == self.nodes.len())
        });
        leader.unwrap()
    }

    /// Returns all payloads of the topic.
    pub fn payloads(&mut self) -> Vec<String> {
        wait_until("the end of the topic", || {
            // Ignore errors, which come from brokers that were down.
            let records = std::iter::from_fn(|| self.consumer.poll(Duration::ZERO)).flatten();
            self.payloads.extend(records.map(|record| record.payload_view::<str>().unwrap().unwrap().to_owned()));
            let end = |partition| Some(self.consumer.fetch_watermarks(TOPIC, partition, REQUEST_TIMEOUT).ok()?.1);
            (0..PARTITIONS).map(end).sum::<Option<i64>>() == Some(self.payloads.len() as i64)
        });
        self.payloads.clone()
    }
}

fn addresses(nodes: &[Node], port: fn(&Node) -> u16) -> String {
    Vec::from_iter(nodes.iter().map(|node| format!("127.0.0.1:{}", port(node)))).join(",")
}
