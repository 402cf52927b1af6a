//! Reports the parts that could not start, and tries them again.
//!
//! - **Threads**: the one that reloads reads the lookup tables, and the control thread does the rest.
//! - **Invariant**: a part fails closed. A port admits no client without its certificate and its users, and an input
//!   reads nothing without its tables.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpListener};

use eventstream_config::Config;
use eventstream_handover::{Name, Role, is_absent};
use eventstream_metrics::{CertificateReport, DownPart, filled};
use eventstream_server::access::Directory;
use eventstream_server::tls::{Prepared, TlsStatus, Tolerance};

use super::socket_moves::SocketMoves;
use super::{Control, ControlPlane, ControlState, Interface};
use crate::engine::Run;
use crate::engine::wiring::down_inputs::{port_of, without_ports};
use crate::engine::wiring::inputs::{InputPorts, Occasion};

const LOG_TARGET: &str = "eventstream::engine";

const ADMIN_PORT: &str = "admin.port";

/// The state of the parts that do not keep it themselves.
#[derive(Default)]
pub(super) struct Parts {
    /// The addresses that were bound before the host had them, by role.
    absent: BTreeMap<Role, IpAddr>,
    /// The errors of the admin port and of the gateway's status port, by configuration key.
    ports: BTreeMap<&'static str, String>,
    gateway_certificates: Vec<CertificateReport>,
}

impl Parts {
    /// Notes what the start has left out, and keeps XDP away from the ports of the inputs that are down.
    pub fn new(config: &Config, run: &Run, inputs: &InputPorts, interface: &mut Interface) -> Self {
        if !config.places.is_unattended {
            return Self::default();
        }
        if !inputs.down.errors.is_empty()
            && let Err(error) = InputPorts::steer(&without_ports(config, &inputs.down.errors), &mut interface.nics)
        {
            tracing::warn!(target: LOG_TARGET, %error, "XDP still receives on the ports of the inputs that are down");
        }
        let names = run.descriptors.bundle().into_iter().filter_map(|(name, _)| Name::parse(&name));
        let ports = names.filter(|name| matches!(name.role, Role::Udp | Role::Tcp | Role::Cluster));
        let absent = ports.map(|name| (name.role, name.address.ip())).filter(|(_, address)| is_absent(*address));
        Self { absent: absent.collect(), ..Self::default() }
    }
}

fn tls_status(guarded: &ControlState) -> Option<TlsStatus> {
    guarded.pipeline.background.tls.as_ref().map(|tls| tls.tasks.status())
}

fn admin_tls_status(plane: &ControlPlane) -> Option<TlsStatus> {
    plane.services.admin_tls.as_ref().map(|tls| tls.status())
}

fn users_error(plane: &ControlPlane) -> Option<String> {
    plane.services.access.as_ref()?.failure()
}

/// Returns the parts that are down.
pub(super) fn down(plane: &ControlPlane, guarded: &ControlState) -> Vec<DownPart> {
    let ControlState { config, pipeline, parts, .. } = guarded;
    let mut down = Vec::new();
    let mut add = |kind: &str, name: &str, error: &str| {
        down.push(filled!(DownPart { kind: kind.to_owned(), name: name.to_owned(), error: error.to_owned() }));
    };
    for input in &config.inputs {
        if let Some(error) = pipeline.inputs.down.errors.get(&port_of(input)) {
            add("input", &format!("input {}", input.name), error);
        }
    }
    for (owner, error) in pipeline.inputs.groups.unstarted() {
        // An input without groups of its own still receives its unicast traffic.
        let mut inputs = config.inputs.iter().filter(|input| input.multicast_groups.is_empty());
        if !inputs.any(|input| owner.strip_prefix("input ") == Some(&input.name)) {
            add("input", owner, error);
        }
    }
    for (role, address) in &parts.absent {
        let (kind, key) = match role {
            Role::Udp => ("input", "listen.udp_address"),
            Role::Tcp => ("input", "listen.tcp_address"),
            _ => ("port", "cluster.listen"),
        };
        add(kind, key, &format!("this host does not have the address {address}"));
    }
    tls_status(guarded).and_then(|status| status.failure).iter().for_each(|error| add("input", "tls", error));
    users_error(plane).iter().for_each(|error| add("input", "access.users_file", error));
    parts.ports.iter().for_each(|(key, error)| add("port", key, error));
    let is_missing = |name: &&String| pipeline.interface.nics.iter().all(|nic| nic.name() != name.as_str());
    let describe = |name| format!("the interface {name} was missing at the start");
    let missing = Vec::from_iter(config.xdp.interface.iter().filter(is_missing).map(describe));
    if !missing.is_empty() && !pipeline.runners.are_stopped() {
        add("xdp", "xdp.interface", &missing.join("; "));
    }
    down
}

