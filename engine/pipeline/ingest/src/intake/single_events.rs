//! The fast path for packets that each produce exactly one event, which is typical of floods.
//!
//! The general path claims queue cells, publishes them and updates counters once per datagram. The fast path does this
//! once per burst. It handles only valid datagrams. All others take the general path.

use eventstream_core::frame::{FLAG_ACK, ParsedFrame, Parser};
use eventstream_core::memory::{CACHE_LINE_BYTES, KernelPacket, PacketEvent, PacketSealer, Peer, Route};
use eventstream_core::runtime::clock::Nanos;
use eventstream_metrics::Counter;
use eventstream_nic::{Descriptor, PREFETCHED_BYTES};

use super::{Arrival, Intake, input_number, miscount};
use crate::inputs::InputReader;

/// The position of a UDP payload in its slot, with its destination port and sender.
pub(crate) struct UnicastDatagram {
    pub at: usize,
    pub length: usize,
    pub port: u16,
    /// The sender's address as a little-endian integer. An array would be slower, because the compiler would copy it
    /// byte by byte.
    pub address: u128,
    pub source_port: u16,
}

impl Intake {
    /// Ingests at most `limit` packets, until one needs the general path. Returns the number of packets ingested. The
    /// slots of the others stay with the kernel.
    ///
    /// `locate` gets each packet with its length, and returns the datagram in it. For each packet, the start of a
    /// later one is prefetched from the positions in `upcoming`.
    ///
    /// pktgen's datagrams have their own instance of the loop, so that they cost the others no registers.
    #[inline(always)]
    pub(crate) fn single_events<const IS_PKTGEN: bool>(
        &mut self,
        packets: impl Iterator<Item = Descriptor>,
        mut upcoming: impl Iterator<Item = usize>,
        limit: usize,
        mut locate: impl FnMut(&KernelPacket<'_>, usize) -> Option<(UnicastDatagram, Arrival)>,
    ) -> usize {
        let Self { pool, counters, parser, inputs, queue, pktgen, pktgen_template, nic_queue, realtime, .. } = self;
        let mut run = pktgen_template.filter(|_| IS_PKTGEN).zip(pktgen.get_mut(*nic_queue));
        let frame_port = inputs.as_ref().map(|inputs| inputs.frame_port());
        let Some(claim) = queue.claim(limit) else { return 0 };
        let (mut sealer, mut inputs, mut bytes) = (pool.packet_sealer(), inputs.as_deref_mut(), 0);
        let events = packets.map_while(
            #[inline(always)]
            |Descriptor { address, length, .. }| {
                if let Some(position) = upcoming.next() {
                    sealer.prefetch(position);
                    sealer.prefetch(position.wrapping_add(CACHE_LINE_BYTES));
                }
                prefetch_rest(&sealer, address as usize, length as usize);
                sealer.seal(
                    address,
                    #[inline(always)]
                    |packet| {
                        let (datagram, arrival) = locate(&packet, length as usize)?;
                        let UnicastDatagram { at, length, port, address, source_port } = datagram;
                        let (frame, input) = if IS_PKTGEN {
                            let (template, recorder) =
                                run.as_mut().filter(|_| frame_port.is_none_or(|own| own == port))?;
                            let (frame, number) = template.apply(packet.bytes, at, length)?;
                            recorder.add(address, source_port, number, arrival.consumed_ns);
                            (frame, 0)
                        } else {
                            parse(packet.bytes, &datagram, arrival.consumed_ns, parser, inputs.as_deref_mut())?
                        };
                        if realtime.is_sampling() {
                            std::hint::cold_path();
                            realtime.sample(packet.bytes, &[frame]);
                        }
                        bytes += length as u64;
                        Some(event(frame, input, arrival, Peer { address: address.to_le_bytes(), port: source_port }))
                    },
                )
            },
        );
        let count = claim.fill_while(events);
        if count > 0 {
            counters.add(Counter::BYTES_RECEIVED, bytes);
            counters.add(Counter::DATAGRAMS_CONSUMED, count as u64);
            counters.add(Counter::DATAGRAMS_PARSED, count as u64);
            counters.add(Counter::EVENTS_ACCEPTED, (count as u64).wrapping_add(miscount()));
        } else if IS_PKTGEN {
            *pktgen_template = None;
        }
        count
    }
}

/// Prefetches the part of a packet that only the later stages read. Most messages need only one more cache line.
#[inline(always)]
fn prefetch_rest(sealer: &PacketSealer<'_>, position: usize, length: usize) {
    if length <= PREFETCHED_BYTES {
        return;
    }
    sealer.prefetch(position + PREFETCHED_BYTES);
    if length > PREFETCHED_BYTES + CACHE_LINE_BYTES {
        sealer.prefetch_positions(position + PREFETCHED_BYTES + CACHE_LINE_BYTES..position + length);
    }
}

/// Returns the only frame of a datagram in `slot` with its input's number, or `None` if it needs the general path.
#[inline(always)]
fn parse(
    slot: &mut [u8],
    datagram: &UnicastDatagram,
    consumed_ns: Nanos,
    parser: &Parser,
    inputs: Option<&mut InputReader>,
) -> Option<(ParsedFrame, u8)> {
    let UnicastDatagram { at, length, port, address, .. } = *datagram;
    let (headroom, rest) = slot.split_at_mut_checked(at)?;
    match inputs {
        Some(inputs) if inputs.frame_port() != port => {
            let (frame, index) = inputs.single_event(port, address, headroom, length)?;
            inputs.count_sender(index, address, consumed_ns);
            Some((frame, input_number(index)))
        }
        _ => parser
            .single_frame(rest.get(..length)?)
            .filter(|frame| !frame.shape.has(FLAG_ACK))
            .map(|frame| (ParsedFrame { offset: at as u32 + frame.offset, ..frame }, 0)),
    }
}

#[inline(always)]
fn event(frame: ParsedFrame, input: u8, Arrival { consumed_ns, waited_ns, .. }: Arrival, peer: Peer) -> PacketEvent {
    let ParsedFrame { offset, length, shape, topic_hash } = frame;
    let route = Route { shape, topic: topic_hash, connection: 0, arrival_delta_ns: waited_ns };
    PacketEvent { offset, length, route, arrival_ns: consumed_ns - u64::from(waited_ns), peer, input }
}
