//! The control thread. It evaluates the engine's load at a fixed interval and updates the overload state. Between
//! evaluations it runs tasks that other threads submit.

use std::sync::Arc;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use eventstream_core::memory::trim_heap;
use eventstream_core::runtime::clock::Pacer;
use eventstream_core::runtime::threads::{self, ThreadWork};

use super::ControlPlane;
use super::tasks::ControlTask;
use crate::engine::EngineError;
use crate::topology;

const LOG_TARGET: &str = "eventstream::engine::control_loop";
/// Long enough that faulting in the pages of reused buffers again costs little.
const TRIM_INTERVAL: Duration = Duration::from_secs(10);

pub(in crate::engine) fn spawn(
    plane: Arc<ControlPlane>,
    tasks: Receiver<ControlTask>,
) -> Result<JoinHandle<()>, EngineError> {
    let run = move || {
        if let Err(error) = topology::confine(&plane.run.plan.control_cpus) {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot keep the control thread off the data threads' CPUs; latency may increase"
            );
        }
        threads::begin(ThreadWork::Control);
        let mut pacer = Pacer::new(plane.run.clock.clone());
        let mut trimmed = Instant::now();
        while !plane.tasks.is_stopped() {
            if let Some(lost_ns_per_s) = pacer.look() {
                tracing::warn!(
                    target: LOG_TARGET,
                    lost_ns_per_s,
                    "the CPU's time-stamp counter is drifting from the kernel clock; the drift is corrected \
                     periodically, but event timestamps may be off by the amount shown"
                );
            }
            plane.evaluate(plane.run.clock.now());
            if trimmed.elapsed() >= TRIM_INTERVAL {
                trim_heap();
                trimmed = Instant::now();
            }
            let next = Instant::now() + plane.lock().config.control.evaluate;
            while let Ok(task) = tasks.recv_timeout(next.saturating_duration_since(Instant::now())) {
                task();
                if plane.tasks.is_stopped() {
                    break;
                }
            }
        }
    };
    std::thread::Builder::new()
        .name("control".into())
        .spawn(run)
        .map_err(|error| EngineError(format!("cannot start the control thread: {error}")))
}
