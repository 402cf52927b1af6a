//! Single-producer and multi-producer queues from other crates, used as baselines.

use std::sync::Arc;

use crossbeam::queue::ArrayQueue;
use disruptor::{
    BusySpin, EventPoller, MultiProducer, MultiProducerBarrier, Producer, SingleConsumerBarrier, SingleProducer,
    SingleProducerBarrier,
};

use crate::descriptor::Descriptor;
use crate::transfer::{Receiver, Sender};

/// Sends descriptors one at a time, for queues without a batch API.
#[inline(always)]
fn send_each(producer: u32, first: u32, count: u32, mut send: impl FnMut(Descriptor) -> bool) -> u32 {
    for index in 0..count {
        if !send(Descriptor::new(producer, first + index)) {
            return index;
        }
    }
    count
}

#[inline(always)]
fn receive_each(limit: u32, mut see: impl FnMut(&Descriptor), mut receive: impl FnMut() -> Option<Descriptor>) -> u32 {
    for index in 0..limit {
        match receive() {
            Some(descriptor) => see(&descriptor),
            None => return index,
        }
    }
    limit
}

impl Sender for Arc<ArrayQueue<Descriptor>> {
    #[inline]
    fn send(&mut self, producer: u32, first: u32, count: u32) -> u32 {
        send_each(producer, first, count, |descriptor| self.push(descriptor).is_ok())
    }
}

impl Receiver for Arc<ArrayQueue<Descriptor>> {
    #[inline]
    fn receive(&mut self, limit: u32, see: impl FnMut(&Descriptor)) -> u32 {
        receive_each(limit, see, || self.pop())
    }
}

pub fn array_queue<const P: usize>(depth: usize) -> ([Arc<ArrayQueue<Descriptor>>; P], Arc<ArrayQueue<Descriptor>>) {
    let queue = Arc::new(ArrayQueue::new(depth));
    (std::array::from_fn(|_| queue.clone()), queue)
}

/// Adapter for both the single-producer and multi-producer disruptor.
pub struct DisruptorSender<D>(D);

impl<D: Producer<Descriptor> + Send> Sender for DisruptorSender<D> {
    #[inline]
    fn send(&mut self, producer: u32, first: u32, count: u32) -> u32 {
        if count == 1 {
            let published = self.0.try_publish(|slot| *slot = Descriptor::new(producer, first));
            return u32::from(published.is_ok());
        }
        let published = self.0.try_batch_publish(count as usize, |slots| {
            for (index, slot) in slots.enumerate() {
                *slot = Descriptor::new(producer, first + index as u32);
            }
        });
        // Batches are all-or-nothing, as with our queue. The caller retries until there is space.
        if published.is_ok() { count } else { 0 }
    }
}

/// Implements `Receiver` for a poller. This is a macro because the barriers' common trait is private to the disruptor
/// crate.
macro_rules! receive_by_polling {
    ($barrier:ty) => {
        impl Receiver for EventPoller<Descriptor, $barrier> {
            #[inline]
            fn receive(&mut self, _: u32, mut see: impl FnMut(&Descriptor)) -> u32 {
                // Take all available events. With a limit, each poll would rescan for the last published event.
                let Ok(mut events) = self.poll() else { return 0 };
                let mut count = 0;
                for descriptor in &mut events {
                    see(descriptor);
                    count += 1;
                }
                count
            }
        }
    };
}

receive_by_polling!(SingleProducerBarrier);
receive_by_polling!(MultiProducerBarrier);

pub type Single = DisruptorSender<SingleProducer<Descriptor, SingleConsumerBarrier>>;
pub type Multi = DisruptorSender<MultiProducer<Descriptor, SingleConsumerBarrier>>;

/// Creates a single-producer disruptor. Its wait strategy is unused because the consumer polls.
pub fn disruptor_single(depth: usize) -> ([Single; 1], EventPoller<Descriptor, SingleProducerBarrier>) {
    let builder = disruptor::build_single_producer(depth, Descriptor::default, BusySpin);
    let (poller, builder) = builder.new_event_poller();
    ([DisruptorSender(builder.build())], poller)
}

pub fn disruptor_multi<const P: usize>(depth: usize) -> ([Multi; P], EventPoller<Descriptor, MultiProducerBarrier>) {
    let builder = disruptor::build_multi_producer(depth, Descriptor::default, BusySpin);
    let (poller, builder) = builder.new_event_poller();
    let producer = builder.build();
    (std::array::from_fn(|_| DisruptorSender(producer.clone())), poller)
}
