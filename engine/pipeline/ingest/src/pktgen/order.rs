//! Checks the order of the pktgen packets on one queue, and extends their sequence numbers to 64 bits.
//!
//! Bonds, ECMP and clouds keep the order only among packets with the same addresses and ports. A number that goes
//! backwards there reveals a second thread or a restart. Between other packets, it proves nothing.
//!
//! - **Thread**: the ingest thread.
//! - **Overload**: a sender replaces the one in its entry, whose next packet then goes unchecked.

/// Number of entries. One address can use all 16 blocks of 256 ports without a collision.
const SENDER_COUNT: usize = 4096;
/// Largest step across 2^32 that counts as a wraparound rather than a restart: about a second at 10 Gbit/s.
const WRAP_STEP_MAX: u32 = 1 << 24;

/// The latest packet from one address and port.
#[derive(Clone, Copy, Default)]
struct Sender {
    hash: u32,
    copies: u32,
    number: u64,
}

/// A packet's place in its run.
#[derive(Clone, Copy)]
pub(super) struct Arrival {
    pub number: u64,
    /// Whether the previous packet from this address and port had the same number.
    pub is_copy: bool,
}

/// The deviations from the order in which a single thread sends.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Disorder {
    /// Whether the numbers on a queue went backwards.
    pub has_overtaking: bool,
    /// Whether a single thread cannot have sent the numbers of one address and port in their order.
    pub is_mixed: bool,
}

pub(super) struct Order {
    senders: Box<[Sender; SENDER_COUNT]>,
    /// The number of the queue's latest packet.
    latest: u64,
}

impl Order {
    pub fn new() -> Self {
        Self { senders: Box::new([Sender::default(); SENDER_COUNT]), latest: 0 }
    }

    /// Forgets all senders, so that another run can start.
    pub fn reset(&mut self) {
        if std::mem::take(&mut self.latest) != 0 {
            self.senders.fill(Sender::default());
        }
    }

    #[inline(always)]
    pub fn check(&mut self, address: u128, port: u16, number: u32, disorder: &mut Disorder) -> Arrival {
        let product = (address as u64).wrapping_add((address >> 64) as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        // Only the top bits of the product depend on the whole address.
        let hash = ((product >> 32) as u32).rotate_left(SENDER_COUNT.ilog2()) ^ u32::from(port);
        let sender = &mut self.senders[hash as usize % SENDER_COUNT];
        let (step, wraps) = number.overflowing_sub(sender.number as u32);
        if sender.hash != hash {
            *sender = Sender { hash, copies: 1, number: extend(number, self.latest) };
        } else if step == 0 {
            sender.copies = sender.copies.saturating_add(1);
        } else {
            if step < sender.copies || (wraps && step > WRAP_STEP_MAX) {
                disorder.is_mixed = true;
            }
            sender.copies = 1;
            sender.number = sender.number.wrapping_add(step.into());
        }
        if sender.number < self.latest {
            disorder.has_overtaking = true;
        }
        self.latest = sender.number;
        Arrival { number: sender.number, is_copy: sender.copies > 1 }
    }
}

/// Gives `number` the upper half of `neighbor`, unless a wraparound lies between the two.
#[inline]
fn extend(number: u32, neighbor: u64) -> u64 {
    let step = number.wrapping_sub(neighbor as u32) as i32;
    let near = neighbor.checked_add_signed(step.into()).filter(|_| step.unsigned_abs() <= WRAP_STEP_MAX);
    near.unwrap_or((neighbor & !u64::from(u32::MAX)) | u64::from(number))
}
