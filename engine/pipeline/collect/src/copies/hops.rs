//! Stops loops between engines, by counting in the IP header how often a datagram has been copied.
//!
//! The payload cannot tell, because it must not change, and senders such as statsd clients repeat theirs. Hosts start
//! the TTL or hop limit at 255, or at 128 or less, so only copies arrive with a value in the range in between.

/// The hop limit of a first copy.
const FIRST: u8 = 200;
/// The amount that each further copy subtracts.
const STEP: u8 = 24;
/// The lowest hop limit of a copy. It allows three copies in a row, with 12 routers between the first and the third.
const LAST: u8 = 140;
const ORIGINAL_MAX: u8 = 128;

/// Returns the hop limit for the copies of a datagram that arrived with `received`, or `None` if it is looping.
#[inline]
pub(super) fn next(received: u8) -> Option<u8> {
    if received <= ORIGINAL_MAX || received > FIRST {
        Some(FIRST)
    } else {
        Some(received - STEP).filter(|next| *next >= LAST)
    }
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_datagram_is_copied_at_most_three_times_in_a_row() {
        for (original, routers, copies) in [(0, 0, 3), (64, 6, 3), (128, 0, 3), (255, 0, 3), (240, 20, 2)] {
            let hops = std::iter::successors(super::next(original), |sent| super::next(sent - routers));
            assert_eq!(hops.take(10).count(), copies, "{original}");
        }
    }
}
