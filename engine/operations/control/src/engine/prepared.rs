//! Starts an engine in two steps, so that most failures occur while a predecessor can still continue unharmed.
//!
//! - **Thread**: the thread that starts the engine.
//! - **Invariant**: preparing changes nothing that another engine uses.

use std::fs::File;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use eventstream_config::{Config, Tls};
use eventstream_core::memory::are_huge_pages_forbidden;
use eventstream_core::runtime::Confinement;
use eventstream_core::runtime::clock::Clock;
use eventstream_handover::state::{self, State};
use eventstream_handover::takeover::Offer;
use eventstream_handover::{Bundle, Descriptors, Name, NewSocketHook, Role};
use eventstream_metrics::Report;
use eventstream_nic::{NicSetup, PreparedNic, ReleasedDevices};
use eventstream_server::access::Directory;
use eventstream_server::tls::{Prepared, TlsTasks, Tolerance};
use eventstream_storage::StorageError;
use eventstream_storage::directory::{DataDirectory, Owner};
use eventstream_worker::Handlers;
use rustix::event::{EventfdFlags, eventfd};

use super::plane::restart::{Inheritance, Restarts};
use super::plane::{ControlPlane, Interface, Tasks, control_loop};
use super::wiring::down_inputs::{table_errors, without_ports};
use super::wiring::napi::PinnedNapi;
use super::wiring::nic::{open_nics, prepare_nics};
use super::wiring::reserved::Reserved;
use super::wiring::{self, BeforeLogging, Credentials, Resources, sources};
use super::{Engine, EngineBuilder, EngineError, Run, check_multicast, hash_seed, wait_until};
use crate::topology::{Machine, Nic, Plan, PlanError, disk_budget};

const LOG_TARGET: &str = "eventstream::engine";

/// Time to wait for the data directory after a handover. A process that was killed releases it only as it exits.
const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of descriptors that a start needs for files, netlink sockets and the threads off the data path.
const OTHER_DESCRIPTORS: usize = 32;

/// An engine that has loaded its files and its XDP program, but has not opened any socket or its data directory.
pub struct PreparedEngine<F> {
    builder: EngineBuilder<F>,
    credentials: Credentials,
    clock: Clock,
    machine: Machine,
    wanted: Nic,
    nics: Vec<PreparedNic>,
    reserved: Reserved,
    /// Whether another process may still be releasing the data directory.
    follows_another: bool,
    /// The final report of this process's previous run.
    pub(super) earlier: Option<Report>,
    /// Runs during the start. The inputs may already receive, but nothing is logged until it returns.
    pub before_logging: Option<BeforeLogging>,
}

impl From<PlanError> for EngineError {
    fn from(error: PlanError) -> Self {
        Self(error.to_string())
    }
}

impl<F: Handlers> EngineBuilder<F> {
    /// Runs the first step of [`start`](Self::start). `inherited` names the descriptors that the second step will get.
    pub fn prepare(mut self, inherited: &[String]) -> Result<PreparedEngine<F>, EngineError> {
        let config = &mut self.config;
        config.places.has_custom_handlers = self.handlers.are_custom();
        config.validate().map_err(|errors| EngineError(errors.to_string()))?;
        config.load_tables().map_err(EngineError)?;
        if disk_budget::fit_defaults(config) {
            tracing::info!(
                target: LOG_TARGET, retention_bytes = config.storage.policy.retention_bytes,
                "the default size limits were lowered to fit the disk"
            );
        }
        for warning in config.warnings() {
            tracing::warn!(target: LOG_TARGET, "{warning}");
        }
        // A failure while joining would leave the groups that the inherited sockets have joined.
        if !inherited.is_empty()
            && !config.places.is_unattended
            && let Some(error) = check_multicast(config).into_iter().next()
        {
            return Err(EngineError(error));
        }
        sources::choose_udp_port(config, &parse_names(inherited))?;
        Nic::wanted(config)?.0.size_umems(config);
        let machine = Machine::discover().with_disk_of(config.storage.directory.as_deref());
        if !machine.is_this_system {
            return Err(EngineError(
                "the hwloc topology describes another machine, so it can only be used with `eventstream topology`"
                    .into(),
            ));
        }
        Plan::choose_defaults(config, &machine);
        let mut prepared = self.load_files(machine)?;
        let config = &prepared.builder.config;
        // Reject an invalid layout before changing anything on an interface.
        let (wanted, assumptions) = Nic::wanted(config)?;
        let memory_node = match assumptions.len() {
            missing if missing > 0 && missing == config.xdp.interface.len() => None,
            _ => Plan::derive(config, &prepared.machine, &wanted)?.nic_node,
        };
        prepared.nics = prepare_nics(&without_ports(config, &table_errors(config)), memory_node)?;
        Ok(prepared)
    }

