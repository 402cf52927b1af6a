//! Helpers shared by all outgoing calls to other nodes.

use std::sync::atomic::Ordering;
use std::time::Duration;

use fastrand::Rng;
use hyper_util::rt::TokioIo;
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use super::connection::{Connection, PeerTls, connect};
use super::hello::rejection_reason;
use super::wire::peer_client::PeerClient;
use super::wire::{Founding, Hello};
use super::{PROBE_INTERVAL, PROBE_TIMEOUT, TransportState, proof};

/// Backoff after the first failure. It doubles with each further failure.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// Maximum backoff, which bounds the delay before reconnecting to a restarted node.
const BACKOFF_MAX: Duration = Duration::from_secs(2);

/// The reason for a closed connection without TLS.
const CLOSED: &str = "the peer closed the connection. Without cluster.tls, it serves only the addresses in its \
                      cluster.nodes, and nodes that were added with `eventstream cluster add`";

/// Starts HTTP/2 on a connection, for one call. Connecting first keeps the channel from hiding the cause of a failure.
async fn channel(connection: Box<dyn Connection>, address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| format!("{address} is not a valid address"))?
        .http2_keep_alive_interval(PROBE_INTERVAL)
        .keep_alive_timeout(PROBE_TIMEOUT)
        .keep_alive_while_idle(true);
    let mut connection = Some(TokioIo::new(connection));
    let connector = tower::service_fn(move |_| {
        let connection = connection.take().ok_or("a connection cannot be reused for a second call");
        async move { connection }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| error.to_string())
}

/// Asks the node at `address` for its identity and its cluster. The error is a message for the operator.
pub async fn ask_founding(
    tls: Option<PeerTls>,
    own_address: String,
    address: String,
    ours: Founding,
) -> Result<Founding, String> {
    let has_tls = tls.is_some();
    let connection = connect(tls, &own_address, &address).await.map_err(|error| error.to_string())?;
    let called = PeerClient::new(channel(connection, &address).await?).found(ours).await;
    called.map(tonic::Response::into_inner).map_err(|status| explain(&status, has_tls))
}

/// Describes a call that has failed before its first response.
pub(super) fn explain(status: &Status, has_tls: bool) -> String {
    // A status that the peer has sent has no source. A refused host is disconnected without one.
    if has_tls || std::error::Error::source(status).is_none() {
        return status.message().to_owned();
    }
    CLOSED.to_owned()
}

impl TransportState {
    /// Opens a connection to `node` for one call. Also returns whether the peer has proved a certificate or the secret.
    pub(super) async fn open(&self, node: u64, address: &str) -> Result<(Channel, bool), String> {
        let connected = connect(self.tls.clone(), &self.hello.address, address).await;
        let mut connection = connected.map_err(|error| error.to_string())?;
        let is_proven =
            self.tls.is_some() || proof::call(&mut connection, &self.secret, node).await.map_err(|_| CLOSED)?;
        Ok((channel(connection, address).await?, is_proven))
    }

    /// Checks that a peer may act as `node`, as far as the secret decides that.
    pub(super) fn check_proof(&self, node: u64, is_proven: bool) -> Result<(), String> {
        if self.secret.admits(is_proven) {
            return Ok(());
        }
        Err(format!(
            "the process that acts as node {node} does not have the cluster's secret. If it is that node's engine, run \
             the same version there, and then `eventstream cluster add {node} HOST:PORT` on another node"
        ))
    }

    /// Checks that the responding node is the expected one and belongs to this cluster.
    pub fn check(&self, node: u64, theirs: &Hello, is_proven: bool) -> Result<(), String> {
        if let Some(rejection_reason) = rejection_reason(&self.hello, theirs, &self.members.load()) {
            return Err(rejection_reason);
        }
        if theirs.node != node {
            return Err(format!("the address belongs to node {}", theirs.node));
        }
        if theirs.layout.is_empty() && self.is_log_upgraded.load(Ordering::Relaxed) {
            return Err(format!("node {node} runs a release that cannot read this cluster's log: upgrade it"));
        }
        self.check_proof(node, is_proven)
    }
}

/// Returns the backoff after `failures` failures, with jitter of up to 50% so that nodes do not retry in lockstep.
pub fn pause(failures: u32, random: &mut Rng) -> Duration {
    let pause = BACKOFF_MIN.saturating_mul(1 << failures.min(10)).min(BACKOFF_MAX);
    pause / 2 + Duration::from_millis(random.u64(..=pause.as_millis() as u64 / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_is_capped_and_jittered() {
        let mut random = Rng::with_seed(1);
        for (failures, longest) in [(0, 50), (1, 100), (4, 800), (6, 2000), (u32::MAX, 2000)] {
            let pauses: Vec<_> = (0..100).map(|_| pause(failures, &mut random).as_millis()).collect();
            assert!(pauses.iter().all(|pause| (longest / 2..=longest).contains(pause)), "{failures}: {pauses:?}");
            assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        }
    }
}
