//! Drops privileges once the engine has opened its resources.
//!
//! - **When**: the switch to `process.user` happens first, so that new files belong to that user. Each engine thread
//!   drops its remaining privileges when it is ready, before it reads any client data. The main thread does so once
//!   everything is open.
//! - **Out**: one line at startup that lists the retained capabilities and why they are needed. If the kernel does not
//!   allow a privilege to be dropped, the engine logs a warning and continues.
//!
//! | thread | keeps | needed for |
//! |---|---|---|
//! | data threads, TLS, output, a handler factory | nothing | |
//! | main, event log, subscribers | `CAP_DAC_OVERRIDE` and `CAP_CHOWN`, only if the engine runs as root and its files belong to another user | new log files, reloads, the report |
//! | control | the same, plus any of [`FOR_PORTS`] and [`FOR_XDP`] that the process had, and `CAP_NET_RAW` with a UDP input | inputs added by a reload; reattaching to an interface, and restoring it at shutdown |
//!
//! **Limits of this protection.** A bug in code that parses untrusted input does not directly give an attacker these
//! capabilities, because that thread has none and cannot run a program that does. However, threads share memory, so an
//! attacker who controls one thread can then take over the control thread. Only a separate process would be isolated,
//! but it could not open AF_XDP sockets over this process's memory. The retained capabilities are therefore kept to a
//! minimum. A process running as root also owns root's files without any capability; use `process.user` to avoid that.

mod factory;
pub mod files;
mod filter;
pub mod user;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex};

use eventstream_config::Config;
use eventstream_core::runtime::lock;
use eventstream_core::runtime::threads::{self, ThreadWork};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set, set_capabilities, set_no_new_privs,
};

/// Capabilities needed to bind ports below 1024 and to exceed the host's receive buffer limit.
const FOR_PORTS: CapabilitySet = CapabilitySet::NET_BIND_SERVICE.union(CapabilitySet::NET_ADMIN);
/// Capabilities needed for AF_XDP sockets, their memory, and the XDP program's maps. Loading the program requires
/// additional capabilities, but happens only once.
const FOR_XDP: CapabilitySet =
    CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW).union(CapabilitySet::IPC_LOCK).union(CapabilitySet::BPF);
/// Capabilities needed to use files that belong to another user.
const FOR_FILES: CapabilitySet = CapabilitySet::DAC_OVERRIDE.union(CapabilitySet::CHOWN);
/// Capabilities retained during startup, after the switch to `process.user`. They include those needed to load the XDP
/// program, set priorities and raise the open file limit.
const FOR_SET_UP: CapabilitySet = FOR_PORTS
    .union(FOR_XDP)
    .union(CapabilitySet::PERFMON)
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::SYS_RESOURCE);

/// The capabilities that each kind of thread retains.
pub struct Privileges {
    /// The reason why an unattended start must fail, to be retried: a disk may not be mounted yet.
    pub denied: Option<String>,
    had: CapabilitySet,
    /// Capabilities retained by threads that open files.
    files: CapabilitySet,
    control: CapabilitySet,
    /// An example of a file that cannot be accessed without capabilities.
    foreign_file: Option<String>,
    has_xdp: bool,
    is_filtered: bool,
    /// Number of privileged threads that the application had already started.
    earlier_thread_count: usize,
    /// The restrictions that the kernel rejected, each with its error.
    refused: Mutex<BTreeMap<&'static str, String>>,
}

const CAPABILITIES: &str = "capabilities";

impl Privileges {
    /// Switches to the configured user, and arranges for the engine's threads to drop their privileges. Call this
    /// before opening any files or starting any threads.
    pub fn take(config: &Config, config_file: Option<&Path>, report: Option<&Path>) -> Result<Arc<Self>, String> {
        let user = config.process.user.as_deref();
        user.map_or(Ok(()), |user| user::change_to(user, FOR_SET_UP))?;
        let beyond = files::needing_capabilities(files::of_run(config, config_file, report))?;
        let is_unattended = config.places.is_unattended;
        let denied =
            user.zip(beyond.iter().find(|path| !is_unattended || !path.is_for_a_part())).map(|(user, path)| {
                format!(
                    "process.user: the user `{user}` cannot {path}, which the engine needs at runtime: change the \
                 owner or permissions of that path"
                )
            });
        denied.clone().filter(|_| !is_unattended).map_or(Ok(()), Err)?;
        let had = capabilities(None).map_or(CapabilitySet::empty(), |own| own.permitted);
        let files = if beyond.is_empty() { CapabilitySet::empty() } else { FOR_FILES & had };
        let has_xdp = config.xdp.is_on();
        let mut for_network = if has_xdp { FOR_PORTS | FOR_XDP } else { FOR_PORTS };
        if config.inputs.iter().any(|input| input.udp_port.is_some()) {
            // A reload can add a receiver with `keep_source`, which needs a raw socket.
            for_network |= CapabilitySet::NET_RAW;
        }
        if !config.layout.napi_cpus.is_empty() {
            // Kernel threads have all capabilities, and changing the affinity of a more privileged thread requires
            // `CAP_SYS_NICE`.
            for_network |= CapabilitySet::SYS_NICE;
        }
        let privileges = Arc::new(Self {
            denied,
            had,
            files,
            control: files | for_network & had,
            foreign_file: beyond.first().map(ToString::to_string),
            has_xdp,
            is_filtered: config.process.filter_system_calls,
            earlier_thread_count: factory::privileged_thread_count(),
            refused: Mutex::default(),
        });
        let limiting = privileges.clone();
        threads::limit_each(move |work| limiting.limit(work));
        Ok(privileges)
    }

