//! What the process may still do once everything is open.
//!
//! - **When**: `process.user` changes first of all, so that the files are that user's. Each thread of the engine gives up the rest when it is
//!   ready, before it reads what clients send; the main thread, when everything is open.
//! - **Out**: one line at the start that says what is kept, and why; a warning for what the kernel refuses, which costs only that.
//!
//! | thread | keeps | for |
//! |---|---|---|
//! | data threads, TLS, output | nothing | |
//! | main, event log, subscribers | `CAP_DAC_OVERRIDE`, `CAP_CHOWN`, and only where files of the engine belong to another user than root, which runs it | the log's next file, a reload, the report |
//! | control | the same, and those of [`FOR_PORTS`] and [`FOR_XDP`] that the process had | inputs that a reload adds; an interface that returns, and to give it back at the end |
//!
//! **What this is worth.** A flaw in what reads strangers' bytes gives nobody these rights by itself: the thread has none, and cannot start a program
//! that has. But threads share their memory. Code that a stranger brings into one can go on to take over the control thread; only another process
//! would be out of its reach, and that cannot open AF_XDP sockets over this one's memory. So the rights are few, too. And a process of root's owns root's files
//! without any capability: `process.user` is for that.

pub mod files;
mod filter;
pub mod user;

use std::collections::BTreeMap;
use std::io;
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use eventstream::config::Config;
use eventstream::runtime::threads::{self, ThreadWork};
use rustix::thread::{
    CapabilitySet, CapabilitySets, capabilities, clear_ambient_capability_set, set_capabilities, set_no_new_privs,
};

/// A port below 1024, and a receive buffer beyond the host's limit.
const FOR_PORTS: CapabilitySet = CapabilitySet::NET_BIND_SERVICE.union(CapabilitySet::NET_ADMIN);
/// AF_XDP sockets, their memory, and the program's maps. Loading the program takes more, and is done once.
const FOR_XDP: CapabilitySet =
    CapabilitySet::NET_ADMIN.union(CapabilitySet::NET_RAW).union(CapabilitySet::IPC_LOCK).union(CapabilitySet::BPF);
/// Files of another user.
const FOR_FILES: CapabilitySet = CapabilitySet::DAC_OVERRIDE.union(CapabilitySet::CHOWN);
/// What a start under `process.user` takes besides: loading the program, priorities, and the limit of open files.
const FOR_SET_UP: CapabilitySet = FOR_PORTS
    .union(FOR_XDP)
    .union(CapabilitySet::PERFMON)
    .union(CapabilitySet::SYS_NICE)
    .union(CapabilitySet::SYS_RESOURCE);

/// What is kept, by kind of thread.
pub struct Rights {
    had: CapabilitySet,
    /// Of threads that open files.
    files: CapabilitySet,
    control: CapabilitySet,
    /// One of the files that take rights.
    of_another_user: Option<String>,
    has_xdp: bool,
    is_filtered: bool,
    /// What the kernel has refused.
    refused: Mutex<BTreeMap<&'static str, String>>,
}

const CAPABILITIES: &str = "capabilities";

impl Rights {
    /// Changes the user, and has the engine's threads give up rights. To be called before anything else is opened or started.
    pub fn take(config: &Config, config_file: Option<&Path>, report: Option<&Path>) -> Result<Arc<Self>, String> {
        let user = config.process.user.as_deref();
        user.map_or(Ok(()), |user| user::change_to(user, FOR_SET_UP))?;
        let beyond = files::beyond_rights(files::of_run(config, config_file, report));
        if let (Some(user), Some(first)) = (user, beyond.first()) {
            return Err(format!(
                "process.user: the user `{user}` cannot {first}, which the engine needs while it runs: change the owner or the rights of that path"
            ));
        }
        let had = capabilities(None).map_or(CapabilitySet::empty(), |own| own.permitted);
        let files = if beyond.is_empty() { CapabilitySet::empty() } else { FOR_FILES & had };
        let has_xdp = config.xdp.interface.is_some();
        let mut for_network = if has_xdp { FOR_PORTS | FOR_XDP } else { FOR_PORTS };
        if !config.layout.napi_cpus.is_empty() {
            // The kernel's threads have every capability, and only this right moves one that has more than the caller.
            for_network |= CapabilitySet::SYS_NICE;
        }
        let rights = Arc::new(Self {
            had,
            files,
            control: files | for_network & had,
            of_another_user: beyond.first().map(ToString::to_string),
            has_xdp,
            is_filtered: config.process.filter_system_calls,
            refused: Mutex::default(),
        });
        let limiting = rights.clone();
        threads::limit_each(move |work| limiting.limit(work));
        Ok(rights)
    }

    fn limit(&self, work: ThreadWork) {
        let kept = match work {
            ThreadWork::Data => CapabilitySet::empty(),
            ThreadWork::Files => self.files,
            ThreadWork::Control => self.control,
        };
        self.note(CAPABILITIES, keep(kept));
        self.note("that to gain new ones", set_no_new_privs(true).map_err(io::Error::from));
        if self.is_filtered {
            let filter = filter::of(work).map_err(io::Error::other);
            let applied = filter.and_then(|filter| seccompiler::apply_filter(&filter).map_err(io::Error::other));
            self.note("system calls", applied);
        }
    }

