//! Gives each member of a cluster the [`Secret`].
//!
//! The node with the lowest id creates it once all members can store it: at bootstrap, or after the last one has been
//! upgraded. It offers it to each of them, and then treats it as agreed. The others do so when they see its digest at a
//! member. `cluster add` offers it to one more node.
//!
//! - **Thread**: the transport thread.
//! - **Invariant**: no caller is ever given the secret, or believed about its digest. Both travel only on connections
//!   that a node opens to a member's address, at a time when that address is trusted anyway. A round that fails discards
//!   its secret, so a process that holds the port of a stopped member learns nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use super::call::ask_founding;
use super::connection::{HANDSHAKE_TIMEOUT, PeerTls};
use super::secret::{RandomBytes, Secret, SecretState, digest_of, random_bytes};
use super::wire::Founding;
use super::{PROTOCOL, TransportState};

/// Time between two polls while some member cannot store a secret.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The same after an offer. Its sender may already refuse this node, which must catch up well before an election.
const CONFIRM_INTERVAL: Duration = Duration::from_millis(50);

/// Each node's response, or a message for the operator.
pub(crate) type Responses = BTreeMap<u64, Result<Founding, String>>;

/// Asks the other nodes in `ours` for their state, and advances the agreement on the secret.
pub(crate) async fn poll(tls: Option<PeerTls>, secret: Arc<Secret>, ours: Founding) -> Responses {
    let mut responses = ask_all(&tls, &ours).await;
    let digests = Vec::from_iter(responses.values().flatten().map(|it| &it.secret_digest).filter(|it| !it.is_empty()));
    let is_ready = |(node, theirs): (&u64, &Result<Founding, String>)| {
        theirs.as_ref().is_ok_and(|it| it.accepts_secret && it.node == *node && it.nodes.keys().eq(ours.nodes.keys()))
    };
    let agreed = match secret.state() {
        SecretState::Agreed(_) => None,
        SecretState::Offered(offered) if !digests.is_empty() => {
            digests.iter().all(|digest| **digest == digest_of(&offered)).then_some(offered)
        }
        _ if digests.is_empty()
            && ours.nodes.keys().next() == Some(&ours.node)
            && responses.iter().all(is_ready)
            && let Ok(new) = random_bytes() =>
        {
            let stored = ask_all(&tls, &with_offer(&ours, &new)).await;
            responses = stored.into_iter().map(|(node, it)| (node, it.and_then(|it| accepted(it, &new)))).collect();
            responses.values().all(Result::is_ok).then_some(new)
        }
        _ => None,
    };
    match agreed {
        Some(agreed) if let Err(error) = secret.store(SecretState::Agreed(agreed)).await => {
            tracing::warn!(%error, "cannot store the cluster's secret; retrying");
            sleep(HANDSHAKE_TIMEOUT).await;
        }
        Some(_) if tls.is_none() => {
            tracing::info!("the cluster port now serves only nodes that have the cluster's secret")
        }
        _ => {}
    }
    responses
}

async fn ask_all(tls: &Option<PeerTls>, ours: &Founding) -> Responses {
    let own_address = ours.nodes.get(&ours.node).cloned().unwrap_or_default();
    let ask = |(&node, address): (&u64, &String)| {
        let asking = ask_founding(tls.clone(), own_address.clone(), address.clone(), ours.clone());
        async move {
            (node, timeout(HANDSHAKE_TIMEOUT, asking).await.unwrap_or_else(|_| Err("it is not responding".into())))
        }
    };
    let others = ours.nodes.iter().filter(|(node, _)| **node != ours.node);
    JoinSet::from_iter(others.map(ask)).join_all().await.into_iter().collect()
}

fn with_offer(ours: &Founding, secret: &RandomBytes) -> Founding {
    Founding { offered_secret: Bytes::copy_from_slice(secret), ..ours.clone() }
}

/// Checks the response to an offer of `secret`.
fn accepted(theirs: Founding, secret: &RandomBytes) -> Result<Founding, String> {
    if !theirs.accepts_secret {
        return Err("it cannot store the cluster's secret: run the same version on all nodes".into());
    }
    if !theirs.secret_digest.is_empty() && theirs.secret_digest != digest_of(secret) {
        return Err("it has another secret: stop it, and delete cluster/secret in its data directory".into());
    }
    Ok(theirs)
}

impl TransportState {
    /// Polls the members until this node has an agreed secret.
    pub(super) async fn agree_on_secret(self: Arc<Self>) {
        while let SecretState::Missing | SecretState::Offered(_) = self.secret.state() {
            let members = self.members.load_full();
            // A new node learns the members only from the leader.
            let nodes = match members.contains_key(&self.hello.node) {
                true => members.iter().map(|(node, member)| (*node, member.address.clone())).collect(),
                false => BTreeMap::clone(&self.addresses.load()),
            };
            let ours = Founding { protocol: PROTOCOL, node: self.hello.node, nodes, ..Founding::default() };
            poll(self.tls.clone(), self.secret.clone(), ours).await;
            tokio::select! {
                () = sleep(POLL_INTERVAL) => {}
                () = self.secret.wait_for_offer() => sleep(CONFIRM_INTERVAL).await,
            }
        }
    }

    /// Offers the agreed secret, if there is one, to the node that has just responded at `address` with `directory`.
    pub(super) async fn give_secret(&self, address: &str, ours: &Founding, directory: u64) -> Result<(), String> {
        let Some(secret) = self.secret.agreed() else { return Ok(()) };
        let asked =
            ask_founding(self.tls.clone(), self.hello.address.clone(), address.to_owned(), with_offer(ours, &secret));
        let theirs = accepted(asked.await?, &secret)?;
        if theirs.directory == directory { Ok(()) } else { Err("another node has responded; try again".into()) }
    }
}
