//! Learns from a sender's pauses whether it is steady, and how long it may be quiet.
//!
//! All times are *listening time*, in seconds. It does not advance while the engine could not have heard the sender.
//!
//! A sender becomes steady once it has been observed for many times its longest pause, and its limit is a multiple of
//! that pause. One much longer pause is taken for an outage. A second one is learned, which raises the limit. A steady
//! sender stays steady, so it always has a limit.

use serde::{Deserialize, Serialize};

/// A shorter run of messages is only a burst, such as that of a booting host.
const OBSERVED_MIN_S: f32 = 60.0;
/// A shorter pause does not end such a run.
const BURST_END_S: f32 = 10.0;
/// Number of nearly equal pauses that make a rhythm regular.
const BEATS_MIN: f32 = 5.0;
/// The limit of a regular sender, in periods. It tolerates the loss of two messages in a row.
const REGULAR_LIMIT: f32 = 3.5;
/// The limit of any other sender, in longest pauses. After 60 random (exponential) pauses, about one in 100 million
/// exceeds it.
const IRREGULAR_LIMIT: f32 = 6.0;
/// An irregular sender with longer pauses is occasional.
const IRREGULAR_PAUSE_MAX_S: f32 = 300.0;
/// A pause that is this many times the longest one may be an outage.
const OUTAGE_FACTOR: f32 = 4.0;
/// Minimum length of an epoch. A pause is remembered until the end of the next epoch.
const EPOCH_MIN_S: f32 = 3600.0;

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Rhythm {
    /// Time since the last message. It is negative while the sender has time to reconnect.
    quiet_s: f64,
    /// Whether the engine may have missed messages since then, so that this pause teaches nothing.
    is_interrupted: bool,
    pub is_steady: bool,
    /// Sum of the pauses that have been learned. It is halved with each epoch, as is `beats`.
    observed_s: f32,
    /// Number of pauses that were about as long as the longest.
    beats: f32,
    /// The longest pause of this epoch and of the previous one.
    longest_s: [f32; 2],
    epoch_s: f32,
    /// A pause that was taken for an outage, and the time for which it is still remembered.
    outage_s: f32,
    outage_memory_s: f32,
}

impl Rhythm {
    pub fn pause_s(&self) -> f32 {
        self.longest_s[0].max(self.longest_s[1])
    }

    fn is_regular(&self) -> bool {
        self.beats >= BEATS_MIN && 2.0 * self.beats * self.pause_s() >= self.observed_s
    }

    /// Returns the time after which a steady sender is silent. `min_s` is the configured minimum.
    pub fn limit_s(&self, min_s: f32) -> f32 {
        min_s.max(self.pause_s() * if self.is_regular() { REGULAR_LIMIT } else { IRREGULAR_LIMIT })
    }

    pub fn is_silent(&self, min_s: f32) -> bool {
        self.is_steady && self.quiet_s > self.limit_s(min_s).into()
    }

    pub fn wait(&mut self, seconds: f32) {
        self.quiet_s += f64::from(seconds);
    }

    /// Records that the engine has not been listening. The sender gets `grace_s` more time.
    pub fn interrupt(&mut self, grace_s: f32) {
        self.is_interrupted = true;
        if grace_s > 0.0 {
            self.quiet_s = self.quiet_s.min((-grace_s).into());
        }
    }

    /// Records a message that arrived `age_s` ago. Returns whether the pause before it was part of the rhythm.
    pub fn hear(&mut self, age_s: f32) -> bool {
        let pause_s = (std::mem::replace(&mut self.quiet_s, age_s.into()) as f32 - age_s).max(0.0);
        if std::mem::take(&mut self.is_interrupted) {
            return false;
        }
        if pause_s > OUTAGE_FACTOR * self.pause_s().max(1.0) {
            let earlier_s = std::mem::take(&mut self.outage_s);
            if pause_s > OUTAGE_FACTOR * earlier_s {
                (self.outage_s, self.outage_memory_s) = (pause_s, EPOCH_MIN_S.max(10.0 * pause_s));
                if !self.is_steady && pause_s > BURST_END_S {
                    self.observed_s = 0.0;
                }
                return false;
            }
            // The rhythm starts again, with pauses of this length.
            self.observed_s = 0.0;
            if earlier_s <= OUTAGE_FACTOR * pause_s {
                self.learn(earlier_s);
            }
        }
        self.learn(pause_s);
        self.is_steady |= self.has_proved_steady();
        true
    }

    fn learn(&mut self, pause_s: f32) {
        let (longest_s, tolerance_s) = (self.pause_s(), 0.15 * self.pause_s() + 0.1);
        if pause_s > longest_s + tolerance_s {
            self.beats = 1.0;
        } else if pause_s >= longest_s - tolerance_s {
            self.beats += 1.0;
        }
        self.longest_s[0] = self.longest_s[0].max(pause_s);
        self.observed_s += pause_s;
        self.outage_memory_s -= pause_s;
        if self.outage_memory_s < 0.0 {
            (self.outage_s, self.outage_memory_s) = (0.0, 0.0);
        }
        self.epoch_s += pause_s;
        if self.epoch_s > EPOCH_MIN_S.max(10.0 * longest_s) {
            (self.longest_s, self.epoch_s) = ([0.0, self.longest_s[0]], 0.0);
            (self.observed_s, self.beats) = (self.observed_s / 2.0, self.beats / 2.0);
        }
    }

    fn has_proved_steady(&self) -> bool {
        let pause_s = self.pause_s();
        // Random pauses need many more observations than regular ones, unless they are far below any limit.
        let is_busy = pause_s <= IRREGULAR_PAUSE_MAX_S && self.observed_s >= pause_s * (3.0 * pause_s).clamp(6.0, 20.0);
        (is_busy || self.is_regular()) && self.observed_s >= (3.0 * self.outage_s).clamp(OBSERVED_MIN_S, EPOCH_MIN_S)
    }
}
