//! Event storage: the on-disk event log, and the dead letter queue on disk.
//!
//! ```text
//! disk                     the file system operations that storage needs
//! format                   on-disk layout of segments and records
//! topics                   topic filters, and the set of topics in a segment
//! log                      the event log of one stream: writing, reading, searching and recovery
//! streams                  maps topics to the streams of the event log
//! feed, log_writer         carry records from the workers to the log, and outcomes back
//! retainer                 retention for all streams, by size, age and free space
//! retention_file           the state of retention between runs
//! maintenance              compresses and scrubs closed segments in the background
//! letters, letter_agent    the on-disk dead letter queue, and operator commands
//! consumer_letters         dead-letters events that a consumer group failed to process
//! replay                   dead letter replay
//! spool                    carries unwritten records to the next run
//! directory, run_file      the data directory: its lock, and how the last run exited
//! state_file               the small files in which a run leaves state for the next one
//! restrict                 removes other users' access to an existing data directory's contents
//! runs, run_loader         which run wrote each event, for the keys that bridges use
//! inventory, losses        what the data directory should contain, and the losses that have been accepted
//! backup                   copies a data directory while an engine runs
//! ```
#![forbid(unsafe_code)]

pub mod backup;
mod consumer_letters;
pub mod directory;
pub mod disk;
mod disk_status;
mod error;
mod feed;
pub mod format;
pub mod inventory;
mod letter_agent;
pub mod letters;
pub mod log;
mod log_readers;
mod log_writer;
pub mod losses;
mod maintenance;
mod replay;
pub mod replicated;
mod restrict;
mod retainer;
mod retention_file;
mod run_file;
pub mod run_loader;
pub mod run_rollback;
pub mod runs;
mod spool;
pub mod state_file;
pub mod state_saver;
mod streams;
#[cfg(test)]
mod testing;
pub mod topics;
pub mod torn_writes;
pub mod version;

use eventstream_core::frame::Class;

pub use consumer_letters::{
    ConsumerLetter, ConsumerLetterReceiver, ConsumerLetters, Origin, Receipt, Returned, ReturnedLetter, Ticket,
    consumer_letters,
};
pub use error::StorageError;
pub use eventstream_disk::{checked_line, pinned};
pub use feed::{
    BATCHES, Batch, FeedProgress, LONG_LINGER_NS, LingerDeadline, LogConsumer, LogOutcome, LogProducer,
    OUTSTANDING_MAX, Settled, feed, feed_bytes,
};
pub use letter_agent::control::{HeldFor, LetterCommands, LetterControl, letter_control};
pub use letter_agent::{LetterAgent, LetterAgentSpec};
pub use log_readers::{Follower, LogReaders};
pub use log_writer::{LogWriter, LogWriterSpec};
pub use maintenance::{Maintenance, MaintenanceSpec, MaintenanceStatus};
pub use replay::{Queues, REPLAYED_MAX, ReplayOrder, ReplaySource, ReplayStatus, Replays};
/// Returns whether events of `class` are stored in the event log.
pub const fn is_logged(class: Class) -> bool {
    matches!(class, Class::Transactional | Class::Batch)
}

pub use disk_status::DiskTroubles;
pub use eventstream_protocol::DEFAULT_STREAM;
pub use log::Position;
pub use retainer::{RetentionUpdates, retain_offline};
pub use retention_file::last_limits;
pub use spool::{Spool, SpoolControl};
pub use streams::{StreamAnswers, Streams};
pub use topics::TopicFilter;