    /// Remembers a right that the kernel does not take, and why.
    fn note(&self, right: &'static str, taken: io::Result<()>) {
        if let Err(error) = taken {
            self.not_taken().insert(right, error.to_string());
        }
    }

    fn not_taken(&self) -> MutexGuard<'_, BTreeMap<&'static str, String>> {
        self.refused.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What the kernel has refused to take so far.
    pub fn refused(&self) -> Option<String> {
        let refused = self.not_taken();
        let refused: Vec<String> = refused.iter().map(|(right, error)| format!("{right} ({error})")).collect();
        (!refused.is_empty()).then(|| refused.join(", "))
    }
}

/// What is kept, in one line.
impl std::fmt::Display for Rights {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let user = rustix::process::geteuid();
        if self.not_taken().contains_key(CAPABILITIES) {
            return write!(f, "rights: uid {user}; all threads keep their capabilities: {}", names(self.had));
        }
        write!(f, "rights: uid {user}; data threads keep no capability")?;
        let network = self.control - self.files;
        if self.had.is_empty() {
            write!(f, ", as the process had none")?;
        } else if network.is_empty() && self.files.is_empty() {
            write!(f, ", nor do others")?;
        }
        if !network.is_empty() {
            let xdp = if self.has_xdp { ", and to serve the interface when it returns and give it back" } else { "" };
            write!(f, "; the control thread keeps {} for ports that a reload adds{xdp}", names(network))?;
        }
        if let Some(file) = self.of_another_user.as_ref().filter(|_| !self.files.is_empty()) {
            write!(f, "; threads that open files keep {} to {file}, which is another user's", names(self.files))?;
        }
        Ok(())
    }
}

fn names(capabilities: CapabilitySet) -> String {
    capabilities.iter_names().map(|(name, _)| format!("CAP_{name}")).collect::<Vec<_>>().join(", ")
}

/// Gives up all capabilities of this thread but these.
fn keep(kept: CapabilitySet) -> io::Result<()> {
    let own = capabilities(None)?;
    let (effective, permitted) = (own.effective & kept, own.permitted & kept);
    // Also those that programs would inherit, which takes them out of the ambient set. That is cleared first for kernels that refuse the rest.
    let _ = clear_ambient_capability_set();
    Ok(set_capabilities(None, CapabilitySets { effective, permitted, inheritable: CapabilitySet::empty() })?)
}

#[cfg(test)]
mod tests {
    use seccompiler::{BpfProgram, SeccompAction, SeccompFilter};

    use super::*;

    fn rights(had: CapabilitySet, files: CapabilitySet, has_xdp: bool) -> Rights {
        let for_network = if has_xdp { FOR_PORTS | FOR_XDP } else { FOR_PORTS };
        let of_another_user = (!files.is_empty()).then(|| "write /data (storage.directory)".to_owned());
        let control = files | for_network & had;
        Rights { had, files, control, of_another_user, has_xdp, is_filtered: true, refused: Mutex::default() }
    }

    #[test]
    fn one_line_says_what_is_kept_and_why() {
        let said = |had, files, has_xdp| rights(had, files, has_xdp).to_string();
        let all = CapabilitySet::all();
        assert!(said(CapabilitySet::empty(), CapabilitySet::empty(), false).ends_with("as the process had none"));
        assert!(said(CapabilitySet::SYS_ADMIN, CapabilitySet::empty(), false).ends_with("nor do others"));
        let root = said(all, CapabilitySet::empty(), false);
        assert!(
            root.ends_with(
                "; the control thread keeps CAP_NET_BIND_SERVICE, CAP_NET_ADMIN for ports that a reload adds"
            ),
            "{root}"
        );
        let xdp = said(all, FOR_FILES, true);
        assert!(
            xdp.contains("CAP_BPF") && xdp.contains("give it back; threads that open files keep CAP_CHOWN"),
            "{xdp}"
        );
        assert!(xdp.contains("to write /data (storage.directory)") && !xdp.contains('\n'), "{xdp}");
    }

    #[test]
    fn capabilities_that_the_kernel_does_not_take_are_said_to_be_kept() {
        let refused = [(libc::SYS_capset, Vec::new())].into_iter().collect();
        let (otherwise, then) = (SeccompAction::Allow, SeccompAction::Errno(libc::EPERM as u32));
        let filter = SeccompFilter::new(refused, otherwise, then, std::env::consts::ARCH.try_into().unwrap()).unwrap();
        let filter: BpfProgram = filter.try_into().unwrap();
        let limited = std::thread::spawn(move || {
            seccompiler::apply_filter(&filter).ok()?;
            let rights = rights(CapabilitySet::NET_RAW, CapabilitySet::empty(), false);
            rights.limit(ThreadWork::Data);
            Some(rights)
        });
        // Without filters there is nothing that refuses.
        let Some(rights) = limited.join().unwrap() else { return };
        assert!(
            rights.refused().is_some_and(|refused| refused.starts_with("capabilities (")),
            "{:?}",
            rights.refused()
        );
        assert!(rights.to_string().ends_with("all threads keep their capabilities: CAP_NET_RAW"), "{rights}");
    }
}
