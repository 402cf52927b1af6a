//! The observations that are made at each control interval, for the log and the report. None affects the data path.

mod event_log;
mod feeds;
mod frame_gaps;
mod lookups;
mod losses;
mod refused_senders;
mod senders;
mod shared_ports;
pub(super) mod traffic;
mod unknown_senders;

use eventstream_config::Config;
use eventstream_core::queue::spsc;
use eventstream_core::runtime::clock::Nanos;
use eventstream_dispatch::TrafficSample;
use eventstream_ingest::inputs::Stage;
use eventstream_metrics::Counter;
use eventstream_nic::SteerProgram;

use self::event_log::LogWatch;
use self::feeds::FeedWatch;
use self::lookups::LookupWatch;
use self::refused_senders::RefusedSenders;
use self::senders::SenderWatch;
use self::shared_ports::SharedPorts;
use self::traffic::TrafficMeter;
use self::unknown_senders::UnknownSenders;
use super::ControlPlane;
use super::pipeline::Pipeline;
use crate::health::Monitor;

#[derive(Default)]
pub(super) struct Watches {
    unknown_senders: UnknownSenders,
    refused_senders: RefusedSenders,
    pub senders: SenderWatch,
    pub shared_ports: SharedPorts,
    pub feeds: FeedWatch,
    pub traffic: TrafficMeter,
    pub log: LogWatch,
    pub lookups: LookupWatch,
    pub health: Monitor,
}

impl Watches {
    pub fn new(samples: Vec<spsc::Consumer<TrafficSample>>) -> Self {
        Self { traffic: TrafficMeter::new(samples), ..Self::default() }
    }

    /// Collects the last counts after a drain, and saves the senders unless the next run gets them in memory.
    pub fn close(&mut self, plane: &ControlPlane, config: &Config, pipeline: &mut Pipeline) {
        let (table, is_handed_over) = (pipeline.inputs.table(), plane.run.descriptors.is_handed_over());
        self.senders.close(plane, config, &table);
        let stage = if is_handed_over { Stage::HandedOver } else { Stage::Ended };
        self.feeds.review(plane, plane.run.clock.now(), stage);
        pipeline.background.ids.iter_mut().for_each(|ids| ids.close());
        if let Some(file) = pipeline.background.senders.take().filter(|_| !is_handed_over) {
            file.close(&table);
        }
    }

    pub fn look(
        &mut self,
        plane @ ControlPlane { services, observers, .. }: &ControlPlane,
        pipeline: &mut Pipeline,
        now: Nanos,
    ) {
        self.unknown_senders.log_new(services.inputs.unknown().take(), services.ports.udp);
        let mut refused = pipeline.inputs.senders.refused_sources();
        refused.extend(pipeline.interface.programs().flat_map(SteerProgram::refused_sources));
        SenderWatch::note_refused(&pipeline.inputs.table(), &refused);
        self.refused_senders.log_new(refused);
        self.feeds.review(plane, now, Stage::Running);
        self.traffic.look(now);
        if observers.pktgen().collect().is_some_and(|run| !run.is_finished) {
            // Its loss is known only while the other queues report that they receive nothing.
            pipeline.runners.wake();
        }
        let appended_count = observers.sum(Counter::LOG_RECORDS_APPENDED);
        self.log.look(observers.is_log_awaited(), appended_count, now);
        pipeline.background.ids.iter_mut().for_each(|ids| ids.look(appended_count));
    }
}
