//! Applies the reloadable settings of a new configuration.
//!
//! - **Invariant**: all validation happens before any change is applied.

use std::time::SystemTime;

use eventstream_cluster::transport::PeerTls;

use super::{ControlPlane, ControlState, ReloadError};
use crate::config::{self, Config, diff_reload, refused_move};
use crate::engine::build::disk_space::warn_if_disk_is_too_small;
use crate::engine::build::topics::{claiming, topic_entries};
use crate::frame::Class;
use crate::server::access::Directory;
use crate::server::tls::{Prepared, load_peers};

const LOG_TARGET: &str = "eventstream::engine::shared::reload";

/// The current contents of the certificate and user files, which may have changed even if their paths have not.
struct Files {
    certificates: Option<Prepared>,
    admin_certificates: Option<Prepared>,
    cluster_certificates: Option<(PeerTls, SystemTime)>,
    users: Option<Directory>,
}

impl ControlPlane {
    pub(super) fn reload(&self, mut config: Config) -> Result<Vec<String>, ReloadError> {
        config.validate().map_err(|errors| ReloadError(errors.to_string()))?;
        let mut guarded = self.lock();
        if self.descriptors.is_handed_over() {
            return Err(ReloadError("the engine is restarting; reload the new process instead".into()));
        }
        if config.listen.udp_port == 0 {
            // Port 0 means any free port, so keep the current one.
            config.listen.udp_port = guarded.config.listen.udp_port;
        }
        for (class, wanted) in Class::ALL.iter().zip(claiming(&config)) {
            if wanted && !self.claiming[*class as usize] {
                return Err(ReloadError(format!(
                    "enabling deduplication for a {class} topic needs a restart, because no {class} topic used \
                     deduplication at startup"
                )));
            }
        }
        let diff = diff_reload(&guarded.config, &config);
        // The `batch` section is not reloadable, so topics without their own window settings keep the defaults from
        // startup.
        let config = Config { batch: guarded.config.batch.clone(), ..config };
        if config.has_windows() && !self.windowing {
            return Err(ReloadError(
                "enabling windows for a topic needs a restart, because no topic had windows at startup".into(),
            ));
        }
        if let Some(why) = refused_move(&guarded.config, &config) {
            return Err(ReloadError(why));
        }
        let files = self.read_files(&config, &guarded).map_err(ReloadError)?;
        if config.inputs != guarded.config.inputs || config.udp.allow != guarded.config.udp.allow {
            // Keep the other settings that affect inputs as they are, because changing them needs a restart.
            let udp = config::Udp { allow: config.udp.allow.clone(), ..guarded.config.udp.clone() };
            let inputs =
                Config { inputs: config.inputs.clone(), udp, places: config.places.clone(), ..guarded.config.clone() };
            let ControlState { inputs: ports, nic, config, .. } = &mut *guarded;
            ports.change(&config.inputs, &inputs, nic.as_mut()).map_err(ReloadError)?;
            for input in inputs.inputs.iter().filter(|input| !config.inputs.contains(input)) {
                tracing::info!(target: LOG_TARGET, "{}", inputs.describe_input(input));
            }
            config.inputs = inputs.inputs;
            config.udp = inputs.udp;
            Self::wake_all(&guarded);
        } else {
            // The inputs' certificate files may have been renewed.
            let certificates = guarded.inputs.handshakes.prepare(&config).map_err(ReloadError)?;
            guarded.inputs.handshakes.apply(certificates);
        }
        self.apply_files(files, &mut guarded, &config);
        let storage = guarded.config.storage.with_retention_of(&config.storage);
        if storage != guarded.config.storage {
            self.observers.retention.send((&storage).into());
            guarded.config.storage = storage;
            warn_if_disk_is_too_small(&guarded.config);
        }
        let count = self.topics.publish(&topic_entries(&config));
        guarded.controller.configure(&config.control);
        // Retention limits intended for a different directory must not delete events in this one.
        let is_same_log = config.cluster.is_on() && config.storage.directory == guarded.config.storage.directory;
        if let Some(cluster) = self.cluster.as_ref().filter(|_| is_same_log) {
            cluster.set_retention(&config);
            guarded.config.cluster.retention_bytes = config.cluster.retention_bytes;
        }
        guarded.config.topics = config.topics;
        self.searches.reload(&guarded.config);
        // Keep the old values of settings that need a restart, so that every reload reports them until then.
        let socket = guarded.config.control.socket.take();
        let config::Control { burst, backlog_bytes, .. } = guarded.config.control;
        guarded.config.control = config::Control { socket, burst, backlog_bytes, ..config.control };
        if guarded.config.log != config.log {
            self.log.apply(&config.log);
            guarded.config.log = config.log;
        }
        tracing::info!(
            target: LOG_TARGET, topics = count, live = ?diff.live, restart = ?diff.restart,
            "configuration reloaded"
        );
        Ok(diff.restart.iter().map(ToString::to_string).collect())
    }

    fn read_files(&self, config: &Config, running: &ControlState) -> Result<Files, String> {
        let (places, has_tls) = (&config.places, running.tls.is_some());
        // A new address takes effect only after a restart.
        let address = running.config.cluster.own_address().unwrap_or_default();
        let read = |is_used: bool, tls: &config::Tls, section| {
            (is_used && tls.is_on()).then(|| Prepared::load(tls, section, places)).transpose()
        };
        Ok(Files {
            certificates: read(has_tls, &config.tls, "tls")?,
            admin_certificates: read(self.admin_tls.is_some(), &config.admin.tls, "admin.tls")?,
            cluster_certificates: match &self.cluster {
                Some(node) if node.has_tls() => load_peers(&config.cluster.tls, address, places)?
                    .map(|loaded| loaded.rejection.map_or(Ok((loaded.tls, loaded.expires)), Err))
                    .transpose()?,
                _ => None,
            },
            users: (self.access.is_some() && config.access.is_on()).then(|| Directory::load(config)).transpose()?,
        })
    }

    fn apply_files(&self, files: Files, guarded: &mut ControlState, config: &Config) {
        if let (Some(tls), Some(certificates)) = (&guarded.tls, files.certificates) {
            tls.reload(certificates);
            guarded.config.tls = config.tls.clone();
        }
        if let (Some(tls), Some(certificates)) = (&self.admin_tls, files.admin_certificates) {
            tls.reload(certificates);
            guarded.config.admin.tls = config.admin.tls.clone();
        }
        if let (Some(node), Some(certificates)) = (&self.cluster, files.cluster_certificates) {
            node.use_tls(certificates);
            guarded.config.cluster.tls = config.cluster.tls.clone();
        }
        if let (Some(access), Some(users)) = (&self.access, files.users) {
            access.reload(users);
            guarded.config.access = config.access.clone();
            // Wake the TCP agents so that they update the permissions of connected clients.
            Self::wake_all(guarded);
        }
    }
}
