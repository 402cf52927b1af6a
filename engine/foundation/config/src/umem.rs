//! The automatic sizes of the UMEMs and RX rings: the NIC queues divide one memory budget.

use super::memory::BUDGET_SHARE;
use super::{Config, Xdp, XdpMode};

/// Largest automatic UMEM, in frames. It holds 300 ms of 100,000 packets per second, which is more than a kernel socket
/// holds by default. The price is cache misses, which prefetching hides only in part.
const FRAMES_MAX: u32 = 32_768;
/// The size to which the budget can grow to give each queue [`Xdp::BURST_FRAMES`]. It is enough for 64 queues.
const GROWN_BUDGET_BYTES: u64 = 1 << 30;
/// The jumbo pools together add at most one part in this many to the budget.
const JUMBO_SHARE: u64 = 8;
const JUMBO_SLOTS_MIN: u64 = 8;
/// Number of frames that is enough if they do not have to hold a burst.
const WORKING_FRAMES: u32 = 4096;
/// Smallest value of `xdp.frames` and `xdp.rx_ring`.
pub(super) const SIZE_MIN: u32 = 64;
pub(super) const RX_RING_MAX: u32 = 65_536;

/// The properties of the host that the automatic sizes depend on.
#[derive(Clone, Copy, Debug, Default)]
pub struct UmemHost {
    /// Number of steered queues.
    pub queue_count: usize,
    /// Number of frames per queue that the driver needs for zero-copy mode, or 0 if unknown.
    pub zero_copy_frames: u32,
    /// The same for the frame size.
    pub zero_copy_frame_bytes: u32,
    /// The limit on locked memory, if one applies.
    pub lockable_bytes: Option<u64>,
    /// The host's memory, if known.
    pub memory_bytes: Option<u64>,
}

impl Config {
    /// Returns the number of frames in each queue's UMEM.
    pub fn umem_frames(&self, host: UmemHost) -> u32 {
        let xdp = &self.xdp;
        if xdp.frames != Xdp::AUTO {
            return xdp.frames;
        }
        let frames_in = |bytes: u64| {
            let frames = bytes / host.queue_count.max(1) as u64 / u64::from(xdp.frame_bytes.max(1));
            1 << frames.clamp(SIZE_MIN.into(), 1 << 20).ilog2()
        };
        // Frames beyond a configured ring cannot hold a burst.
        let useful = if xdp.rx_ring == Xdp::AUTO { FRAMES_MAX } else { WORKING_FRAMES };
        // The limits apply to several processes together, and a takeover needs the UMEMs of two.
        let half_of = |limit: Option<u64>| limit.map_or(u32::MAX, |bytes| frames_in(bytes / 2));
        let most = half_of(host.lockable_bytes).min(half_of(self.places.memory_limit_bytes));
        // If zero-copy mode does not fit, the queues use copy mode within the budget.
        let needed = if self.tries_zero_copy() && host.zero_copy_frames <= most { host.zero_copy_frames } else { 0 };
        let limits = host.memory_bytes.into_iter().chain(self.places.memory_limit_bytes);
        let grown_bytes = limits.map(|bytes| bytes / BUDGET_SHARE).fold(GROWN_BUDGET_BYTES, u64::min);
        let share = frames_in(self.budget_bytes()).max(frames_in(grown_bytes).min(Xdp::BURST_FRAMES));
        useful.min(share).max(needed).min(most).max(xdp.rx_ring)
    }

    /// Returns the number of queues above which the automatic UMEMs shrink below [`Xdp::BURST_FRAMES`].
    pub fn affordable_queues(&self, host: UmemHost) -> u32 {
        let frames = |queue_count| self.umem_frames(UmemHost { queue_count, ..host });
        (1..=256).take_while(|count| frames(*count) >= frames(1).min(Xdp::BURST_FRAMES)).count() as u32
    }

    fn tries_zero_copy(&self) -> bool {
        self.xdp.zero_copy && self.xdp.mode != XdpMode::Generic
    }

    /// Returns whether the engine chooses `xdp.frames`.
    pub fn has_automatic_frames(&self) -> bool {
        self.xdp_as_configured().frames == Xdp::AUTO
    }

    /// Replaces [`Xdp::AUTO`] with the sizes for `host`.
    pub fn choose_umem_sizes(&mut self, host: UmemHost) {
        if self.xdp.frames == Xdp::AUTO {
            if self.tries_zero_copy() && host.zero_copy_frame_bytes > self.xdp.frame_bytes {
                let configured = std::mem::replace(&mut self.xdp.frame_bytes, host.zero_copy_frame_bytes);
                self.places.raised_frame_bytes = Some(configured);
            }
            self.xdp.frames = self.umem_frames(host);
            self.places.chosen_frames = Some(self.xdp.frames);
        }
        if self.xdp.rx_ring == Xdp::AUTO {
            self.xdp.rx_ring = self.xdp.frames.min(RX_RING_MAX);
            self.places.chosen_rx_ring = Some(self.xdp.rx_ring);
        }
    }

