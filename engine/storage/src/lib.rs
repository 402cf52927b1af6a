//! Events that outlive their frames: the event log and dead letters on disk, and dead letters in bounded memory.
//!
//! ```text
//! byte_ring, dead_letter   the dead letter queue in memory, for an engine without data directory
//! disk                     the operations that storage needs of a file system
//! format                   segments and records, byte by byte
//! topics                   filters, and what topics a segment has
//! log                      the event log of one stream: writing, reading, recovery
//! streams                  the streams of the event log, by topic
//! feed, log_writer         records from the workers to the log, and reports back
//! retainer                 retention of all streams, by size, age and free space
//! letters, letter_agent    dead letters on disk
//! consumer_letters         events that no member of a group has processed, on their way to the dead letters
//! replay, letter_control   replays of dead letters, and operators' commands
//! directory                the data directory: its lock, and how the last run ended
//! ```
//!
//! The crate is internal: use it through `eventstream::storage`.
#![forbid(unsafe_code)]

mod byte_ring;
mod consumer_letters;
mod dead_letter;
pub mod directory;
pub mod disk;
mod error;
mod feed;
pub mod format;
mod letter_agent;
mod letter_control;
pub mod letters;
pub mod log;
mod log_readers;
mod log_writer;
mod replay;
mod retainer;
mod streams;
#[cfg(test)]
mod testing;
pub mod topics;
mod troubles;

use eventstream_core::frame::Class;

pub use byte_ring::ByteRing;
pub use consumer_letters::{
    ConsumerLetter, ConsumerLetterReceiver, ConsumerLetters, Returned, ReturnedLetter, Ticket, consumer_letters,
};
pub use dead_letter::{DeadLetter, DeadLetterAgent, DeadLetterGauges, DeadLetterSender, Refusing, Sent, ShedBudget};
pub use error::StorageError;
pub use feed::{BATCHES, LogConsumer, LogOutcome, LogProducer, OUTSTANDING_MAX, Settled, feed, feed_bytes};
pub use letter_agent::{LetterAgent, LetterAgentSpec, letter_buffer_bytes, letter_bytes};
pub use letter_control::{HeldFor, LetterCommands, LetterControl, letter_control};
pub use log_readers::LogReaders;
pub use log_writer::{LogWriter, LogWriterSpec};
pub use replay::{Queues, REPLAYED_MAX, ReplayOrder, ReplaySource, ReplayStatus, Replays, of_other_queue};
/// Whether events of the class are kept in the event log.
pub const fn is_logged(class: Class) -> bool {
    matches!(class, Class::Transactional | Class::Batch)
}

pub use eventstream_protocol::DEFAULT_STREAM;
pub use log::Position;
pub use log::{EventRecords, ReplicatedView, entries_of};
pub use retainer::{RetentionLimits, RetentionUpdates, StreamRetention, retain_offline};
pub use streams::{StreamAnswers, StreamSpec, StreamSpecs, Streams};
pub use topics::TopicFilter;
pub use troubles::{DiskTrouble, DiskTroubles};

#[deprecated(note = "use `LogProducer`")]
pub type LogSender = LogProducer;
#[deprecated(note = "use `LogConsumer`")]
pub type LogInlet = LogConsumer;
#[deprecated(note = "use `LogOutcome`")]
pub type Kept = LogOutcome;
#[deprecated(note = "use `LogWriter`")]
pub type LogAgent = LogWriter;
#[deprecated(note = "use `LogWriterSpec`")]
pub type LogAgentSpec = LogWriterSpec;
#[deprecated(note = "use `ConsumerLetterReceiver`")]
pub type ConsumerLetterInlet = ConsumerLetterReceiver;
