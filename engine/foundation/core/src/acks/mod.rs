//! Acknowledgements, which report an event's outcome to the TCP client that requested it.
//!
//! - **Threads**: each agent that completes events (dispatcher, workers, log writer) owns an [`AckSender`]. The TCP
//!   agent that owns the connection consumes the acks.
//! - **Input**: completed events whose frames requested an ack.
//! - **Output**: one [`Ack`] per event, in completion order.
//! - **Overload**: the TCP agent stops reading frames that request acks before a ring can overflow, so senders never
//!   block.
//! - **Invariant**: every request gets exactly one ack. A duplicate is acknowledged after the original event has
//!   completed.
//!
//! When no client requests acks, the only cost is one load of a cached word per burst.

mod sender;

pub use sender::{AckLink, AckSender, AcksWanted};

use eventstream_protocol::{STATUS_DUPLICATE, Status};

use crate::counters::{DeadLetterReason, LostReason};

/// The outcome of an event, as protocol status and reason codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckStatus {
    pub status: u8,
    /// The reason code, or 0 if there is no reason or it is unknown.
    pub reason: u8,
}

impl AckStatus {
    /// The event has been synced to disk.
    pub const DURABLE: Self = Self { status: Status::Durable as u8, reason: 0 };
    /// The event has been written to the log, but the sync policy leaves flushing to the kernel.
    pub const WRITTEN: Self = Self { status: Status::Written as u8, reason: 0 };
    /// The handler has processed the event.
    pub const PROCESSED: Self = Self { status: Status::Processed as u8, reason: 0 };
    const DEAD_LETTERED: u8 = Status::DeadLettered as u8;
    const LOST: u8 = Status::Lost as u8;
    /// Reason code for [`LOST`](Self::LOST). The event is a duplicate, but the original's outcome has been evicted from
    /// the deduplication table.
    const FORGOTTEN: u8 = 3;
    /// The event was rejected because the client is not allowed to publish it. This is sent as [`LOST`](Self::LOST)
    /// with a reason code, because older clients would disconnect on an unknown status.
    pub const NOT_ALLOWED: Self = Self { status: Self::LOST, reason: 7 };

    /// A majority of the cluster has synced the event to disk.
    pub const REPLICATED: Self = Self { status: Status::Durable as u8, reason: 1 };
    /// The event is in the dead letter queue because it was not confirmed by a quorum. A leader that had already
    /// received the event may still commit it.
    pub const NO_QUORUM: Self = Self { status: Self::DEAD_LETTERED, reason: 9 };
    /// The event was not logged because this node lost leadership, or its disk failed during a restart. Used only
    /// between agents: a client gets no ack, and sends the event again when it reconnects.
    pub const RETURNED: Self = Self { status: 0, reason: 0 };
    /// A replayed event has failed again, and the cluster's leader has stored its new dead letter. Used only between
    /// agents.
    pub const DEAD_LETTERED_BY_LEADER: Self = Self { status: Self::DEAD_LETTERED, reason: 0 };

    pub const fn dead_lettered(reason: DeadLetterReason) -> Self {
        Self { status: Self::DEAD_LETTERED, reason: reason.code() }
    }

    pub const fn lost(reason: LostReason) -> Self {
        let reason = match reason {
            LostReason::ShedOverBudget => 1,
            LostReason::DeadLetterLinkFull => 2,
            LostReason::LogRefused => 4,
            LostReason::DeadLetterDisk => 5,
            LostReason::LogDisk => 6,
        };
        Self { status: Self::LOST, reason }
    }

    /// Returns the status for a duplicate of an event that completed with this status.
    pub const fn of_duplicate(self) -> Self {
        Self { status: STATUS_DUPLICATE | self.status, ..self }
    }

    /// The event is a duplicate, and the original is in the dead letter queue.
    pub const FIRST_DEAD_LETTERED: Self = Self { status: STATUS_DUPLICATE | Self::DEAD_LETTERED, reason: 0 };
    /// The event is a duplicate, and the original was lost.
    pub const FIRST_LOST: Self = Self { status: STATUS_DUPLICATE | Self::LOST, reason: 0 };
    /// The event is a duplicate, but the original's outcome has been evicted from the deduplication table. If the
    /// client resends the event, the engine treats it as new, just like a lost event.
    pub const FIRST_FORGOTTEN: Self = Self { status: STATUS_DUPLICATE | Self::LOST, reason: Self::FORGOTTEN };
}