    /// Returns the `xdp` section as it was before [`choose_umem_sizes`](Self::choose_umem_sizes).
    pub(super) fn xdp_as_configured(&self) -> Xdp {
        let configured = |size, chosen| if Some(size) == chosen { Xdp::AUTO } else { size };
        Xdp {
            frames: configured(self.xdp.frames, self.places.chosen_frames),
            rx_ring: configured(self.xdp.rx_ring, self.places.chosen_rx_ring),
            frame_bytes: self.places.raised_frame_bytes.unwrap_or(self.xdp.frame_bytes),
            ..self.xdp.clone()
        }
    }

    /// Returns the number of slots in the jumbo pool of an agent with `frames` frames, given the size of one slot for
    /// every agent. A burst waits in the UMEM, so the pool does not grow with an automatic size.
    pub fn jumbo_slots(&self, frames: u64, slots_bytes: u64) -> u64 {
        if !self.has_automatic_frames() {
            return (frames / 16).max(16);
        }
        (frames.min(WORKING_FRAMES.into()) / 16)
            .min(self.budget_bytes() / JUMBO_SHARE / slots_bytes)
            .max(JUMBO_SLOTS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::diff_reload;

    const MIB: u64 = 1 << 20;

    fn parse(keys: &str) -> Config {
        Config::parse(&format!("xdp: {{{keys}}}"), "c.yaml").unwrap()
    }

    #[test]
    fn the_queues_divide_the_budget_within_the_limits_of_the_host() {
        for (keys, limit_mib, queue_count, zero_copy_frames, lockable_mib, expected) in [
            ("", 0, 1, 0, None, (32_768, 32_768)),
            ("frames: auto, rx_ring: auto", 0, 4, 0, None, (32_768, 32_768)),
            ("", 0, 5, 0, None, (16_384, 16_384)),
            ("frame_bytes: 4096", 0, 4, 0, None, (16_384, 16_384)),
            ("", 128, 2, 0, None, (4096, 4096)),
            ("", 0, 17, 0, None, (8192, 8192)),
            ("", 0, 64, 0, None, (8192, 8192)),
            ("", 4096, 64, 0, None, (4096, 4096)),
            ("", 0, 256, 0, None, (2048, 2048)),
            ("", 128, 64, 0, None, (128, 128)),
            ("", 1024, 64, 4096, None, (4096, 4096)),
            ("", 1024, 64, 8192, None, (1024, 1024)),
            ("", 0, 64, 16_384, None, (16_384, 16_384)),
            ("zero_copy: false", 0, 64, 16_384, None, (8192, 8192)),
            ("", 0, 4, 4096, Some(8), (512, 512)),
            ("frames: 512", 0, 1, 4096, None, (512, 512)),
            ("frames: 131072", 128, 4, 0, Some(8), (131_072, 65_536)),
            ("rx_ring: 1024", 0, 1, 0, None, (4096, 1024)),
            ("rx_ring: 65536", 128, 4, 0, None, (65_536, 65_536)),
        ] {
            let mut config = parse(keys);
            config.shrink_default_buffers(0, limit_mib * MIB);
            let lockable_bytes = lockable_mib.map(|mib| mib * MIB);
            config.choose_umem_sizes(UmemHost { queue_count, zero_copy_frames, lockable_bytes, ..UmemHost::default() });
            assert_eq!((config.xdp.frames, config.xdp.rx_ring), expected, "{keys}, {queue_count} queues");
            config.validate().unwrap();
        }
    }

    #[test]
    fn a_small_host_affords_fewer_queues() {
        let host = |gib: u64| UmemHost { memory_bytes: Some(gib << 30), ..UmemHost::default() };
        assert_eq!([1, 4, 8, 512].map(|gib| parse("").affordable_queues(host(gib))), [16, 32, 64, 64]);
    }

    #[test]
    fn chosen_sizes_do_not_count_as_configured() {
        let mut running = parse("");
        running.choose_umem_sizes(UmemHost { zero_copy_frame_bytes: 4096, ..UmemHost::default() });
        assert_eq!(running.xdp.frame_bytes, 4096);
        assert!(diff_reload(&running, &parse("")).is_empty());
        assert_eq!(diff_reload(&running, &parse("frames: 4096")).restart, ["xdp.frames"]);
        assert_eq!([16 << 10, MIB].map(|bytes| running.jumbo_slots(32_768, bytes)), [256, 32]);
        assert_eq!(parse("frames: 32768").jumbo_slots(32_768, MIB), 2048);
    }
}
