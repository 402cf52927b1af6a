//! The secret by which the members of a cluster without TLS recognize each other, and its files.
//!
//! An address does not identify a node, because every account on its host can use it. [`sharing`](super::sharing) gives
//! each member the secret, and [`proof`](super::proof) shows that both ends of a connection have it. Nodes with
//! TLS agree on it too, so that they have it if they ever stop using TLS.
//!
//! - **Thread**: the transport thread. Files are written on a blocking thread.
//! - **Invariant**: an agreed secret never changes, and only the engine's user can read it.

use std::path::{Path, PathBuf};
use std::{fs, io};

use bytes::Bytes;
use eventstream_disk::pinned::shown;
use eventstream_text::replace::{Access, replace};
use ring::digest::{SHA256, digest};
use ring::rand::{SystemRandom, generate};
use tokio::sync::{Mutex, watch};

use super::wire::Founding;
use crate::format::{seal, unseal};

const AGREED_FILE: &str = "secret";
const OFFERED_FILE: &str = "secret.offered";

/// A secret, or a nonce.
pub(super) type RandomBytes = [u8; 32];

pub(super) fn random_bytes() -> io::Result<RandomBytes> {
    generate(&SystemRandom::new()).map(|random| random.expose()).map_err(|_| io::Error::other("no random numbers"))
}

pub(super) fn digest_of(secret: &RandomBytes) -> Bytes {
    Bytes::copy_from_slice(digest(&SHA256, secret).as_ref())
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum SecretState {
    Missing,
    /// Some caller has offered this secret, but no member has confirmed it yet.
    Offered(RandomBytes),
    Agreed(RandomBytes),
}

/// A node's copy of the secret.
pub struct Secret {
    directory: PathBuf,
    has_tls: bool,
    state: watch::Sender<SecretState>,
    /// Held from the decision to change the state until it has changed.
    changing: Mutex<()>,
}

impl Secret {
    /// Reads the secret from a node's directory.
    pub fn open(directory: &Path, has_tls: bool) -> io::Result<Self> {
        let [agreed, offered] = [AGREED_FILE, OFFERED_FILE].map(|name| directory.join(name));
        let offered = read(&offered).ok().flatten().map_or(SecretState::Missing, SecretState::Offered);
        let state = watch::Sender::new(read(&agreed)?.map_or(offered, SecretState::Agreed));
        Ok(Self { directory: directory.to_owned(), has_tls, state, changing: Mutex::default() })
    }

    pub(super) fn state(&self) -> SecretState {
        *self.state.borrow()
    }

    /// Returns the secret that every member must prove, once there is one.
    pub(super) fn agreed(&self) -> Option<RandomBytes> {
        if let SecretState::Agreed(secret) = self.state() { Some(secret) } else { None }
    }

    /// Returns whether a connection may carry a member's calls.
    pub(super) fn admits(&self, is_proven: bool) -> bool {
        is_proven || self.has_tls || self.agreed().is_none()
    }

    /// Completes once [`admits`](Self::admits) no longer holds for a connection.
    pub(super) async fn wait_for_revocation(&self, is_proven: bool) {
        let is_revoked = |state: &SecretState| !is_proven && !self.has_tls && matches!(state, SecretState::Agreed(_));
        // The sender outlives this call.
        let _ = self.state.subscribe().wait_for(is_revoked).await;
    }

    /// Completes once an offer awaits its confirmation.
    pub(super) async fn wait_for_offer(&self) {
        let _ = self.state.subscribe().wait_for(|state| matches!(state, SecretState::Offered(_))).await;
    }

    /// Stores the offer in `request`, if it has one, and adds the state of the secret to `response`.
    pub(crate) async fn respond(&self, request: &Founding, response: Founding) -> Result<Founding, tonic::Status> {
        if let Ok(offered) = request.offered_secret[..].try_into() {
            let stored = self.store(SecretState::Offered(offered)).await;
            stored.map_err(|error| {
                tonic::Status::unavailable(format!("it cannot store the cluster's secret: {error}"))
            })?;
        }
        let secret_digest = self.agreed().as_ref().map(digest_of).unwrap_or_default();
        Ok(Founding { accepts_secret: true, secret_digest, ..response })
    }

    /// Makes `new` durable and then current, unless the state is final.
    pub(super) async fn store(&self, new: SecretState) -> io::Result<()> {
        let _changing = self.changing.lock().await;
        let (name, secret) = match (self.state(), new) {
            (SecretState::Agreed(_), _) | (_, SecretState::Missing) => return Ok(()),
            (_, SecretState::Offered(secret)) => (OFFERED_FILE, secret),
            (_, SecretState::Agreed(secret)) => (AGREED_FILE, secret),
        };
        let path = self.directory.join(name);
        tokio::task::spawn_blocking(move || {
            replace(&Access::Private, &path, &seal(secret.into()))?;
            if name == AGREED_FILE {
                let _ = fs::remove_file(path.with_file_name(OFFERED_FILE));
            }
            io::Result::Ok(())
        })
        .await??;
        self.state.send_replace(new);
        Ok(())
    }
}

fn read(path: &Path) -> io::Result<Option<RandomBytes>> {
    let failed = |why: &dyn std::fmt::Display| {
        io::Error::other(format!(
            "cannot read the cluster's secret in {}: {why}. Copy that file from another node, and restart this one",
            shown(path).display()
        ))
    };
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.map_err(|error| failed(&error))?,
    };
    unseal(&bytes).and_then(|fields| fields.0.try_into().ok()).map(Some).ok_or_else(|| failed(&"it is corrupt"))
}