    /// Like [`prepare`](Self::prepare), but reuses an earlier run's resources, which require privileges to obtain.
    pub(super) fn prepare_again(
        self,
        machine: Machine,
        mut nics: Vec<PreparedNic>,
    ) -> Result<PreparedEngine<F>, EngineError> {
        // An interface that has disappeared must not keep the others from resuming.
        nics.retain(|nic| nic.assignment().is_ok());
        Ok(PreparedEngine { nics, ..self.load_files(machine)? })
    }

    fn load_files(self, machine: Machine) -> Result<PreparedEngine<F>, EngineError> {
        let config = &self.config;
        let tolerance = if config.places.is_unattended { Tolerance::Files } else { Tolerance::Dates };
        let load = |tls: &Tls, section, is_enabled: bool| {
            let load = || Prepared::load_with(tls, section, &config.places, tolerance).map_err(EngineError);
            (tls.is_on() && is_enabled).then(load).transpose()
        };
        let certificates = load(&config.tls, "tls", config.tcp.enabled)?;
        let admin_tls = load(&config.admin.tls, "admin.tls", config.admin.enabled)?.map(TlsTasks::new);
        let load_users =
            || if config.places.is_unattended { Ok(Directory::load_or_close(config)) } else { Directory::load(config) };
        let users = config.access.is_on().then(|| load_users()?.guard());
        Ok(PreparedEngine {
            credentials: Credentials { certificates, admin_tls, access: users.transpose().map_err(EngineError)? },
            clock: Clock::calibrated(),
            machine,
            wanted: Nic::wanted(config)?.0,
            nics: Vec::new(),
            reserved: Reserved::default(),
            follows_another: false,
            earlier: None,
            before_logging: None,
            builder: self,
        })
    }
}

impl<F: Handlers> PreparedEngine<F> {
    /// Checks what can be checked while the engine that made `offer` is running, and allocates the memory.
    pub fn prepare_takeover(&mut self, offer: &Offer) -> Result<(), EngineError> {
        let config = &self.builder.config;
        eventstream_storage::version::check(offer.state_version, state::VERSION).map_err(newer_state)?;
        wiring::cluster::check_shared_settings(config, &offer.cluster_settings)?;
        self.nics.iter().try_for_each(|nic| check_nic(config, nic))?;
        eventstream_server::InputCertificates::load_with(config, &|_| Some(Tolerance::Dates)).map_err(EngineError)?;
        check_multicast(config).into_iter().next().map_or(Ok(()), |error| Err(EngineError(error)))?;
        check_ports(config, &parse_names(&offer.names))?;
        wiring::broadcast::check_names(config, &offer.run_id)?;
        if let Some(path) =
            config.storage.directory.as_ref().filter(|path| Some(*path) != offer.data_directory.as_ref())
        {
            // The predecessor may know the same directory under another path.
            let is_predecessor =
                |error: &StorageError| error.lock_owner().is_some_and(|owner| owner.run_id == offer.run_id);
            let error = lock_error(path).filter(|error| !is_predecessor(error));
            error.map_or(Ok(()), |error| Err(EngineError(error.to_string())))?;
        }
        let is_multi_buffer = self.nics.iter().any(PreparedNic::is_multi_buffer);
        let plan = Plan::derive(config, &self.machine, &self.wanted)?.with_jumbo_pools(config, is_multi_buffer)?;
        // Each descriptor that is handed over is duplicated, and each agent and each thread has one to wait on.
        check_free_descriptors(2 * offer.names.len() + plan.agents().count() + plan.runners.len() + OTHER_DESCRIPTORS)?;
        self.reserved = Reserved::allocate(config, &plan)?;
        self.follows_another = true;
        Ok(())
    }

