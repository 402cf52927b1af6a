//! Opens the spools in which unfinished events and dead letters pass between runs, and connects them to their writers.

use std::fs::File;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{self, Receiver, Sender};

use eventstream_core::runtime::waker::Waker;
use eventstream_dispatch::UnhandledEvents;
use eventstream_handover::{Descriptors, Name, Role};
use eventstream_storage::directory::DataDirectory;
use eventstream_storage::{LetterAgent, LogWriter, Spool, SpoolControl, disk};

use super::LOG_TARGET;
use super::observe::Observers;
use crate::engine::{EngineError, Run};

const ROLES: [Role; 2] = [Role::EventSpool, Role::LetterSpool];

/// The control plane's end of the spools.
#[derive(Default)]
pub(crate) struct Spools {
    pub control: Arc<SpoolControl>,
    /// Number of inherited events that have no outcome yet.
    pub held: Arc<AtomicU64>,
    pub unhandled: Option<Arc<UnhandledEvents>>,
    files: Vec<Arc<File>>,
    writer: Option<(Sender<Sender<()>>, Waker)>,
}

impl Spools {
    pub fn has_inherited(&self) -> bool {
        self.held.load(Ordering::Relaxed) > 0 || self.unhandled.as_ref().is_some_and(|events| !events.is_empty())
    }

    /// Returns the number of spooled events that a stop could not save.
    pub fn unsaved_count(&self) -> u64 {
        if self.control.is_stopping() { self.control.lost_count() } else { 0 }
    }

    /// Registers the files for the next run.
    pub fn register(&self, descriptors: &Descriptors) {
        ROLES.into_iter().zip(&self.files).for_each(|(role, file)| descriptors.add(Name::only(role), file.as_fd()));
        self.unhandled.iter().for_each(|events| descriptors.add(Name::only(Role::Unhandled), events.file().as_fd()));
    }

    /// Returns a channel that disconnects once the log writer has had a response from its disk.
    pub fn probe_disk(&self) -> Receiver<()> {
        let (probe, response) = mpsc::channel();
        if let Some((probes, waker)) = &self.writer
            && probes.send(probe).is_ok()
        {
            waker.wake();
        }
        response
    }
}

/// Opens the spools of the events and of the dead letters. Fails instead of discarding inherited records.
pub(super) fn open(
    run: &Run,
    directory: Option<&DataDirectory>,
    spools: &mut Spools,
) -> Result<Option<[Spool; 2]>, EngineError> {
    let failed = |error| EngineError(format!("cannot store the events that the previous run handed over: {error}"));
    let unhandled = run.descriptors.take(Role::Unhandled).map(File::from).or_else(create_file);
    spools.unhandled = unhandled.map(UnhandledEvents::open).transpose().map_err(failed)?.map(Arc::new);
    let has_directory = directory.is_some();
    let mut opened = Vec::new();
    for role in ROLES {
        let inherited = run.descriptors.take(role).map(File::from);
        let Some(file) = inherited.or_else(|| has_directory.then(create_file)?).map(Arc::new) else { break };
        let spool = Spool::open(file.clone(), spools.control.clone()).map_err(failed)?;
        if has_directory {
            spools.files.push(file);
            opened.push(spool);
        } else if spool.inherited_count() > 0 {
            return Err(failed(io::Error::other("set storage.directory, or stop the engine to discard them")));
        }
    }
    if let Some((events, directory)) = opened.first_mut().zip(directory) {
        events.load_saved(disk::for_process().map_err(EngineError)?, directory).map_err(failed)?;
    }
    Ok(opened.try_into().ok())
}

fn create_file() -> Option<File> {
    let warn = |error: &io::Error| {
        tracing::warn!(
            target: LOG_TARGET, %error,
            "cannot create a memory file; a shutdown on a failing disk will lose events"
        );
    };
    Spool::create_file().inspect_err(warn).ok()
}

pub(super) fn connect(
    [event_spool, letter_spool]: [Spool; 2],
    observers: &mut Observers,
    log: &mut LogWriter,
    letters: &mut LetterAgent,
    waker: &Waker,
) {
    let (events, dead_letter_records) = (event_spool.inherited_count(), letter_spool.inherited_count());
    if events + dead_letter_records > 0 {
        tracing::warn!(
            target: LOG_TARGET, events, dead_letter_records,
            "the previous run could not write to its disk; storing its records as soon as possible"
        );
    }
    let (probes, receiver) = mpsc::channel();
    observers.spools.writer = Some((probes, waker.clone()));
    observers.held.push(observers.spools.held.clone());
    log.set_spool(event_spool, observers.spools.held.clone(), receiver);
    letters.set_spool(letter_spool);
}
