//! The tag that keeps the event ids of different users apart.

/// Identifies the user who published an event. It is stored with the event, and is the same in every run, node and
/// release. Only events with an id have one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct UserTag(pub u64);

impl UserTag {
    /// The tag of an event that has no id, or comes from an input, a handler, or an engine without users. Events that
    /// 0.6.0 and earlier releases have stored have it too.
    pub const NONE: Self = Self(0);
    /// The tag of the frames that an engine with users receives on `listen.udp_port`.
    pub const UDP: Self = Self(1);
    /// Size of an encoded tag.
    pub const BYTES: usize = size_of::<u64>();

    /// Returns the tag for a digest of a user's name. It is neither [`NONE`](Self::NONE) nor [`UDP`](Self::UDP).
    pub fn of_digest(digest: [u8; Self::BYTES]) -> Self {
        Self(u64::from_be_bytes(digest).max(Self::UDP.0 + 1))
    }

    #[inline(always)]
    pub const fn is_none(self) -> bool {
        self.0 == Self::NONE.0
    }

    #[inline(always)]
    pub const fn to_bytes(self) -> [u8; Self::BYTES] {
        self.0.to_be_bytes()
    }

    #[inline(always)]
    pub const fn from_bytes(bytes: [u8; Self::BYTES]) -> Self {
        Self(u64::from_be_bytes(bytes))
    }
}
