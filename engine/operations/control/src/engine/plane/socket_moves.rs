//! Moves an input's senders to other sockets without reordering their datagrams, after a restart or a reload.
//!
//! A sender's new socket must not be read until its old one has been, but most sockets are both. All senders therefore
//! pass through one *interim* socket:
//!
//! 1. The interim socket receives everything, and is held. The others are read, and their events are logged.
//! 2. The port gets its lasting rule, and the others are held. The interim socket is read, and its events are logged.
//! 3. All sockets are read.
//!
//! - **Thread**: control.
//! - **Overload**: losing datagrams is worse than reordering them, so a step stops early if a held socket fills up.

use std::sync::mpsc::{self, Sender, TryRecvError};
use std::time::{Duration, Instant};

use eventstream_config::Input;
use eventstream_ingest::udp::UdpChange;
use eventstream_nic::{SocketHandle, Spread};

use super::{ControlPlane, ControlState, LogBarrier, Pipeline};
use crate::engine::wait_until;
use crate::engine::wiring::udp_sockets::{input_rule, spread};

const LOG_TARGET: &str = "eventstream::engine::udp_sockets";

/// Maximum duration of each wait. A restart admits its TCP clients only afterwards.
const TIMEOUT: Duration = Duration::from_secs(3);
/// Fill level at which a socket is no longer held.
const HELD_LEVEL_MAX: f32 = 0.75;
/// Longest wait for the agents' counters between two checks of that level.
const COUNTERS_TIMEOUT: Duration = Duration::from_millis(25);
/// Time for a datagram that the previous rule has assigned on another core to reach its socket.
const RULE_PAUSE: Duration = Duration::from_millis(1);

struct MovingPort {
    number: u16,
    /// The position of the interim socket. The first is avoided, because it has the backlog of a restart.
    interim: usize,
    sockets: Vec<SocketHandle>,
}

#[derive(Clone, Copy)]
enum Held {
    Interim,
    Others,
    Nothing,
}

impl Held {
    fn includes(self, port: &MovingPort, position: usize) -> bool {
        match self {
            Self::Interim => position == port.interim,
            Self::Others => position != port.interim && port.sockets.len() > 1,
            Self::Nothing => false,
        }
    }
}

/// The ports whose senders are moving.
#[must_use = "the interim sockets are held until `finish` is called"]
pub(super) struct SocketMoves(Vec<MovingPort>);

impl SocketMoves {
    /// Gives each input its number of sockets, and starts the first step where senders will move. In a restart,
    /// `retiring` lists the ports that have inherited sockets to drain and close.
    pub fn start(plane: &ControlPlane, guarded: &mut ControlState, retiring: Option<&[u16]>) -> Self {
        let ControlState { config, pipeline, .. } = guarded;
        let layout = pipeline.inputs.layout;
        let mut moves = Self(Vec::new());
        let mut inputs: Vec<&Input> = Vec::new();
        let running = config.inputs.iter().filter(|input| !pipeline.inputs.down.contains(input));
        for input in running.filter(|input| input.takes_unicast(&config.inputs)) {
            let number = input.port();
            let count = layout.count_for(input, &config.inputs);
            let sockets = plane.run.descriptors.input_sockets(number);
            let Some(first) = sockets.first() else { continue };
            let has_new_rule = |retiring: &[u16]| retiring.contains(&number) || layout.is_by_address && count > 1;
            if sockets.len() != count || retiring.is_some_and(has_new_rule) {
                moves.0.push(MovingPort { number, interim: usize::from(count > 1), sockets });
                inputs.push(input);
            } else if retiring.is_some() {
                // A run that crashed has left its program.
                spread(first, Spread::ByPort);
            }
        }
        if inputs.is_empty() {
            return moves;
        }
        moves.hold(pipeline, Held::Interim);
        for (port, input) in moves.0.iter_mut().zip(inputs) {
            if port.sockets.len() > layout.count_for(input, &config.inputs) {
                pipeline.inputs.keep_first_socket(port.number);
            } else if let Err(error) = pipeline.inputs.add_sockets(config, input, Spread::Only(port.interim)) {
                tracing::warn!(
                    target: LOG_TARGET, input = %input.name, %error,
                    "cannot add sockets to an input, so fewer threads read it until the engine is stopped and started"
                );
            }
            port.sockets = plane.run.descriptors.input_sockets(port.number);
        }
        moves
    }

    /// Completes the steps. The agents must have been told to read their sockets, including the retiring ones.
    pub fn finish(self, plane: &ControlPlane, pipeline: &Pipeline) {
        if self.0.is_empty() {
            return;
        }
        let mut is_in_order = self.catch_up(plane, pipeline, Held::Interim) && self.hold(pipeline, Held::Others);
        for port in &self.0 {
            spread(&port.sockets[0], input_rule(pipeline.inputs.layout, port.sockets.len()));
        }
        is_in_order = is_in_order && self.catch_up(plane, pipeline, Held::Others);
        self.hold(pipeline, Held::Nothing);
        if !is_in_order {
            tracing::warn!(
                target: LOG_TARGET,
                "senders moved to other sockets before their backlog was logged, so some events may be out of order; \
                 raise udp.receive_buffer_bytes, or check the disk"
            );
        }
    }

    fn hold(&self, pipeline: &Pipeline, held: Held) -> bool {
        self.request(pipeline, held, &|position, done| {
            let ports = self.0.iter().filter(|port| held.includes(port, position));
            UdpChange::HoldPorts(ports.map(|port| port.number).collect(), done)
        })
    }

    /// Waits until all that is now in the sockets that are not `held` is logged and copied. Returns whether it is.
    fn catch_up(&self, plane: &ControlPlane, pipeline: &Pipeline, held: Held) -> bool {
        std::thread::sleep(RULE_PAUSE);
        let ports = Vec::from_iter(self.0.iter().map(|port| port.number));
        if !self.request(pipeline, held, &|_, done| UdpChange::CatchUp(ports.clone(), done)) {
            return false;
        }
        let mut barrier = LogBarrier::Queues(Instant::now());
        let refresh = || pipeline.runners.wait_for_counters(COUNTERS_TIMEOUT);
        let are_copied = pipeline.inputs.copies.barrier();
        self.wait(held, || barrier.wait_with(plane, Duration::ZERO, &refresh)) && self.wait(held, are_copied)
    }

    /// Sends a step to the UDP agent at each position. Returns whether all have completed it.
    fn request(&self, pipeline: &Pipeline, held: Held, step: &dyn Fn(usize, Sender<()>) -> UdpChange) -> bool {
        let (done, completion) = mpsc::channel();
        for (position, agent) in pipeline.inputs.agents.udp.iter().enumerate() {
            agent.push(step(position, done.clone()));
        }
        drop(done);
        self.wait(held, || {
            pipeline.runners.wake();
            completion.try_recv() == Err(TryRecvError::Disconnected)
        })
    }

    /// Polls `condition` for as long as the `held` sockets allow, and returns its last result.
    fn wait(&self, held: Held, mut condition: impl FnMut() -> bool) -> bool {
        let is_filling_up = |port: &MovingPort| {
            let mut sockets = port.sockets.iter().enumerate().filter(|(position, _)| held.includes(port, *position));
            sockets.any(|(_, socket)| socket.fill_level().is_ok_and(|level| level > HELD_LEVEL_MAX))
        };
        let mut is_met = false;
        wait_until(TIMEOUT, || {
            is_met = condition();
            is_met || self.0.iter().any(is_filling_up)
        });
        is_met
    }
}
