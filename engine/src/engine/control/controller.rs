//! Switches between RUNNING, DROPPING and EMERGENCY by measured load, with hysteresis and a dwell time.
//!
//! A harsher state is entered as soon as any input reaches its `enter` threshold. A milder one follows after the dwell time, when all
//! inputs are at or below their `leave` thresholds and the shed events would fit, too: while the engine sheds, queues are short
//! whatever the load. A state that an operator has set stays until the operator ends it.
//!
//! A burst fills queues and pools and raises latency just as an overload does. So these three inputs lead to a harsher state at once only
//! if datagrams can no longer wait, never while they are waiting, and otherwise after the burst time. A stalled worker leads to none.

use crate::config::{Control, Threshold, Thresholds};
use crate::queue::Backlog;
use crate::runtime::State;
use crate::runtime::clock::Nanos;

/// Measurements of one interval, in the units of the configuration.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inputs {
    /// Fullest queue, in percent of its depth.
    pub queue_depth_percent: u32,
    /// Fullest pool, in percent of its slots.
    pub pool_used_percent: u32,
    /// Longest wait of an event before its handler.
    pub worker_latency_ms: u32,
    /// Events of the last interval that found no room, per million accepted.
    pub loss_per_million: u32,
    /// Share of its time, in percent, that the busiest data thread would have needed in the last interval to process the shed events,
    /// too.
    pub demand_percent: u32,
}

/// A change of state and its cause, for the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transition {
    pub from: State,
    pub to: State,
    pub cause: String,
}

/// Dwell times after which a milder state is tried although the estimated demand is too high for it.
const TRY_AFTER_DWELLS: Nanos = 60;

/// Owned by the control thread.
#[derive(Debug)]
pub struct Controller {
    dropping: Thresholds,
    emergency: Thresholds,
    dwell_ns: Nanos,
    readmit_percent: u32,
    state: State,
    since_ns: Nanos,
    by_operator: bool,
    burst_ns: Nanos,
    /// Since when an `enter` threshold of a harsher state has been reached while no datagrams were waiting.
    exceeded_since: Option<Nanos>,
}