    fn limit(&self, work: ThreadWork) {
        let kept = match work {
            ThreadWork::Data => CapabilitySet::empty(),
            ThreadWork::Files => self.files,
            ThreadWork::Control => self.control,
        };
        self.keep_only(kept);
        if self.is_filtered {
            let filter = filter::of(work).map_err(io::Error::other);
            let applied = filter.and_then(|filter| seccompiler::apply_filter(&filter).map_err(io::Error::other));
            self.note("system calls", applied);
        }
    }

    fn keep_only(&self, kept: CapabilitySet) {
        self.note(CAPABILITIES, keep(kept));
        self.note("gaining new privileges", set_no_new_privs(true).map_err(io::Error::from));
    }

    /// Records the error if the kernel did not allow a privilege to be dropped.
    fn note(&self, privilege: &'static str, taken: io::Result<()>) {
        if let Err(error) = taken {
            lock(&self.refused).insert(privilege, error.to_string());
        }
    }

    /// Describes the privileges that could not be dropped so far, if any.
    pub fn refused(&self) -> Option<String> {
        let refused = lock(&self.refused);
        let refused: Vec<String> = refused.iter().map(|(privilege, error)| format!("{privilege} ({error})")).collect();
        (!refused.is_empty()).then(|| refused.join(", "))
    }
}

/// Formats the retained capabilities on one line.
impl std::fmt::Display for Privileges {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let user = rustix::process::geteuid();
        if lock(&self.refused).contains_key(CAPABILITIES) {
            return write!(f, "privileges: uid {user}; all threads keep their capabilities: {}", names(self.had));
        }
        write!(f, "privileges: uid {user}; data threads keep no capabilities")?;
        let network = self.control - self.files;
        if self.had.is_empty() {
            write!(f, " (the process had none)")?;
        } else if network.is_empty() && self.files.is_empty() {
            write!(f, ", and neither do other threads")?;
        }
        if !network.is_empty() {
            let xdp = if self.has_xdp { ", and to reattach to the interface and restore it at shutdown" } else { "" };
            write!(f, "; the control thread keeps {} to open ports on reload{xdp}", names(network))?;
        }
        if let Some(file) = self.foreign_file.as_ref().filter(|_| !self.files.is_empty()) {
            write!(f, "; threads that open files keep {} to {file}, which belongs to another user", names(self.files))?;
        }
        Ok(())
    }
}

fn names(capabilities: CapabilitySet) -> String {
    capabilities.iter_names().map(|(name, _)| format!("CAP_{name}")).collect::<Vec<_>>().join(", ")
}

/// Drops all of this thread's capabilities except those in `kept`.
fn keep(kept: CapabilitySet) -> io::Result<()> {
    let own = capabilities(None)?;
    let (effective, permitted) = (own.effective & kept, own.permitted & kept);
    // Clearing the inheritable set also clears the ambient set. Clear that explicitly first, in case the kernel rejects
    // the call below.
    let _ = clear_ambient_capability_set();
    Ok(set_capabilities(None, CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() })?)
}

#[cfg(test)]
mod tests {
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

    use super::*;

    fn privileges(had: CapabilitySet, files: CapabilitySet, has_xdp: bool) -> Privileges {
        let for_network = if has_xdp { FOR_PORTS | FOR_XDP } else { FOR_PORTS };
        let foreign_file = (!files.is_empty()).then(|| "write /data (storage.directory)".to_owned());
        let control = files | for_network & had;
        Privileges {
            denied: None,
            had,
            files,
            control,
            foreign_file,
            has_xdp,
            is_filtered: true,
            earlier_thread_count: 0,
            refused: Mutex::default(),
        }
    }

    #[test]
    fn the_summary_lists_retained_capabilities_with_reasons() {
        let describe = |had, files, has_xdp| privileges(had, files, has_xdp).to_string();
        let all = CapabilitySet::all();
        assert!(describe(CapabilitySet::empty(), CapabilitySet::empty(), false).ends_with("(the process had none)"));
        assert!(
            describe(CapabilitySet::SYS_ADMIN, CapabilitySet::empty(), false).ends_with("neither do other threads")
        );
        let root = describe(all, CapabilitySet::empty(), false);
        assert!(
            root.ends_with("; the control thread keeps CAP_NET_BIND_SERVICE, CAP_NET_ADMIN to open ports on reload"),
            "{root}"
        );
        let xdp = describe(all, FOR_FILES, true);
        assert!(
            xdp.contains("CAP_BPF") && xdp.contains("restore it at shutdown; threads that open files keep CAP_CHOWN"),
            "{xdp}"
        );
        assert!(xdp.contains("to write /data (storage.directory)") && !xdp.contains('\n'), "{xdp}");
    }

    #[test]
    fn capabilities_that_cannot_be_dropped_are_reported() {
        let refused = [(libc::SYS_capset, Vec::new())].into_iter().collect();
        let (otherwise, then) = (SeccompAction::Allow, SeccompAction::Errno(libc::EPERM as u32));
        let filter = SeccompFilter::new(refused, otherwise, then, std::env::consts::ARCH.try_into().unwrap()).unwrap();
        let filter: BpfProgram = filter.try_into().unwrap();
        let limited = std::thread::spawn(move || {
            seccompiler::apply_filter(&filter).ok()?;
            let privileges = privileges(CapabilitySet::NET_RAW, CapabilitySet::empty(), false);
            privileges.limit(ThreadWork::Data);
            Some(privileges)
        });
        // Skip the test if the kernel does not support seccomp filters.
        let Some(privileges) = limited.join().unwrap() else { return };
        assert!(
            privileges.refused().is_some_and(|refused| refused.starts_with("capabilities (")),
            "{:?}",
            privileges.refused()
        );
        assert!(privileges.to_string().ends_with("all threads keep their capabilities: CAP_NET_RAW"), "{privileges}");
    }
}
