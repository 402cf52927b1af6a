//! Sets the state from an operator's command, or from the thresholds that the user has configured. By default there
//! are none, and the [data path](eventstream_core::overload) sheds only the excess.
//!
//! The controller escalates when any input reaches its `enter` threshold, with an [`Urgency`] that tells overloads from
//! bursts and stalls. It de-escalates after the dwell time, once all inputs are at or below their `leave` thresholds.
//! There must also be capacity for the events being shed, because these states keep the queues short at any load. If an
//! operator sets the state, it stays in effect until the operator clears it.

use eventstream_config::{Control, Threshold, Thresholds};
use eventstream_core::runtime::State;
use eventstream_core::runtime::clock::Nanos;

/// The load measured over one interval, in the units of the configured thresholds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Inputs {
    /// Fill level of the fullest queue, in percent.
    pub queue_depth_percent: u32,
    /// Usage of the fullest frame pool, in percent.
    pub pool_used_percent: u32,
    /// Longest time that an event waited for its handler, in milliseconds.
    pub worker_latency_ms: u32,
    /// Number of events that overflowed a queue or pool in the last interval, per million accepted.
    pub loss_per_million: u32,
    /// Estimated utilization of the busiest data thread in the last interval if no events had been shed, in percent.
    pub demand_percent: u32,
}

/// A state transition and its cause, for logging.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Transition {
    /// The new state.
    pub to: State,
    /// The reason, as it is logged.
    pub cause: String,
}

/// How soon a threshold that has been reached takes effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Urgency {
    /// A worker is stalled, so shedding other workers' events would not help.
    Never,
    /// A burst also raises queue depth, pool usage and latency, so these must stay high for the burst time.
    AfterBurst,
    /// The engine is already shedding.
    Immediate,
}

/// Number of dwell periods after which the controller de-escalates even if the estimated demand is still too high.
const TRY_AFTER_DWELLS: Nanos = 60;

/// The overload state machine. Owned by the control thread.
#[derive(Debug)]
pub(crate) struct Controller {
    dropping: Thresholds,
    emergency: Thresholds,
    dwell_ns: Nanos,
    readmit_percent: u32,
    state: State,
    since_ns: Nanos,
    by_operator: bool,
    burst_ns: Nanos,
    /// The time at which the load first exceeded the `enter` threshold of a more severe state. Reset to `None` when the
    /// load falls below the threshold or a worker stalls.
    exceeded_since: Option<Nanos>,
}