    /// Opens the interfaces, the sockets and the data directory, and starts the threads. If `inherited` is not empty, no
    /// UDP socket is read until [`Control::start_serving`](super::Control::start_serving) is called.
    pub fn start(self, inherited: Bundle, on_new_socket: Option<NewSocketHook>) -> Result<Engine, EngineError> {
        let Self { builder, credentials, clock, machine, wanted, nics, reserved, earlier, before_logging, .. } = self;
        let EngineBuilder { config, mut handlers, holds_clients } = builder;
        let is_restart = !inherited.is_empty();
        let (descriptors, state_file, mut previous) = inherit(inherited, on_new_socket.filter(|_| is_restart))?;
        if let Some(path) = config.storage.directory.as_ref().filter(|_| is_restart || self.follows_another) {
            // Any remaining error is reported when the directory is opened.
            wait_until(LOCK_TIMEOUT, || lock_error(path).is_none_or(|error| !error.is_locked()));
        }
        let (released, links) = ReleasedDevices::detach_unused(descriptors.take_all(Role::XdpLink), &nics);
        let mut nics = open_nics(nics, links, is_restart)?;
        let napi = PinnedNapi::pin(&config, &nics)?;
        let ready = Vec::from_iter(nics.iter_mut().flat_map(|nic| std::mem::take(&mut nic.queues)));
        let is_multi_buffer = nics.iter().any(NicSetup::is_multi_buffer);
        let got = Nic { queues: ready.iter().map(|ready| ready.agent).collect(), ..wanted };
        let plan = Plan::derive(&config, &machine, &got)?.with_jumbo_pools(&config, is_multi_buffer)?;
        // Every thread that starts from here on inherits these CPUs, unless it pins itself.
        let _confinement = Confinement::to(&plan.control_cpus).inspect_err(|error| {
            tracing::warn!(
                target: LOG_TARGET, %error,
                "cannot keep the other threads off the data threads' CPUs; latency may increase"
            );
        });
        let inherited_udp = descriptors.inherited_udp();
        let seed = hash_seed::choose(previous.as_ref(), config.storage.directory.as_deref());
        let run = Run::new(&config, plan, clock, descriptors, is_restart, seed);
        let resources = Resources {
            xsk: ready,
            is_multi_buffer,
            reserved,
            credentials,
            previous: previous.as_mut(),
            before_logging,
            is_resuming: earlier.is_some(),
        };
        let mut built =
            wiring::with_paging(&config, &run.plan, || wiring::build(&config, &run, resources, &mut handlers))?;
        if are_huge_pages_forbidden() {
            tracing::warn!(
                target: LOG_TARGET,
                "the container's hugetlb limit prevents the use of huge pages; frame pools use regular pages, \
                 which is slower. Raise the limit to use huge pages"
            );
        }
        let has_crashed = built.crashed_run.is_some() || previous.as_ref().is_some_and(|state| !state.is_final);
        for input in config.inputs.iter().filter(|input| has_crashed && input.id_options.reset == Some(true)) {
            tracing::warn!(
                target: LOG_TARGET, input = %input.name,
                "the sessions of `reset: true` were lost, so late copies of earlier messages are processed again"
            );
        }
        if previous.as_ref().is_some_and(|state| state.has_custom_handlers) && !run.has_custom_handlers {
            tracing::warn!(
                target: LOG_TARGET,
                "the previous run was an application, but this binary has no handlers, so events are no longer \
                 handled. Unless that is intended, take over again with the application's binary"
            );
        }
        let offloads = previous.as_ref().map(|state| state.suspended_offloads.clone()).unwrap_or_default();
        let inheritance = is_restart.then_some(Inheritance { previous, sockets: inherited_udp });
        let restarts = Restarts::new(inheritance, state_file, built.crashed_run.take(), earlier, machine);
        let (tasks, task_receiver) = Tasks::new(nics.iter().any(|nic| nic.program.is_some()));
        let interface = Interface::new(nics, napi, offloads, released);
        let shared = Arc::new(ControlPlane::new(config, run, interface, built, restarts, tasks));
        let control = control_loop::spawn(shared.clone(), task_receiver)?;
        let engine = Engine { shared, control: Some(control), next_handlers: handlers.for_next_run() };
        if !holds_clients {
            engine.control().admit_clients();
        }
        Ok(engine)
    }
}

fn parse_names(names: &[String]) -> Vec<Name> {
    names.iter().filter_map(|name| Name::parse(name)).collect()
}

