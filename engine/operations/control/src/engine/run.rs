//! The identity and the fixed resources of one run, which the build and the control plane share.

use std::hash::{BuildHasher as _, RandomState};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Instant;

use eventstream_config::Config;
use eventstream_core::runtime::clock::Clock;
use eventstream_core::runtime::{State, StateCell};
use eventstream_handover::Descriptors;
use eventstream_storage::pinned::PinnedDirectory;

use crate::topology::Plan;

pub(crate) struct Run {
    pub id: String,
    pub plan: Plan,
    pub clock: Clock,
    /// The state that an operator, a threshold or a shutdown has set. The data path obeys it.
    pub state: StateCell,
    /// The state that describes what the data path is shedding by itself.
    pub shedding: StateCell,
    /// The table through which sockets are opened.
    pub descriptors: Descriptors,
    /// The configured path. Use [`Run::directory_in_use`] to reach the files.
    pub data_directory: Option<PathBuf>,
    pub pinned_directory: OnceLock<Arc<PinnedDirectory>>,
    /// Whether this run inherited descriptors.
    pub is_restart: bool,
    pub hash_seed: u64,
    pub has_custom_handlers: bool,
    /// Whether a stop has begun. The data path continues until the TCP senders have been read.
    is_stopping: AtomicBool,
}

impl Run {
    pub fn new(
        config: &Config,
        plan: Plan,
        clock: Clock,
        descriptors: Descriptors,
        is_restart: bool,
        hash_seed: u64,
    ) -> Self {
        if config.places.is_unattended {
            descriptors.accept_absent_addresses();
        }
        Self {
            id: format!("{:016x}", RandomState::new().hash_one(Instant::now())),
            plan,
            clock,
            state: StateCell::new(State::Running),
            shedding: StateCell::new(State::Running),
            descriptors,
            data_directory: config.storage.directory.clone(),
            pinned_directory: OnceLock::new(),
            is_restart,
            hash_seed,
            has_custom_handlers: config.places.has_custom_handlers,
            is_stopping: AtomicBool::new(false),
        }
    }

    /// Returns a path to the data directory that this run has locked.
    pub fn directory_in_use(&self) -> Option<&Path> {
        self.pinned_directory.get().map(|pinned| pinned.path()).or(self.data_directory.as_deref())
    }

    pub fn set_stopping(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
    }

    /// Returns the more severe of the state that was set and the one that describes the shedding.
    pub fn reported_state(&self) -> State {
        match (self.state.get(), self.shedding.get()) {
            _ if self.is_stopping.load(Ordering::Relaxed) => State::Draining,
            (State::Running, shedding) | (State::Dropping, shedding @ State::Emergency) => shedding,
            (set, _) => set,
        }
    }
}