/// Returns the name, value and threshold of each input, for one state's thresholds.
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
    /// Creates a controller in the state `Running`.
    pub fn new(config: &Control) -> Self {
        let defaults = Control::default();
        Self {
            dropping: config.dropping.without(defaults.dropping),
            emergency: config.emergency.without(defaults.emergency),
            dwell_ns: config.dwell.as_nanos() as Nanos,
            readmit_percent: config.readmit_percent,
            state: State::Running,
            since_ns: 0,
            by_operator: false,
            burst_ns: config.burst.as_nanos() as Nanos,
            exceeded_since: None,
        }
    }

    /// Applies new thresholds after a reload. The current state is unchanged.
    pub fn configure(&mut self, config: &Control) {
        let Self { dropping, emergency, dwell_ns, readmit_percent, .. } = Self::new(config);
        *self = Self { dropping, emergency, dwell_ns, readmit_percent, ..*self };
    }

    /// Sets the state on behalf of an operator. Setting RUNNING returns control to the thresholds.
    pub fn set_by_operator(&mut self, state: State, now: Nanos) -> Option<Transition> {
        self.by_operator = state != State::Running;
        self.change(state, now, "operator".into())
    }

    fn change(&mut self, to: State, now: Nanos, cause: String) -> Option<Transition> {
        (std::mem::replace(&mut self.state, to) != to).then(|| {
            self.since_ns = now;
            Transition { to, cause }
        })
    }

    /// Returns a copy of `inputs` with the values that must not cause escalation set to zero. During a burst, only the
    /// loss rate is kept. While a worker is stalled, all values are zero.
    fn discount_burst(&mut self, inputs: &Inputs, urgency: Urgency, now: Nanos) -> Inputs {
        let is_exceeded = entered(inputs, &self.emergency).is_some()
            || (self.state == State::Running && entered(inputs, &self.dropping).is_some());
        self.exceeded_since = (is_exceeded && urgency != Urgency::Never).then(|| self.exceeded_since.unwrap_or(now));
        let is_sustained = self.exceeded_since.is_some_and(|since| now.saturating_sub(since) >= self.burst_ns);
        if is_sustained || urgency == Urgency::Immediate {
            *inputs
        } else if urgency == Urgency::Never {
            Inputs::default()
        } else {
            Inputs { loss_per_million: inputs.loss_per_million, ..Inputs::default() }
        }
    }

    /// Compares the inputs with the thresholds, and returns the transition if the state changes.
    pub(crate) fn evaluate(&mut self, inputs: &Inputs, urgency: Urgency, now: Nanos) -> Option<Transition> {
        let load = self.discount_burst(inputs, urgency, now);
        if self.by_operator {
            return None;
        }
        match self.state {
            State::Running | State::Dropping if let Some(cause) = entered(&load, &self.emergency) => {
                self.change(State::Emergency, now, cause)
            }
            State::Running => self.change(State::Dropping, now, entered(&load, &self.dropping)?),
            State::Dropping if left(inputs, &self.dropping) => self.de_escalate(State::Running, inputs, now),
            State::Emergency if left(inputs, &self.emergency) => self.de_escalate(State::Dropping, inputs, now),
            _ => None,
        }
    }

    /// De-escalates to `to` if the dwell time and the estimated demand allow it.
    fn de_escalate(&mut self, to: State, inputs: &Inputs, now: Nanos) -> Option<Transition> {
        let held_ns = now.saturating_sub(self.since_ns);
        // Demand is only an estimate, since the shed events may be cheap to process. It must not block de-escalation
        // forever.
        let (limit, demand) = (self.readmit_percent, inputs.demand_percent);
        let fits = limit == 0 || demand <= limit;
        let tries = held_ns >= self.dwell_ns.saturating_mul(TRY_AFTER_DWELLS);
        if held_ns < self.dwell_ns || !(fits || tries) {
            return None;
        }
        let cause = match limit {
            0 => String::new(),
            _ if fits => format!(", demand_percent {demand} within {limit}"),
            _ => format!(", demand_percent {demand} above {limit}, tried anyway after a long time in this state"),
        };
        self.change(to, now, format!("all inputs at or below their leave thresholds{cause}"))
    }
}

#[cfg(test)]
mod tests {
    use eventstream_config::Config;