fn newer_state(error: std::io::Error) -> EngineError {
    EngineError(format!(
        "cannot read the previous run's state (the memory file eventstream-state): {error}, or stop the engine and \
         then start this one"
    ))
}

/// Builds the table of inherited descriptors. Also returns the state file and its contents.
pub(super) fn inherit(
    mut bundle: Bundle,
    on_new_socket: Option<NewSocketHook>,
) -> Result<(Descriptors, Option<File>, Option<State>), EngineError> {
    let failed = |error| EngineError(format!("cannot use the inherited descriptors: {error}"));
    let file = bundle.extract_if(.., |(name, _)| Name::parse(name) == Some(Name::only(Role::State))).next();
    let file = file.map(|(_, file)| file.try_clone().map(File::from)).transpose().map_err(failed)?;
    let state = match file.as_ref().map(State::read).transpose() {
        Ok(state) => state,
        Err(error) if error.kind() == std::io::ErrorKind::Unsupported => return Err(newer_state(error)),
        Err(error) => {
            tracing::warn!(target: LOG_TARGET, %error, "cannot read the previous run's state");
            None
        }
    };
    let descriptors = Descriptors::inherit(bundle, state.as_ref().map(|state| &state.counted_drops), on_new_socket);
    Ok((descriptors.map_err(failed)?, file, state))
}

/// Returns the reason why a data directory cannot be locked now.
fn lock_error(path: &Path) -> Option<StorageError> {
    DataDirectory::lock_or_make(path, Owner::this("the engine", "")).err()
}

/// Checks that an interface will work as configured, as far as that is known while the predecessor uses it.
fn check_nic(config: &Config, nic: &PreparedNic) -> Result<(), EngineError> {
    if let Some(reason) = nic.unmet_requirement() {
        return Err(EngineError(format!("{} cannot be met: {reason}", config.places.of("xdp.require"))));
    }
    if nic.load_error().is_some() {
        return Ok(());
    }
    let assignment = nic.assignment().map_err(|error| EngineError(error.to_string()))?;
    // A fallback to the kernel socket must not replace an engine that has AF_XDP.
    let mut in_use = assignment.devices.iter().filter(|device| !device.attached.is_empty());
    if let Some(error) = in_use.find_map(|device| nic.fallback_reason(device)) {
        return Err(EngineError(format!(
            "cannot create the AF_XDP sockets for {}: {error}",
            assignment.interface.name
        )));
    }
    PinnedNapi::check(config, &assignment.devices)
}

/// Checks that the process can open `count` more descriptors.
fn check_free_descriptors(count: usize) -> Result<(), EngineError> {
    let opened: Result<Vec<_>, _> = (0..count).map(|_| eventfd(0, EventfdFlags::CLOEXEC)).collect();
    opened.map(drop).map_err(|error| {
        let limit = eventstream_core::runtime::descriptors::limit();
        EngineError(format!("cannot open {count} more descriptors ({error}): raise the open file limit of {limit}"))
    })
}

/// Binds and closes each configured address. If the predecessor holds the port, only the address is tested.
fn check_ports(config: &Config, offered: &[Name]) -> Result<(), EngineError> {
    let listen = &config.listen;
    let mut wanted = vec![(Role::Udp, SocketAddr::new(listen.udp_address, listen.udp_port))];
    wanted.extend(config.tcp.enabled.then_some((Role::Tcp, SocketAddr::new(listen.tcp_address, listen.tcp_port))));
    for input in &config.inputs {
        wanted.push((if input.udp_port.is_some() { Role::Udp } else { Role::Tcp }, input.socket_address(listen)));
    }
    if config.cluster.is_on() {
        wanted.push((Role::Cluster, wiring::cluster_address::listen_address(config, None)?));
    }
    // The engine starts without its admin port, but a takeover must not lose one that works.
    if config.admin.enabled && offered.iter().any(|name| name.role == Role::Admin) {
        wanted.push((Role::Admin, SocketAddr::new(config.admin.address, config.admin.port)));
    }
    for (role, mut address) in wanted {
        if offered.iter().any(|name| name.is_on_port(role, address.port())) {
            address.set_port(0);
        }
        let bound = match role {
            Role::Udp => wiring::udp_sockets::probe(config, address).map(drop),
            _ => eventstream_server::check_address(address),
        };
        bound.map_err(EngineError)?;
    }
    Ok(())
}
