//! Calls to other nodes, whatever they are for.

use std::time::Duration;

use fastrand::Rng;
use hyper_util::rt::TokioIo;
use tonic::transport::{Channel, Endpoint};

use super::connection::{PeerTls, connect};
use super::hello::objection;
use super::wire::Hello;
use super::{PROBE_INTERVAL, PROBE_TIME, Shared};

/// The first pause after a failure, which doubles with each further one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// A node that comes back waits for this at most.
const PAUSE_MAX: Duration = Duration::from_secs(2);

/// Makes a connection for one call. On failure it says why, for an operator.
pub async fn open(tls: Option<PeerTls>, address: &str) -> Result<Channel, String> {
    let endpoint = Endpoint::from_shared(format!("http://{address}"))
        .map_err(|_| format!("{address} is not an address"))?
        .http2_keep_alive_interval(PROBE_INTERVAL)
        .keep_alive_timeout(PROBE_TIME)
        .keep_alive_while_idle(true);
    // The channel would hide the reason.
    let connection = connect(address.to_owned(), tls).await.map_err(|error| error.to_string())?;
    let mut connection = Some(TokioIo::new(connection));
    let connector = tower::service_fn(move |_| {
        let connection = connection.take().ok_or("each call has a connection of its own");
        async move { connection }
    });
    endpoint.connect_with_connector(connector).await.map_err(|error| error.to_string())
}

impl Shared {
    /// Whether the node that has answered is the one that was called, and belongs to this cluster.
    pub fn check(&self, node: u64, theirs: &Hello) -> Result<(), String> {
        if let Some(objection) = objection(&self.hello, theirs, &self.members.load()) {
            return Err(objection);
        }
        if theirs.node != node {
            return Err(format!("the address leads to node {}", theirs.node));
        }
        Ok(())
    }
}

/// Between half of the pause and all of it, so that nodes do not try in step.
pub fn pause(failures: u32, random: &mut Rng) -> Duration {
    let pause = PAUSE_MIN.saturating_mul(1 << failures.min(10)).min(PAUSE_MAX);
    pause / 2 + Duration::from_millis(random.u64(..=pause.as_millis() as u64 / 2))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_to_a_limit_and_differ() {
        let mut random = Rng::with_seed(1);
        for (failures, longest) in [(0, 50), (1, 100), (4, 800), (6, 2000), (u32::MAX, 2000)] {
            let pauses: Vec<_> = (0..100).map(|_| pause(failures, &mut random).as_millis()).collect();
            assert!(pauses.iter().all(|pause| (longest / 2..=longest).contains(pause)), "{failures}: {pauses:?}");
            assert!(pauses.iter().any(|pause| *pause != pauses[0]));
        }
    }
}
