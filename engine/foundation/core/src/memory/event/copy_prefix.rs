//! The bytes that precede a copied event, with the facts that the original had from its slot.
//!
//! ```text
//!   18 sender │ u32 wait in the socket, and two flags │ u32 ordinal │ frame without its length
//! ```
//!
//! Only datagrams have an address and a wait, and they belong to no named user. A named user's tag therefore replaces
//! the start of the sender, so that the backlog holds as many events with users as without.

use crate::frame::LENGTH_BYTES;
use crate::memory::Peer;
use crate::user::UserTag;

/// Size of the prefix before each event in pools that store a peer address per event.
pub const BYTES_BEFORE_COPY: usize = Peer::BYTES + size_of::<u32>() + LENGTH_BYTES;

/// The flags replace the lowest bits of the wait, which keeps a resolution of 4 µs.
const IS_DATAGRAM: u32 = 1;
const HAS_UDP_TAG: u32 = 2;
const FLAGS: u32 = IS_DATAGRAM | HAS_UDP_TAG;
/// The wait and flags of an event that has a tag in place of its sender.
const HAS_NAMED_USER: u32 = u32::MAX;
const QUEUED_US_MAX: u32 = HAS_NAMED_USER - FLAGS - 1;

/// The decoded prefix of a copied event. The fields are those of the same names in [`Frames`](super::Frames).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CopyPrefix {
    pub sender: Peer,
    pub user: UserTag,
    pub is_datagram: bool,
    pub queued_us: u32,
    pub ordinal: u32,
}

impl CopyPrefix {
    pub const NONE: Self =
        Self { sender: Peer::NONE, user: UserTag::NONE, is_datagram: false, queued_us: 0, ordinal: 0 };

    #[inline(always)]
    pub fn to_bytes(self) -> [u8; BYTES_BEFORE_COPY] {
        let mut bytes = [0; BYTES_BEFORE_COPY];
        bytes[..Peer::BYTES].copy_from_slice(&self.sender.to_bytes());
        let wait = if self.user > UserTag::UDP {
            bytes[..UserTag::BYTES].copy_from_slice(&self.user.to_bytes());
            HAS_NAMED_USER
        } else {
            let tag_flag = if self.user.is_none() { 0 } else { HAS_UDP_TAG };
            let datagram_flag = if self.is_datagram { IS_DATAGRAM } else { 0 };
            self.queued_us.min(QUEUED_US_MAX) & !FLAGS | tag_flag | datagram_flag
        };
        bytes[Peer::BYTES..].copy_from_slice([wait, self.ordinal].map(u32::to_be_bytes).as_flattened());
        bytes
    }

    /// Decodes a prefix. It is inlined, so that the caller pays only for the fields that it reads.
    #[inline(always)]
    pub fn from_bytes(bytes: &[u8; BYTES_BEFORE_COPY]) -> Self {
        let [sender @ .., w0, w1, w2, w3, o0, o1, o2, o3] = bytes;
        let wait = u32::from_be_bytes([*w0, *w1, *w2, *w3]);
        let ordinal = u32::from_be_bytes([*o0, *o1, *o2, *o3]);
        if wait == HAS_NAMED_USER {
            let user = UserTag::from_bytes(std::array::from_fn(|index| sender[index]));
            let mut sender = Peer::from_bytes(sender);
            sender.address[..UserTag::BYTES].fill(0);
            return Self { sender, user, ordinal, ..Self::NONE };
        }
        Self {
            sender: Peer::from_bytes(sender),
            user: if wait & HAS_UDP_TAG == 0 { UserTag::NONE } else { UserTag::UDP },
            is_datagram: wait & IS_DATAGRAM != 0,
            queued_us: wait & !FLAGS,
            ordinal,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_kind_of_event_keeps_its_facts() {
        let sender = Peer { address: [9; 16], port: 77 };
        let datagram = CopyPrefix { sender, is_datagram: true, queued_us: 40, ..CopyPrefix::NONE };
        for prefix in [
            CopyPrefix::NONE,
            datagram,
            CopyPrefix { user: UserTag::UDP, ..datagram },
            CopyPrefix { user: UserTag::UDP, sender, ..CopyPrefix::NONE },
            CopyPrefix { user: UserTag(u64::MAX - 7), ordinal: 5, sender: Peer::of_connection(3), ..CopyPrefix::NONE },
        ] {
            assert_eq!(CopyPrefix::from_bytes(&prefix.to_bytes()), prefix);
        }
        let longest = CopyPrefix { user: UserTag::UDP, queued_us: u32::MAX, ..datagram };
        assert_eq!(CopyPrefix::from_bytes(&longest.to_bytes()), CopyPrefix { queued_us: u32::MAX - 7, ..longest });
    }
}
