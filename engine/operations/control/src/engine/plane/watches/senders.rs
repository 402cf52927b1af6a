//! Updates the inputs' [sender lists](eventstream_collect::senders), and decides how much time counts as a sender's
//! silence.
//!
//! - **Thread**: the control thread. Any thread may list and forget senders.
//! - **Invariant**: time counts only to the extent that the engine would have heard the sender.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use eventstream_collect::decoding::unix_now_ns;
use eventstream_collect::senders::Interval;
use eventstream_config::{Config, Input};
use eventstream_ingest::inputs::{InputEntry, InputTable};
use eventstream_nic::SourceRefusal;

use crate::engine::plane::pipeline::Pipeline;
use crate::engine::plane::{Control, ControlPlane, Nanos};
use crate::engine::wait_until;

const UPDATE_INTERVAL_NS: Nanos = 450_000_000;
/// If an update is later than this, the whole process has been suspended.
const SUSPENDED_S: f32 = 3.0;
/// Time that a TCP sender has to reconnect after an interruption. rsyslog tries every 30 s.
const RECONNECT_S: f32 = 60.0;
/// Time for which a request to forget senders waits for the disk.
const SAVE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub(crate) struct SenderWatch {
    updated_ns: Nanos,
    /// The datagrams that the agents had read, and that the kernel had dropped, at that time.
    datagrams: (u64, u64),
    /// The inputs at that time, if the engine has been accepting their messages ever since.
    inputs: Option<Arc<InputTable>>,
    /// The settings of `listen.udp_port` at that time.
    frame_port: Option<Input>,
}

impl SenderWatch {
    /// Records the senders whose datagrams the rate limit has dropped. It applies to all UDP inputs together.
    pub fn note_refused(table: &InputTable, refused: &[(SourceRefusal, IpAddr)]) {
        for (_, address) in refused.iter().filter(|(why, _)| *why == SourceRefusal::Rate) {
            let udp = table.with_frame_port().filter(|entry| entry.input.udp_port.is_some());
            udp.for_each(|entry| entry.totals.senders.list().note_rate_limited(*address, unix_now_ns()));
        }
    }

    pub fn look(&mut self, plane: &ControlPlane, config: &Config, pipeline: &mut Pipeline, is_log_stalled: bool) {
        let table = pipeline.inputs.table();
        if plane.run.clock.now() >= self.updated_ns + UPDATE_INTERVAL_NS {
            self.update(plane, config, &table, is_log_stalled);
        }
        if !plane.run.state.get().takes_in() {
            self.inputs = None;
        }
        pipeline.background.senders.iter_mut().for_each(|file| file.save_if_due(&table));
    }

    /// Collects the last counts after a drain.
    pub fn close(&mut self, plane: &ControlPlane, config: &Config, table: &Arc<InputTable>) {
        self.inputs = None;
        self.update(plane, config, table, false);
    }

    fn update(&mut self, plane: &ControlPlane, config: &Config, table: &Arc<InputTable>, is_log_stalled: bool) {
        let (now, unix_ns, observers) = (plane.run.clock.now(), unix_now_ns(), &plane.observers);
        let elapsed_s = now.saturating_sub(std::mem::replace(&mut self.updated_ns, now)) as f32 / 1e9;
        let is_suspended = elapsed_s > SUSPENDED_S + config.control.evaluate.as_secs_f32();
        let before = self.inputs.replace(table.clone()).filter(|_| !is_suspended);
        let frame_port = config.native_input();
        let frame_port_before = self.frame_port.replace(frame_port.clone()).filter(|_| before.is_some());
        let running_s = if plane.liveness.hung_threads().is_empty() { elapsed_s } else { 0.0 };
        let udp_s = running_s * self.share_read(plane);
        // Backpressure keeps a TCP sender's messages in its socket.
        let is_held_up = is_log_stalled || observers.has_stall() || observers.stalled_links() > 0;
        let tcp_s = if is_held_up || !observers.disk.list().is_empty() { 0.0 } else { running_s };
        let inputs = table.configured().iter().map(|InputEntry { input, totals, .. }| {
            let mut earlier = before.iter().flat_map(|before| before.configured());
            (&**input, earlier.find(|entry| Arc::ptr_eq(&entry.totals, totals)).map(|entry| &*entry.input), totals)
        });
        let frame_port = table.frame_port().map(|entry| (&frame_port, frame_port_before.as_ref(), &entry.totals));
        for (input, earlier, totals) in inputs.chain(frame_port) {
            let mut list = totals.senders.list();
            if earlier.is_none_or(|earlier| earlier.allow != input.allow) {
                list.forget(&totals.senders.table, |address, _| !input.allow.contains(address), unix_ns);
            }
            let (listening_s, grace_s) = if input.udp_port.is_some() { (udp_s, 0.0) } else { (tcp_s, RECONNECT_S) };
            let has_listened = earlier.map(Input::port) == Some(input.port());
            if !has_listened {
                list.interrupt(grace_s);
            }
            let listening_s = if has_listened { listening_s } else { 0.0 };
            let silent_after_s = input.report_silence.then_some(config.senders.silent_after.as_secs_f32());
            // An exporter in this snapshot has already been counted in the table.
            let lossy = totals.decoding.get().map(|state| state.exporter_losses()).unwrap_or_default();
            list.update(&totals.senders.table, Interval { unix_ns, listening_s, silent_after_s });
            list.add_exporter_losses(&lossy, unix_ns);
        }
    }

    /// Returns the share of the datagrams since the last call that the kernel has not dropped.
    fn share_read(&mut self, plane: &ControlPlane) -> f32 {
        let agents = plane.observers.ingest();
        let now = (agents.iter().map(|agent| agent.datagrams).sum(), agents.iter().map(|agent| agent.dropped).sum());
        let before = std::mem::replace(&mut self.datagrams, now);
        let (read, dropped) = (now.0.saturating_sub(before.0), now.1.saturating_sub(before.1));
        if dropped == 0 { 1.0 } else { read as f32 / (read + dropped) as f32 }
    }
}

impl Control {
    /// Returns the current inputs.
    pub fn inputs(&self) -> Arc<InputTable> {
        self.0.services.inputs.load()
    }

    /// Saves the senders in the data directory, if there is one, and waits for the result.
    pub fn save_senders(&self) -> Result<(), String> {
        let request =
            self.0.on_control_thread(|plane| Some(plane.lock().pipeline.background.senders.as_mut()?.request_save()));
        let Some(request) = request else { return Ok(()) };
        let outcome = || {
            let pipeline = &mut self.0.lock().pipeline;
            let file = pipeline.background.senders.as_ref()?;
            (!file.has_saved(request))
                .then(|| file.saver.error.clone().unwrap_or_else(|| "the disk is slow".to_owned()))
        };
        wait_until(SAVE_TIMEOUT + self.config().control.evaluate, || outcome().is_none());
        outcome().map_or(Ok(()), Err)
    }
}
