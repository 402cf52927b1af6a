//! Tests the transport over loopback, without raft.

use std::net::TcpListener;
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, bounded};
use raft::eraftpb::{Entry, Message, MessageType};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, IsCa, KeyPair};
use tempfile::TempDir;
use tokio_rustls::rustls::crypto::{CryptoProvider, ring};
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::server::WebPkiClientVerifier;
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};

use super::*;
use crate::format::Member;

const ENTRY_BYTES_MAX: usize = 6 << 20;
/// Timeout after which a test fails. It is far longer than any expected wait.
const TIMEOUT: Duration = Duration::from_secs(20);

struct Node {
    transport: Transport,
    peers: Peers,
    inbox: Receiver<Incoming>,
    directory: TempDir,
}

fn hello(node: u64, address: String) -> Hello {
    Hello {
        protocol: PROTOCOL,
        cluster: 7,
        epoch: 1,
        node,
        directory: node,
        address,
        settings: BTreeMap::new(),
        supports_receipts: true,
        layout: Default::default(),
        id_scope: String::new(),
    }
}

/// Starts two nodes that list each other as members.
fn pair(tls: [Option<PeerTls>; 2], change: impl FnOnce(&mut Hello)) -> [Node; 2] {
    let listeners = [(); 2].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = [0, 1].map(|at: usize| listeners[at].local_addr().unwrap().to_string());
    let member = |at: usize| Member { votes: true, address: addresses[at].clone(), directory: at as u64 + 1 };
    let members: Members = [(1, member(0)), (2, member(1))].into();
    let mut hellos = [0, 1].map(|at: usize| hello(at as u64 + 1, addresses[at].clone()));
    change(&mut hellos[1]);
    let mut parts = listeners.into_iter().zip(tls).zip(hellos);
    let nodes = [(); 2].map(|()| {
        let ((listener, tls), hello) = parts.next().unwrap();
        start(listener, tls, hello, &members)
    });
    // The agreement closes the first connections, so wait for the later ones.
    if nodes.iter().all(|node| node.transport.shared.tls.is_none()) {
        wait_for("the secret", || {
            nodes.iter().all(|node| node.transport.shared.secret.agreed().is_some()).then_some(())
        });
    }
    nodes.map(|mut node| {
        node.peers.follow(&members, None);
        node
    })
}

/// Starts a node that does not connect to the `members` until it follows them.
fn start(listener: TcpListener, tls: Option<PeerTls>, hello: Hello, members: &Members) -> Node {
    let directory = TempDir::new().unwrap();
    let options = TransportOptions {
        listener,
        secret: Secret::open(directory.path(), tls.is_some()).unwrap(),
        tls,
        hello,
        members: members.clone(),
        founded: None,
        seed: 1,
        notify: Arc::new(|| {}),
        operate: Box::new(|_, answer| drop(answer.send(Ok(wire::NodeState::default())))),
    };
    let (inbox, incoming) = bounded(100);
    let Started { transport, peers, .. } = Transport::start(options, inbox).unwrap();
    Node { transport, peers, inbox: incoming, directory }
}

fn message(kind: MessageType, data: Vec<u8>) -> Message {
    let mut message = Message::new();
    message.set_msg_type(kind);
    (message.from, message.to) = (1, 2);
    let mut entry = Entry::new();
    entry.data = data.into();
    message.mut_entries().push(entry);
    message
}

