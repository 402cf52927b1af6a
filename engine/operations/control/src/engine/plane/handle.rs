//! The public handle to a running engine.

use std::process::{Child, Command};
use std::sync::Arc;

use eventstream_client::{Error as PublishError, Publisher};
use eventstream_collect::decoding::DecodingHub;
use eventstream_config::{Config, Input};
use eventstream_core::runtime::State;
use eventstream_metrics::{Ledger, MemoryReport, NapiReport, QueueReport, Report};
use eventstream_replication::NodeLink;
use eventstream_search::Searches;
use eventstream_server::access::{AccessControl, PeerRule};
use eventstream_server::publish;
use eventstream_server::tls::{TlsTasks, TlsThreads};
use eventstream_storage::LetterControl;
use eventstream_subscribe::{Events, NameControl, SubscribeError, Subscription};

use super::{ControlPlane, LOG_TARGET, reload, reporting};
use crate::engine::Ports;
use crate::engine::wiring::down_inputs::{port_of, table_errors};
use crate::health::OwnBridge;
use crate::topology::Plan;

/// A handle for monitoring and controlling a running engine.
#[derive(Clone)]
pub struct Control(pub(in crate::engine) Arc<ControlPlane>);

/// The reason why a reload was rejected. A rejected reload changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct ReloadError(pub String);

impl Control {
    /// Returns a snapshot of the engine's metrics, including the ledger.
    pub fn report(&self) -> Report {
        self.0.on_control_thread_if_steered(|plane| reporting::report(plane, &mut plane.lock()))
    }

    /// Returns a snapshot of the ledger. It may not balance while events are in flight.
    pub fn ledger(&self) -> Ledger {
        self.0.on_control_thread_if_steered(|plane| reporting::ledger(plane, &mut plane.lock()))
    }

    /// Returns the engine's current state.
    pub fn state(&self) -> State {
        self.0.run.reported_state()
    }

    /// Sets the engine's state on behalf of an operator. Fails for `Draining`; use
    /// [`Engine::drain`](super::Engine::drain) instead.
    pub fn set_state(&self, state: State) -> Result<(), String> {
        self.0.on_control_thread_if_steered(move |plane| {
            let guarded = &mut *plane.lock();
            guarded.states.set_by_operator(plane, &mut guarded.pipeline, state)
        })
    }

    /// Applies the reloadable settings in `config`. Returns the changed settings that require a restart.
    pub fn reload(&self, config: Config) -> Result<Vec<String>, ReloadError> {
        self.reload_after(config, &mut |_| Ok(())).map(|reloaded| reloaded.restart_keys)
    }

    /// Like [`reload`](Self::reload), but calls `prepare` once the tables are loaded, just before the inputs switch.
    pub fn reload_after(
        &self,
        mut config: Config,
        prepare: &mut dyn FnMut(&Config) -> Result<(), String>,
    ) -> Result<reload::Reloaded, ReloadError> {
        config.validate().map_err(|errors| ReloadError(errors.to_string()))?;
        // Large tables take seconds to read, which must not hold up the control thread.
        let running = self.0.lock();
        let (files, resolver) = (running.config.table_files(), running.config.resolver());
        // For any other input, an error is a mistake in the new text or in a table.
        let down = table_errors(&running.config);
        drop(running);
        let is_down = |input: &Input| down.contains_key(&port_of(input));
        config.places.is_unattended = false;
        let tables = config.reload_tables(files, resolver, &is_down).map_err(ReloadError)?;
        for warning in config.table_warnings() {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        }
        prepare(&config).map_err(ReloadError)?;
        let reloaded = self.0.on_control_thread(|plane| reload::reload(plane, config))?;
        tables.commit();
        Ok(reloaded)
    }

    /// Applies only the users file. Returns whether there is a valid one. Call this if a reload has failed, so that an
    /// unrelated mistake does not keep a removed user's token valid.
    pub fn reload_users(&self) -> bool {
        self.0.on_control_thread(reload::reload_users)
    }

    /// Starts accepting TCP clients, if the engine was built with [`hold_clients`](super::EngineBuilder::hold_clients).
    pub fn admit_clients(&self) {
        self.0.observers.spools.control.start_serving();
        self.0.services.admission.open();
    }

    /// Returns the link to the local cluster node, or an error if no topic is replicated.
    pub fn cluster(&self) -> Result<&NodeLink, String> {
        let node = self.0.services.cluster.as_ref();
        node.ok_or_else(|| {
            "replication is not enabled: cluster.nodes is not set, or cluster.topics is empty".to_owned()
        })
    }