/// An input with its thresholds in one state.
fn pairs(inputs: &Inputs, thresholds: &Thresholds) -> [(&'static str, u32, Option<Threshold>); 4] {
    [
        ("queue_depth_percent", inputs.queue_depth_percent, thresholds.queue_depth_percent),
        ("pool_used_percent", inputs.pool_used_percent, thresholds.pool_used_percent),
        ("worker_latency_ms", inputs.worker_latency_ms, thresholds.worker_latency_ms),
        ("loss_per_million", inputs.loss_per_million, thresholds.loss_per_million),
    ]
}

fn entered(inputs: &Inputs, thresholds: &Thresholds) -> Option<String> {
    pairs(inputs, thresholds).into_iter().find_map(|(name, value, threshold)| {
        let enter = threshold?.enter;
        (value >= enter).then(|| format!("{name} {value} reached {enter}"))
    })
}

fn left(inputs: &Inputs, thresholds: &Thresholds) -> bool {
    pairs(inputs, thresholds)
        .into_iter()
        .all(|(_, value, threshold)| threshold.is_none_or(|threshold| value <= threshold.leave))
}

impl Controller {
    pub fn new(config: &Control) -> Self {
        Self {
            dropping: config.dropping,
            emergency: config.emergency,
            dwell_ns: config.dwell.as_nanos() as Nanos,
            readmit_percent: config.readmit_percent,
            state: State::Running,
            since_ns: 0,
            by_operator: false,
            burst_ns: config.burst.as_nanos() as Nanos,
            exceeded_since: None,
        }
    }

    /// New thresholds from a reload; the state stays.
    pub fn configure(&mut self, config: &Control) {
        self.dropping = config.dropping;
        self.emergency = config.emergency;
        self.dwell_ns = config.dwell.as_nanos() as Nanos;
        self.readmit_percent = config.readmit_percent;
    }

    pub fn state(&self) -> State {
        self.state
    }

    /// Sets an operator's state. RUNNING lets the thresholds decide again.
    pub fn set_by_operator(&mut self, state: State, now: Nanos) -> Option<Transition> {
        self.by_operator = state != State::Running;
        self.change(state, now, "operator".into())
    }

    fn change(&mut self, to: State, now: Nanos, cause: String) -> Option<Transition> {
        let from = std::mem::replace(&mut self.state, to);
        (from != to).then(|| {
            self.since_ns = now;
            Transition { from, to, cause }
        })
    }

    /// Compares the inputs with the thresholds. Returns a transition if they call for one.
    pub fn evaluate(&mut self, inputs: &Inputs, now: Nanos) -> Option<Transition> {
        self.evaluate_backlog(inputs, Backlog::Overloaded, now)
    }

    /// Returns the inputs that may lead to a harsher state: during a burst only the loss, and during a stall none.
    fn discount_burst(&mut self, inputs: &Inputs, backlog: Backlog, now: Nanos) -> Inputs {
        let is_exceeded = entered(inputs, &self.emergency).is_some()
            || (self.state == State::Running && entered(inputs, &self.dropping).is_some());
        self.exceeded_since = (is_exceeded && backlog == Backlog::Absorbed).then(|| self.exceeded_since.unwrap_or(now));
        let is_sustained = self.exceeded_since.is_some_and(|since| now.saturating_sub(since) >= self.burst_ns);
        if is_sustained || backlog == Backlog::Overloaded {
            *inputs
        } else if backlog == Backlog::Stalled {
            Inputs::default()
        } else {
            Inputs { loss_per_million: inputs.loss_per_million, ..Inputs::default() }
        }
    }

    /// Like [`evaluate`](Self::evaluate), but does not shed a backlog that can wait.
    pub fn evaluate_backlog(&mut self, inputs: &Inputs, backlog: Backlog, now: Nanos) -> Option<Transition> {
        let load = self.discount_burst(inputs, backlog, now);
        if self.by_operator {
            return None;
        }
        let emergency = entered(&load, &self.emergency);
        match self.state {
            State::Running | State::Dropping if emergency.is_some() => {
                self.change(State::Emergency, now, emergency.unwrap_or_default())
            }
            State::Running => {
                let cause = entered(&load, &self.dropping)?;
                self.change(State::Dropping, now, cause)
            }
            State::Dropping if left(inputs, &self.dropping) => self.relent(State::Running, inputs, now),
            State::Emergency if left(inputs, &self.emergency) => self.relent(State::Dropping, inputs, now),
            _ => None,
        }
    }

    /// The transition to a milder state, if it is time for one.
    fn relent(&mut self, to: State, inputs: &Inputs, now: Nanos) -> Option<Transition> {
        let held_ns = now.saturating_sub(self.since_ns);
        // The demand is an estimate, since shed events may be cheap to process. So it cannot hold a state for ever.
        let (limit, demand) = (self.readmit_percent, inputs.demand_percent);
        let fits = limit == 0 || demand <= limit;
        let tries = held_ns >= self.dwell_ns.saturating_mul(TRY_AFTER_DWELLS);
        if held_ns < self.dwell_ns || !(fits || tries) {
            return None;
        }
        let cause = match limit {
            0 => String::new(),
            _ if fits => format!(", demand_percent {demand} within {limit}"),
            _ => format!(", demand_percent {demand} above {limit}, tried anyway after a long dwell"),
        };
        self.change(to, now, format!("all inputs at or below their leave thresholds{cause}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;

    const SECOND: Nanos = 1_000_000_000;

    fn controller() -> Controller {
        let mut config = Config::default().control;
        config.dwell = std::time::Duration::from_secs(1);
        config.dropping.queue_depth_percent = Some(Threshold { enter: 80, leave: 40 });
        config.emergency.queue_depth_percent = Some(Threshold { enter: 95, leave: 60 });
        Controller::new(&config)
    }

    fn depth(percent: u32) -> Inputs {
        Inputs { queue_depth_percent: percent, ..Inputs::default() }
    }

    #[test]
    fn enters_high_and_leaves_low() {
        let mut controller = controller();
        assert_eq!(controller.evaluate(&depth(79), 2 * SECOND), None);
        let entered = controller.evaluate(&depth(80), 2 * SECOND).unwrap();
        assert_eq!((entered.from, entered.to), (State::Running, State::Dropping));
        assert!(entered.cause.contains("queue_depth_percent 80 reached 80"), "{}", entered.cause);
        assert_eq!(controller.evaluate(&depth(41), 4 * SECOND), None, "between leave and enter nothing moves");
        assert_eq!(controller.evaluate(&depth(40), 4 * SECOND).unwrap().to, State::Running);
    }

    #[test]
    fn a_state_is_left_when_the_shed_load_would_fit() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), 2 * SECOND).is_some());
        let demand = |percent| Inputs { demand_percent: percent, ..Inputs::default() };
        assert_eq!(controller.evaluate(&demand(81), 10 * SECOND), None);
        let left = controller.evaluate(&demand(80), 10 * SECOND).unwrap();
        assert!(left.to == State::Running && left.cause.contains("demand_percent 80 within 80"), "{}", left.cause);
        assert!(controller.evaluate(&depth(80), 11 * SECOND).is_some());
        assert_eq!(controller.evaluate(&demand(1000), 71 * SECOND - 1), None);
        let tried = controller.evaluate(&demand(1000), 71 * SECOND).unwrap();
        assert!(tried.to == State::Running && tried.cause.contains("tried anyway"), "{}", tried.cause);
        controller.readmit_percent = 0;
        assert!(controller.evaluate(&depth(80), 72 * SECOND).is_some());
        assert!(controller.evaluate(&demand(1000), 73 * SECOND).is_some(), "off");
    }

    #[test]
    fn a_harsher_state_does_not_wait_for_the_dwell_time() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), 0).is_some());
        assert_eq!(controller.evaluate(&depth(95), 1).unwrap().to, State::Emergency);
    }

    #[test]
    fn holds_each_state_for_the_dwell_time() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), 2 * SECOND).is_some());
        assert_eq!(controller.evaluate(&depth(0), 3 * SECOND - 1), None);
        assert!(controller.evaluate(&depth(0), 3 * SECOND).is_some());
    }

    #[test]
    fn emergency_is_left_by_way_of_dropping() {
        let mut controller = controller();
        assert_eq!(controller.evaluate(&depth(95), 2 * SECOND).unwrap().to, State::Emergency);
        assert_eq!(controller.evaluate(&depth(0), 4 * SECOND).unwrap().to, State::Dropping);
        assert_eq!(controller.evaluate(&depth(0), 6 * SECOND).unwrap().to, State::Running);
    }

    #[test]
    fn a_backlog_is_shed_only_when_it_overflows_or_lasts() {
        let state_after = |steps: &[(Nanos, Backlog)], inputs: Inputs| {
            let mut controller = controller();
            for (second, backlog) in steps {
                controller.evaluate_backlog(&inputs, *backlog, second * SECOND);
            }
            controller.state()
        };
        use Backlog::{Absorbed, Overloaded, Stalled, Waiting};
        let losing = Inputs { loss_per_million: 100_000, ..depth(99) };
        assert_eq!(state_after(&[(1, Stalled), (100, Stalled)], losing), State::Running);
        assert_eq!(state_after(&[(1, Waiting), (100, Waiting)], depth(99)), State::Running);
        assert_eq!(
            state_after(&[(1, Absorbed), (4, Waiting), (5, Absorbed), (9, Absorbed)], depth(99)),
            State::Running
        );
        assert_eq!(state_after(&[(1, Absorbed), (6, Absorbed)], depth(80)), State::Dropping);
        assert_eq!(state_after(&[(1, Waiting), (1, Overloaded)], depth(99)), State::Emergency);
        assert_eq!(state_after(&[(1, Waiting)], losing), State::Dropping);
    }

    #[test]
    fn an_operators_state_stays() {
        let mut controller = controller();
        assert_eq!(controller.set_by_operator(State::Paused, SECOND).unwrap().to, State::Paused);
        assert_eq!(controller.evaluate(&depth(99), 9 * SECOND), None);
        assert_eq!(controller.set_by_operator(State::Running, 9 * SECOND).unwrap().to, State::Running);
        assert!(controller.evaluate(&depth(99), 11 * SECOND).is_some());
    }
}