/// The connection number reserved for events replayed from the dead letter queue. Each replayed event requests an ack.
pub const REPLAY: u32 = u32::MAX;
/// The connection number reserved for replayed dead letters that were originally shed. A shed event never claimed its
/// id in the deduplication table. If the table lists that id as dead-lettered, the entry therefore belongs to another
/// event.
pub const REPLAY_UNCLAIMED: u32 = u32::MAX - 1;

/// The connection number reserved for events forwarded by cluster nodes. These events are not replays.
pub const FORWARDED: u32 = u32::MAX - 2;

/// The ordinal reserved for an event that a handler emitted for the next input in the replicated log.
pub const FROM_INPUT: u32 = u32::MAX;
/// The ordinal reserved for an event that a handler emitted in a tick.
pub const FROM_TICK: u32 = u32::MAX - 1;
/// Added to the ordinal of a discarded input, of which the replicated log keeps only the id.
pub const DISCARDED: u32 = 1 << 30;

/// Whether the event was replayed from the dead letter queue.
#[inline]
pub const fn is_replay(connection: u32) -> bool {
    connection >= REPLAY_UNCLAIMED
}

/// The outcome of an event, without the distinction between an original and a duplicate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Well,
    DeadLettered,
    Lost,
}

impl AckStatus {
    pub const fn ended(self) -> Ended {
        match self.status & !STATUS_DUPLICATE {
            Self::DEAD_LETTERED => Ended::DeadLettered,
            Self::LOST => Ended::Lost,
            _ => Ended::Well,
        }
    }

    pub const fn is_duplicate(self) -> bool {
        self.status & STATUS_DUPLICATE != 0
    }
}

/// Identifies a frame that requests an acknowledgement, by connection, ordinal and event id. The request remains valid
/// after the event is released.
#[must_use = "every request must be acknowledged exactly once"]
#[derive(Debug, PartialEq, Eq)]
pub struct AckRequest {
    connection: u32,
    ordinal: u32,
    id: [u8; 16],
}

impl AckRequest {
    pub const fn connection(&self) -> u32 {
        self.connection
    }

    pub const fn ordinal(&self) -> u32 {
        self.ordinal
    }

    /// Returns the ordinal of a replayed event, or `None` if the event is not a replay.
    pub fn replayed(&self) -> Option<u32> {
        is_replay(self.connection).then_some(self.ordinal)
    }
}

/// An acknowledgement queued for delivery to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub connection: u32,
    /// The low 32 bits of the frame's ordinal, which is its index among the connection's frames that request an ack.
    pub ordinal: u32,
    /// The event id, or all zeros if the event has no id.
    pub id: [u8; 16],
    pub told: AckStatus,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Reason codes are part of the protocol, so they must not depend on the order of the enum variants.
    #[test]
    fn reason_codes_are_stable() {
        let dead = |reason: &DeadLetterReason| (AckStatus::dead_lettered(*reason).reason, reason.name());
        let dead: Vec<_> = DeadLetterReason::ALL.iter().map(dead).collect();
        let names = [
            (1, "rejected"),
            (2, "retries_exhausted"),
            (3, "retry_overflow"),
            (4, "handler_panic"),
            (5, "link_full"),
            (6, "shed_dropping"),
            (7, "shed_emergency"),
            (8, "consumer"),
        ];
        assert_eq!(dead, names);
        for (code, name) in dead.into_iter().chain([(AckStatus::NO_QUORUM.reason, crate::counters::NO_QUORUM)]) {
            assert_eq!(Status::DeadLettered.reason(code).as_deref(), Some(name));
        }
        let lost: Vec<_> =
            LostReason::ALL.iter().map(|reason| (AckStatus::lost(*reason).reason, reason.name())).collect();
        assert_eq!(
            lost,
            [
                (1, "shed_over_budget"),
                (2, "dead_letter_link_full"),
                (5, "dead_letter_disk"),
                (4, "log_refused"),
                (6, "log_disk")
            ]
        );
        for other in [AckStatus::FIRST_FORGOTTEN, AckStatus::NOT_ALLOWED] {
            assert!(lost.iter().all(|(code, _)| *code != other.reason));
        }
    }
}