    /// Returns the handle for dead letter commands, or `None` if dead letters are not stored on disk.
    pub fn dead_letters(&self) -> Option<&LetterControl> {
        self.0.services.dead_letters.as_ref()
    }

    /// Creates an in-process subscription to live events or to the event log. Requires `tcp.enabled`, because it uses
    /// the TCP server's delivery agent.
    pub fn events(&self, wanted: Subscription) -> Result<Events, SubscribeError> {
        let link = self.0.services.subscriptions.as_ref().ok_or_else(|| SubscribeError::Refused {
            code: "tcp_disabled".to_owned(),
            message: "cannot subscribe: tcp.enabled is false".to_owned(),
        });
        eventstream_subscribe::subscribe(link?, wanted)
    }

    /// Creates an in-process publisher, which gets the same acknowledgements and backpressure as a TCP client. Requires
    /// `tcp.enabled`.
    pub fn publisher(&self) -> Result<Publisher, PublishError> {
        let port =
            self.ports().tcp.ok_or_else(|| PublishError::Usage("cannot publish: tcp.enabled is false".to_owned()));
        let address = publish::own_address(self.0.lock().config.listen.tcp_address, port?);
        let token = self.0.services.access.as_ref().map(|access| access.own_token());
        publish::publisher(address, self.0.lock().pipeline.background.tls.as_ref().and_then(TlsThreads::local), token)
    }

    /// Returns the access control state, or `None` if clients do not have to authenticate.
    pub fn access(&self) -> Option<&Arc<AccessControl>> {
        self.0.services.access.as_ref()
    }

    /// Returns the rule for clients if they do not have to authenticate.
    pub fn peer_rule(&self) -> &PeerRule {
        &self.0.services.peer_rule
    }

    /// Returns the shared state of the decoders.
    pub fn decoding(&self) -> &DecodingHub {
        &self.0.services.decoding
    }

    /// Returns the service that runs searches.
    pub fn searches(&self) -> &Arc<Searches> {
        &self.0.services.searches
    }

    /// Returns the admin port's TLS tasks, if it uses TLS.
    pub fn admin_tls(&self) -> Option<&TlsTasks> {
        self.0.services.admin_tls.as_ref()
    }

    /// Starts a process from the control thread, because the sandbox allows that to no other.
    pub fn spawn(&self, mut command: Command) -> std::io::Result<Child> {
        self.0.on_control_thread(move |_| command.spawn())
    }

    /// Returns whether events from the previous run still wait for the disk.
    pub fn has_inherited_events(&self) -> bool {
        self.0.observers.spools.has_inherited()
    }

    /// Sets the states of the bridges in the engine's file.
    pub fn set_bridges(&self, bridges: Vec<OwnBridge>) {
        self.0.lock().watches.health.bridges.own = bridges;
    }

    /// Sets or clears the reason why the configuration file is not in effect.
    pub fn set_reload_error(&self, error: Option<String>) {
        self.0.lock().watches.health.reload_error = error;
    }

    /// Returns `admin.hosts`.
    pub fn admin_hosts(&self) -> Arc<[String]> {
        self.0.services.admin_hosts.clone()
    }

    /// Returns the handle for managing durable subscriptions and consumer groups, or `None` if TCP is disabled.
    pub fn names(&self) -> Option<NameControl> {
        self.0.services.subscriptions.clone().map(NameControl::new)
    }

    /// Returns the assignment of agents to threads and CPUs that was chosen at startup. It implements `Display`.
    pub fn plan(&self) -> &Plan {
        &self.0.run.plan
    }

    /// Returns the NAPI threads that the engine pinned at startup according to `layout.napi_cpus`.
    pub fn napi_threads(&self) -> &[NapiReport] {
        &self.0.napi_reports
    }

    /// Returns the size and NUMA placement of each frame pool.
    pub fn memory(&self) -> &[MemoryReport] {
        &self.0.observers.memory
    }

    /// Returns the bound UDP and TCP ports, including any that were chosen for a configured port of 0.
    pub fn ports(&self) -> &Ports {
        &self.0.services.ports
    }

    /// Returns the random identifier of this run, as 16 hexadecimal digits.
    pub fn run_id(&self) -> &str {
        &self.0.run.id
    }

    /// Returns the mode of each receive queue. Without `xdp.interface`, returns a single entry with mode `socket`.
    pub fn queue_modes(&self) -> Vec<QueueReport> {
        let guarded = self.0.lock();
        guarded.pipeline.interface.queue_reports(&guarded.config)
    }
}
