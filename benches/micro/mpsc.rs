//! Benchmarks the queue from the ingest agents to a dispatcher, at the depth that the engine uses.

use eventstream_core::queue::mpsc::{self, Consumer, Producer};

use crate::baselines::{array_queue, disruptor_multi};
use crate::case::{Case, Made, Scale};
use crate::descriptor::Descriptor;
use crate::transfer::{Load, Receiver, Sender, candidate};

const DEPTH: usize = 64 << 10;
/// Producer batch size, roughly one full datagram of 64-byte events.
const CLAIM: u32 = 32;
/// Number of items that the consumer takes before releasing their cells.
const BURST: u32 = 256;
const NAMES: &[&str] = &["ours", "ArrayQueue", "disruptor"];

impl Sender for Producer<Descriptor> {
    #[inline]
    fn send(&mut self, producer: u32, first: u32, count: u32) -> u32 {
        let Some(claim) = self.claim(count as usize) else { return 0 };
        claim.fill_with(|index| Descriptor::new(producer, first + index as u32));
        count
    }
}

impl Receiver for Consumer<Descriptor> {
    #[inline]
    fn receive(&mut self, limit: u32, mut see: impl FnMut(&Descriptor)) -> u32 {
        let count = self.take_each(limit as usize, |descriptor| see(&descriptor));
        if count > 0 {
            self.release();
        }
        count as u32
    }
}

pub fn cases(scale: Scale) -> Vec<Case> {
    let total = |full| scale.pick(full, full / 4, 40_000);
    let single = Load { total: total(1_000_000), send: 1, receive: 1 };
    let batch = Load { total: total(1_000_000), send: CLAIM, receive: BURST };
    vec![
        Case::new("mpsc_1p1c", NAMES, move || candidates::<1>(single)),
        Case::new("mpsc_1p1c_batch32", NAMES, move || candidates::<1>(batch)),
        Case::new("mpsc_2p1c", NAMES, move || candidates::<2>(single)),
        Case::new("mpsc_2p1c_batch32", NAMES, move || candidates::<2>(batch)),
        Case::new("mpsc_4p1c", NAMES, move || candidates::<4>(single)),
        Case::new("mpsc_4p1c_batch32", NAMES, move || candidates::<4>(batch)),
    ]
}

fn candidates<const P: usize>(load: Load) -> Vec<Made> {
    let (producers, consumer) = mpsc::queue(DEPTH, P);
    let producers: [Producer<Descriptor>; P] =
        producers.try_into().unwrap_or_else(|_| unreachable!("the queue returns exactly P producers"));
    let (array, disruptor) = (array_queue::<P>(DEPTH), disruptor_multi::<P>(DEPTH));
    vec![
        candidate(producers, consumer, load).into(),
        candidate(array.0, array.1, load).into(),
        candidate(disruptor.0, disruptor.1, load).into(),
    ]
}