    use super::*;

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
        assert_eq!(controller.evaluate(&depth(79), Urgency::Immediate, 2 * SECOND), None);
        assert_eq!(controller.state, State::Running);
        let entered = controller.evaluate(&depth(80), Urgency::Immediate, 2 * SECOND).unwrap();
        assert_eq!(entered.to, State::Dropping);
        assert!(entered.cause.contains("queue_depth_percent 80 reached 80"), "{}", entered.cause);
        assert_eq!(
            controller.evaluate(&depth(41), Urgency::Immediate, 4 * SECOND),
            None,
            "the state does not change between the leave and enter thresholds"
        );
        assert_eq!(controller.evaluate(&depth(40), Urgency::Immediate, 4 * SECOND).unwrap().to, State::Running);
    }

    #[test]
    fn a_state_is_left_when_the_shed_load_would_fit() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), Urgency::Immediate, 2 * SECOND).is_some());
        let demand = |percent| Inputs { demand_percent: percent, ..Inputs::default() };
        assert_eq!(controller.evaluate(&demand(81), Urgency::Immediate, 10 * SECOND), None);
        let left = controller.evaluate(&demand(80), Urgency::Immediate, 10 * SECOND).unwrap();
        assert!(left.to == State::Running && left.cause.contains("demand_percent 80 within 80"), "{}", left.cause);
        assert!(controller.evaluate(&depth(80), Urgency::Immediate, 11 * SECOND).is_some());
        assert_eq!(controller.evaluate(&demand(1000), Urgency::Immediate, 71 * SECOND - 1), None);
        let tried = controller.evaluate(&demand(1000), Urgency::Immediate, 71 * SECOND).unwrap();
        assert!(tried.to == State::Running && tried.cause.contains("tried anyway"), "{}", tried.cause);
        controller.readmit_percent = 0;
        assert!(controller.evaluate(&depth(80), Urgency::Immediate, 72 * SECOND).is_some());
        assert!(controller.evaluate(&demand(1000), Urgency::Immediate, 73 * SECOND).is_some(), "off");
    }

    #[test]
    fn a_harsher_state_does_not_wait_for_the_dwell_time() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), Urgency::Immediate, 0).is_some());
        assert_eq!(controller.evaluate(&depth(95), Urgency::Immediate, 1).unwrap().to, State::Emergency);
    }

    #[test]
    fn holds_each_state_for_the_dwell_time() {
        let mut controller = controller();
        assert!(controller.evaluate(&depth(80), Urgency::Immediate, 2 * SECOND).is_some());
        assert_eq!(controller.evaluate(&depth(0), Urgency::Immediate, 3 * SECOND - 1), None);
        assert!(controller.evaluate(&depth(0), Urgency::Immediate, 3 * SECOND).is_some());
    }

    #[test]
    fn emergency_is_left_by_way_of_dropping() {
        let mut controller = controller();
        assert_eq!(controller.evaluate(&depth(95), Urgency::Immediate, 2 * SECOND).unwrap().to, State::Emergency);
        assert_eq!(controller.evaluate(&depth(0), Urgency::Immediate, 4 * SECOND).unwrap().to, State::Dropping);
        assert_eq!(controller.evaluate(&depth(0), Urgency::Immediate, 6 * SECOND).unwrap().to, State::Running);
    }

    #[test]
    fn a_threshold_applies_once_it_lasts_or_the_engine_sheds() {
        let state_after = |steps: &[(Nanos, Urgency)]| {
            let mut controller = controller();
            for (second, urgency) in steps {
                controller.evaluate(&depth(80), *urgency, second * SECOND);
            }
            controller.state
        };
        use Urgency::{AfterBurst, Immediate, Never};
        assert_eq!(state_after(&[(1, Never), (100, Never)]), State::Running);
        assert_eq!(state_after(&[(1, AfterBurst), (4, Never), (5, AfterBurst), (9, AfterBurst)]), State::Running);
        assert_eq!(state_after(&[(1, AfterBurst), (6, AfterBurst)]), State::Dropping);
        assert_eq!(state_after(&[(1, AfterBurst), (1, Immediate)]), State::Dropping);
    }

    #[test]
    fn default_thresholds_count_as_unset() {
        let inputs =
            Inputs { pool_used_percent: 100, worker_latency_ms: 9999, loss_per_million: 999_999, ..depth(100) };
        assert_eq!(Controller::new(&Config::default().control).evaluate(&inputs, Urgency::Immediate, SECOND), None);
    }

    #[test]
    fn an_operators_state_stays() {
        let mut controller = controller();
        assert_eq!(controller.set_by_operator(State::Paused, SECOND).unwrap().to, State::Paused);
        assert_eq!(controller.evaluate(&depth(99), Urgency::Immediate, 9 * SECOND), None);
        assert_eq!(controller.set_by_operator(State::Running, 9 * SECOND).unwrap().to, State::Running);
        assert!(controller.evaluate(&depth(99), Urgency::Immediate, 11 * SECOND).is_some());
    }
}