/// Returns the certificates and CAs in use.
pub(super) fn certificates(plane: &ControlPlane, guarded: &ControlState) -> Vec<CertificateReport> {
    let ports = tls_status(guarded).into_iter().chain(admin_tls_status(plane));
    let ports = ports.chain(guarded.pipeline.inputs.handshakes.statuses().into_values());
    let cluster = plane.services.cluster.iter().flat_map(|node| node.certificates());
    ports
        .flat_map(|status| status.certificates)
        .chain(cluster)
        .chain(guarded.parts.gateway_certificates.clone())
        .collect()
}

impl Control {
    /// Tries to start the parts that are down. Returns whether another attempt is needed. Do not call this during a
    /// reload.
    pub fn retry_parts(&self) -> bool {
        let running = self.config();
        let mut config = running.clone();
        config.retry_tables();
        self.0.on_control_thread(move |plane| {
            let guarded = &mut *plane.lock();
            if plane.run.descriptors.is_handed_over() || guarded.pipeline.runners.are_stopped() {
                return false;
            }
            // An application may have reloaded meanwhile.
            if guarded.config.inputs == running.inputs && !guarded.pipeline.inputs.down.errors.is_empty() {
                retry_inputs(plane, guarded, config);
            }
            guarded.parts.absent.retain(|_, address| is_absent(*address));
            let lacks_credentials = retry_credentials(plane, guarded);
            lacks_credentials || !guarded.parts.absent.is_empty() || !guarded.pipeline.inputs.down.errors.is_empty()
        })
    }

    /// Opens the admin port, unless it lacks its certificate or its users. An error becomes a finding.
    pub fn listen_for_admin(&self, address: SocketAddr) -> Result<TcpListener, String> {
        // Only the control thread may still bind a privileged port.
        let listener = self.0.on_control_thread(move |plane| {
            let missing = admin_tls_status(plane).and_then(|status| status.failure).or_else(|| users_error(plane));
            missing.map_or(Ok(()), Err)?;
            let listener = plane.run.descriptors.listen_alone(Role::Admin, address);
            listener.map_err(|error| format!("cannot bind {address}: {error}"))
        });
        self.set_port_error(ADMIN_PORT, listener.as_ref().err().cloned());
        listener
    }

    /// Sets the certificates that the engine's own gateway uses.
    pub fn set_gateway_certificates(&self, certificates: &[CertificateReport]) {
        certificates.clone_into(&mut self.0.lock().parts.gateway_certificates);
    }

    /// Sets or clears the reason why the port with this configuration key is closed.
    pub fn set_port_error(&self, key: &'static str, error: Option<String>) {
        let ports = &mut self.0.lock().parts.ports;
        ports.remove(key);
        ports.extend(error.map(|error| (key, error)));
    }
}

fn retry_inputs(plane: &ControlPlane, guarded: &mut ControlState, config: Config) {
    let ControlState { pipeline, config: running, .. } = &mut *guarded;
    match pipeline.inputs.change(&running.inputs, &config, &mut pipeline.interface.nics, Occasion::Retry) {
        Ok(true) => {
            running.inputs = config.inputs;
            SocketMoves::start(plane, guarded, None).finish(plane, &guarded.pipeline);
            guarded.pipeline.runners.wake();
        }
        Ok(false) => {}
        Err(error) => pipeline.inputs.down.errors.values_mut().for_each(|reason| reason.clone_from(&error)),
    }
}

/// Reads the certificates and the users that have never been loaded. Returns whether any are still missing.
fn retry_credentials(plane: &ControlPlane, guarded: &ControlState) -> bool {
    let (config, has_failed) =
        (&guarded.config, |status: Option<TlsStatus>| status.is_some_and(|it| it.failure.is_some()));
    let read = |tls, section| Prepared::load_with(tls, section, &config.places, Tolerance::Files);
    if let Some(tls) = guarded.pipeline.background.tls.as_ref().filter(|tls| has_failed(Some(tls.tasks.status()))) {
        read(&config.tls, "tls").into_iter().for_each(|settings| tls.tasks.reload(settings));
    }
    if let Some(tls) = plane.services.admin_tls.as_ref().filter(|tls| has_failed(Some(tls.status()))) {
        read(&config.admin.tls, "admin.tls").into_iter().for_each(|settings| tls.reload(settings));
    }
    if let Some(access) = plane.services.access.as_ref().filter(|access| access.failure().is_some()) {
        access.reload(Directory::load_or_close(config));
    }
    has_failed(tls_status(guarded)) || has_failed(admin_tls_status(plane)) || users_error(plane).is_some()
}