/// Polls `look` until it returns a value, and panics on timeout.
fn wait_for<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let started = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(started.elapsed() < TIMEOUT, "timed out waiting for {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Checks that messages arrive over both connections, including one of the maximum size.
fn exchanges(nodes: &[Node; 2]) {
    let [first, second] = nodes;
    wait_for("a connection", || first.peers.status()[0].is_connected.then_some(()));
    let small = message(MessageType::MsgHeartbeat, vec![1]);
    let large = message(MessageType::MsgAppend, vec![2; ENTRY_BYTES_MAX]);
    for sent in [small, large] {
        first.peers.send(sent.clone());
        let incoming = second.inbox.recv_timeout(TIMEOUT).expect("the message did not arrive");
        assert_eq!((incoming.from.node, incoming.message), (1, sent));
    }
}

#[test]
fn messages_up_to_the_maximum_size_arrive_intact() {
    exchanges(&pair([None, None], |_| {}));
}

#[test]
fn mismatched_nodes_both_report_the_rejection() {
    let [mut first, second] = pair([None, None], |hello| drop(hello.settings.insert("window".into(), "30 s".into())));
    let expected = "cluster settings differ: window is";
    let trouble = |node: &Node| node.peers.status()[0].trouble.clone().filter(|why| why.contains(expected));
    for node in [&first, &second] {
        wait_for("the reason at the caller", || trouble(node));
        wait_for("the reason at the called node", || {
            node.transport.refusals().pop().filter(|why| why.contains(expected))
        });
    }
    first.peers.send(message(MessageType::MsgHeartbeat, vec![1]));
    assert_eq!(first.peers.take_unreachable(), [2]);
    assert!(second.inbox.is_empty());
    first.peers.follow(&Members::new(), None);
    assert!(first.peers.status().is_empty());
}

impl Node {
    fn operator(&self) -> Operator {
        Operator {
            runtime: self.transport.runtime.as_ref().unwrap().handle().clone(),
            shared: self.transport.shared.clone(),
        }
    }
}

#[test]
fn a_process_with_a_members_ids_and_port_is_refused_until_it_is_added() {
    let [first, second] = pair([None, None], |_| {});
    let mode = std::os::unix::fs::MetadataExt::mode(&first.directory.path().join("secret").metadata().unwrap());
    assert_eq!(mode & 0o777, 0o600);
    let members = Members::clone(&first.transport.shared.members.load());
    let address = &members[&1].address;
    drop(first);
    // Node 1 has the lowest id, so the impostor would also create a secret if the other had none.
    let listener = wait_for("the port", || TcpListener::bind(address).ok());
    let mut impostor = start(listener, None, hello(1, address.clone()), &members);
    impostor.peers.follow(&members, None);
    for (caller, called) in [(&impostor, 2), (&second, 1)] {
        wait_for("the reason", || caller.peers.status()[0].trouble.clone().filter(|why| why.contains("secret")));
        let (_, outcome) = caller.operator().ask(&[called], None).remove(0);
        assert!(outcome.unwrap_err().to_string().contains("does not have the cluster's secret"));
    }
    assert!(impostor.transport.shared.secret.state() == secret::SecretState::Missing);

    assert_eq!(second.operator().newcomer(1, address), Ok(1));
    exchanges(&[impostor, second]);
}

#[test]
fn a_connection_from_before_the_agreement_is_closed() {
    let listeners = [(); 3].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let addresses = listeners.each_ref().map(|listener| listener.local_addr().unwrap().to_string());
    let member =
        |node: u64| (node, Member { votes: true, address: addresses[node as usize - 1].clone(), directory: node });
    let members = Members::from([1, 2].map(member));
    let [first, second, other] = listeners;
    let second = start(second, None, hello(2, addresses[1].clone()), &members);
    // No member connects to this process, so it is never offered the secret.
    let mut intruder = start(other, None, hello(3, addresses[2].clone()), &Members::new());
    intruder.peers.follow(&[member(2)].into(), None);
    wait_for("a connection", || intruder.peers.status()[0].is_connected.then_some(()));
    let _first = start(first, None, hello(1, addresses[0].clone()), &members);
    wait_for("the refusal", || second.transport.refusals().pop().filter(|why| why.contains("secret")));
    wait_for("the disconnection", || (!intruder.peers.status()[0].is_connected).then_some(()));
}

#[test]
fn a_full_inbox_drops_messages_and_counts_them() {
    let [first, second] = pair([None, None], |_| {});
    wait_for("a connection", || first.peers.status()[0].is_connected.then_some(()));
    let sent = 300;
    (0..sent).for_each(|_| first.peers.send(message(MessageType::MsgHeartbeat, vec![1])));
    wait_for("all messages", || {
        let lost = second.transport.inbox_full() + first.peers.status()[0].queue_full;
        (lost + second.inbox.len() as u64 == sent).then_some(())
    });
    assert_eq!(second.inbox.len(), 100);
}

#[test]
fn the_hosts_of_listed_and_reported_members_are_admitted() {
    let [_first, second] = pair([None, None], |_| {});
    // Only this node knows the member, which is never contacted because `Peers` does not follow it.
    let added = Member { votes: true, address: "192.0.2.4:7400".into(), directory: 4 };
    second.transport.shared.members.store(Arc::new([(4, added)].into()));
    let own = "[::ffff:192.0.2.1]:7400".to_owned();
    let listed = BTreeSet::from([own.clone(), second.transport.shared.hello.address.clone()]);
    let hosts = MemberHosts::new(own, move || listed.clone());
    let runtime = second.transport.runtime.as_ref().unwrap();
    for (host, is_admitted) in [("::1", true), ("192.0.2.1", true), ("192.0.2.4", true), ("192.0.2.9", false)] {
        assert_eq!(runtime.block_on(hosts.admits(host.parse().unwrap())), is_admitted, "{host}");
    }
}

/// Returns the `ring` crypto provider, which the engine also uses. Rustls deprecates it, but the alternative needs more
/// build tools and takes longer to build.
#[allow(deprecated)]
fn provider() -> Arc<CryptoProvider> {
    Arc::new(ring::default_provider())
}

struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn new() -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap())
    }

    /// Returns a TLS configuration for a loopback node that trusts this CA.
    fn tls(&self) -> PeerTls {
        let key = KeyPair::generate().unwrap();
        let signed = CertificateParams::new(vec!["127.0.0.1".into()]).unwrap().signed_by(&key, &self.0).unwrap();
        let chain: Vec<CertificateDer<'static>> = vec![signed.der().clone()];
        let key = || PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(self.0.der().clone()).unwrap();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots.clone()), provider()).build().unwrap();
        let server = ServerConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
        let client = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions().unwrap();
        PeerTls::new(
            server.with_client_cert_verifier(verifier).with_single_cert(chain.clone(), key()).unwrap(),
            client.with_root_certificates(roots).with_client_auth_cert(chain, key()).unwrap(),
        )
    }
}

#[test]
fn tls_accepts_only_trusted_certificates() {
    let (ours, others) = (TestCa::new(), TestCa::new());
    exchanges(&pair([Some(ours.tls()), Some(ours.tls())], |_| {}));
    for untrusted in [Some(others.tls()), None] {
        let [first, second] = pair([Some(ours.tls()), untrusted], |_| {});
        for node in [&first, &second] {
            wait_for("the reason", || node.peers.status()[0].trouble.clone());
        }
        first.peers.send(message(MessageType::MsgHeartbeat, vec![1]));
        assert!(!first.peers.status()[0].is_connected && second.inbox.is_empty());
        wait_for("a refusal", || first.transport.refusals().pop());
    }
}
