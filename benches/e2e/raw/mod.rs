//! Floods of raw frames, which reach a receiver without socket buffers, as they do from a NIC.
//!
//! All candidates of a case run at once, each on a [`Rig`] of its own, and take short turns on one CPU. A turn's time
//! per datagram includes the generator's work, so that of the candidate that only drops packets is subtracted.

pub mod profile;
mod rig;

use std::time::Duration;

use eventstream_support::{Error, Result};

use self::rig::Rig;
use crate::RunLength;
use crate::candidate::Candidate;
use crate::case::{DROP, RawFlood};
use crate::metric::Round;
use crate::round::Environment;

/// Short enough that a machine's speed rarely changes between the candidates' turns, and long enough that the 1 ms of
/// packets that the engine may leave queued hardly matters.
const TURN_SECONDS: f64 = 0.05;
const TURNS_PER_ROUND: usize = 15;
/// Time for the previous candidate to empty its queue and go to sleep.
const PAUSE: Duration = Duration::from_millis(3);

/// The number and duration of each candidate's turns.
#[derive(Clone, Copy, Debug)]
pub struct Turns {
    pub count: usize,
    pub seconds: f64,
}

impl Turns {
    pub fn of(length: RunLength) -> Self {
        let per_round = ((length.seconds / TURN_SECONDS).round() as usize).clamp(1, TURNS_PER_ROUND);
        Self { count: length.rounds * per_round, seconds: length.seconds.min(TURN_SECONDS) }
    }
}

/// Returns the turns of each candidate. One of the candidates must be [`DROP`].
pub fn measure(
    environment: &Environment<'_>,
    flood: RawFlood,
    candidates: &[Candidate],
    turns: Turns,
) -> Result<Vec<Vec<Round>>> {
    let floor_index = candidates.iter().position(|candidate| candidate.name == DROP.name);
    let floor_index = floor_index.ok_or_else(|| Error::failed(format!("the case has no candidate {}", DROP.name)))?;
    let start = |candidate| Rig::start(environment, flood, candidate, turns.seconds).map_err(named(candidate));
    let mut rigs = candidates.iter().map(start).collect::<Result<Vec<_>>>()?;
    for cycle in 0..turns.count {
        for index in (0..candidates.len()).map(|step| (cycle + step) % candidates.len()) {
            std::thread::sleep(PAUSE);
            rigs[index].take_turn().map_err(named(&candidates[index]))?;
        }
    }
    // In parallel, because a shutdown mostly waits for the kernel.
    let mut rounds = std::thread::scope(|scope| {
        let threads = Vec::from_iter(rigs.into_iter().map(|rig| scope.spawn(|| rig.finish())));
        let results = threads.into_iter().map(|thread| thread.join().expect("a shutdown does not panic"));
        results.zip(candidates).map(|(result, candidate)| result.map_err(named(candidate))).collect::<Result<Vec<_>>>()
    })?;
    set_floors(&mut rounds, floor_index);
    Ok(rounds)
}

/// Gives every other candidate's turn the time per datagram of the candidate `floor_index` in the same cycle.
fn set_floors(rounds: &mut [Vec<Round>], floor_index: usize) {
    let floors = Vec::from_iter(rounds[floor_index].iter().map(Round::ns_per_datagram));
    for (_, turns) in rounds.iter_mut().enumerate().filter(|(index, _)| *index != floor_index) {
        turns.iter_mut().zip(&floors).for_each(|(turn, floor)| turn.floor_ns = Some(*floor));
    }
}

fn named(candidate: &Candidate) -> impl Fn(Error) -> Error {
    |error| Error::failed(format!("{}: {error}", candidate.name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metric::RECEIVE_COST;

    #[test]
    fn the_cost_is_the_time_above_the_floor_of_the_same_cycle() {
        let turn = |ns: u64| Round { seconds: 1.0, sent_datagrams: 1_000_000_000 / ns, ..Round::default() };
        let mut rounds = [vec![turn(500), turn(1_000)], vec![turn(200), turn(400)]];
        set_floors(&mut rounds, 1);
        let costs = rounds.map(|turns| Vec::from_iter(turns.iter().filter_map(RECEIVE_COST.of)));
        assert_eq!(costs, [vec![300.0, 600.0], vec![]]);
    }
}
