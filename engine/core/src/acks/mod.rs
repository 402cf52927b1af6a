//! Acknowledgements: the outcome of each event whose TCP client asked for one.
//!
//! - **Threads**: each agent that ends events (dispatcher, workers, log writer) owns an [`AckSender`]; the TCP agent that has the
//!   connection reads the other ends.
//! - **In**: ended events whose frames asked for an acknowledgement. **Out**: one [`Ack`] for each, in the order in which they ended.
//! - **Overload**: the TCP agent stops reading such frames before a ring could overflow, so an agent that ends an event never
//!   waits.
//! - **Invariant**: each frame that asks gets exactly one acknowledgement. A duplicate gets it once its first copy has ended.
//!
//! While no client asks, the cost is one load a burst of a word that stays in the cache.

mod sender;

pub use sender::{AckLink, AckSender, AcksWanted};

use eventstream_protocol::{STATUS_DUPLICATE, Status};

use crate::counters::{DeadLetterReason, LostReason};

/// How an event ended, in the protocol's codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AckStatus {
    pub status: u8,
    /// Zero: there is none, or it is not known here.
    pub reason: u8,
}

impl AckStatus {
    /// It is on disk, synced.
    pub const DURABLE: Self = Self { status: Status::Durable as u8, reason: 0 };
    /// It is written, by a policy that leaves the rest to the kernel.
    pub const WRITTEN: Self = Self { status: Status::Written as u8, reason: 0 };
    /// Its handler has returned.
    pub const PROCESSED: Self = Self { status: Status::Processed as u8, reason: 0 };
    const DEAD_LETTERED: u8 = Status::DeadLettered as u8;
    const LOST: u8 = Status::Lost as u8;
    /// With [`LOST`](Self::LOST): a duplicate whose first copy's outcome the table of ids has forgotten.
    const FORGOTTEN: u8 = 3;
    /// With [`LOST`](Self::LOST): the client may not publish the event, which was never taken in. A status of its own would end the
    /// connections of clients that do not know it.
    pub const NOT_ALLOWED: Self = Self { status: Self::LOST, reason: 7 };

    /// A majority of the cluster has it on disk.
    pub const REPLICATED: Self = Self { status: Status::Durable as u8, reason: 1 };
    /// From an agent of this engine to another, never to a client: the event was not logged, because this node stopped leading.
    pub const RETURNED: Self = Self { status: 0, reason: 0 };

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

    /// The status of a duplicate whose first copy ended with this status.
    pub const fn of_duplicate(self) -> Self {
        Self { status: STATUS_DUPLICATE | self.status, ..self }
    }

    /// A duplicate whose first copy is in the dead letter queue.
    pub const FIRST_DEAD_LETTERED: Self = Self { status: STATUS_DUPLICATE | Self::DEAD_LETTERED, reason: 0 };
    /// A duplicate whose first copy was lost.
    pub const FIRST_LOST: Self = Self { status: STATUS_DUPLICATE | Self::LOST, reason: 0 };
    /// A duplicate whose first copy ended with an outcome that the table of ids has forgotten. As after a loss, a resend is taken as new.
    pub const FIRST_FORGOTTEN: Self = Self { status: STATUS_DUPLICATE | Self::LOST, reason: Self::FORGOTTEN };
}

/// The connection number of events replayed from the dead letter queue. The replay requests an acknowledgement for each.
pub const REPLAY: u32 = u32::MAX;
/// The same for letters that were shed. Those hold no claim on their id: a dead-lettered claim belongs to another letter.
pub const REPLAY_UNCLAIMED: u32 = u32::MAX - 1;

/// The same for events that nodes of the cluster have brought. They come from no dead letter queue.
pub const FORWARDED: u32 = u32::MAX - 2;

/// Whether the event was replayed from the dead letter queue.
#[inline]
pub const fn is_replay(connection: u32) -> bool {
    connection >= REPLAY_UNCLAIMED
}

/// How an event ended, whether the acknowledged copy was the first or a duplicate.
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

/// Identifies a frame that requests an acknowledgement, by connection, ordinal and event id. It outlives the event.
#[must_use = "each request gets one acknowledgement"]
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

    /// The number of a replayed event among the replayed ones; `None` for others.
    pub fn replayed(&self) -> Option<u32> {
        is_replay(self.connection).then_some(self.ordinal)
    }
}

/// An acknowledgement on its way to the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Ack {
    pub connection: u32,
    /// The low half of the frame's ordinal among the frames of its connection that request an acknowledgement.
    pub ordinal: u32,
    /// Zeros if the event has none.
    pub id: [u8; 16],
    pub told: AckStatus,
}

#[deprecated(note = "use `AckStatus`")]
pub type Told = AckStatus;
#[deprecated(note = "use `AckRequest`")]
pub type Asked = AckRequest;

#[cfg(test)]
mod tests {
    use super::*;

    /// They are part of the protocol, whatever the order of the names is.
    #[test]
    fn the_codes_of_reasons_stay() {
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
