//! The system calls that threads give up once they are ready, by seccomp.
//!
//! This is a list of what is refused, not of what is allowed: the C library and the kernel gain calls with each release, and an engine that
//! one of them stops would cost more than the filter is worth. On the list is what code that a stranger has brought in wants next: other programs,
//! other processes' memory, mounts, modules, namespaces, and ways around the filter. The answer is EPERM, as without the right to the call.
//!
//! The control thread keeps what it needs to serve an interface again: see [`FOR_CONTROL`].

use eventstream::runtime::threads::ThreadWork;
use seccompiler::{BpfProgram, sock_filter};

/// What the control thread keeps: it attaches the XDP program, and starts the shell that gives back NAPI threads.
const FOR_CONTROL: &[i64] = &[libc::SYS_bpf, libc::SYS_execve, libc::SYS_execveat];

const REFUSED: &[i64] = &[
    // Other programs, and other processes.
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_process_madvise,
    libc::SYS_pidfd_getfd,
    libc::SYS_kcmp,
    // Code in the kernel, and large parts of it that are rarely attacked from elsewhere.
    libc::SYS_bpf,
    libc::SYS_perf_event_open,
    libc::SYS_userfaultfd,
    libc::SYS_init_module,
    libc::SYS_finit_module,
    libc::SYS_delete_module,
    libc::SYS_kexec_load,
    libc::SYS_kexec_file_load,
    libc::SYS_add_key,
    libc::SYS_request_key,
    libc::SYS_keyctl,
    // Its own list of calls, which no filter sees.
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    // Another view of the file system, and files past the rights of their folders.
    libc::SYS_mount,
    libc::SYS_umount2,
    libc::SYS_pivot_root,
    libc::SYS_chroot,
    libc::SYS_move_mount,
    libc::SYS_open_tree,
    libc::SYS_fsopen,
    libc::SYS_fsconfig,
    libc::SYS_fsmount,
    libc::SYS_fspick,
    libc::SYS_mount_setattr,
    libc::SYS_open_by_handle_at,
    libc::SYS_fanotify_init,
    libc::SYS_mknodat,
    libc::SYS_unshare,
    libc::SYS_setns,
    // The host.
    libc::SYS_reboot,
    libc::SYS_swapon,
    libc::SYS_swapoff,
    libc::SYS_acct,
    libc::SYS_quotactl,
    libc::SYS_syslog,
    libc::SYS_personality,
    libc::SYS_sethostname,
    libc::SYS_setdomainname,
    libc::SYS_settimeofday,
    libc::SYS_clock_settime,
    libc::SYS_clock_adjtime,
    libc::SYS_adjtimex,
];

#[cfg(target_arch = "x86_64")]
const REFUSED_HERE: &[i64] =
    &[libc::SYS_iopl, libc::SYS_ioperm, libc::SYS_modify_ldt, libc::SYS_mknod, libc::SYS_uselib];
#[cfg(not(target_arch = "x86_64"))]
const REFUSED_HERE: &[i64] = &[];

/// As linux/audit.h names this machine; calls of other kinds, such as those of 32-bit programs, have other numbers.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_003e);
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_00b7);
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCHITECTURE: Option<u32> = None;

/// From here on x86-64 has the same calls once more, for programs with 32-bit pointers. No other machine has such numbers.
const SECOND_CALLS: u32 = 0x4000_0000;

/// New namespaces, in the flags of clone(2): in one of its own user namespace a process has every right.
const NAMESPACES: u32 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u32;

// Offsets in `struct seccomp_data` (linux/seccomp.h). Both machines above are little-endian: an argument's low half comes first.
const NUMBER: u32 = 0;
const MACHINE: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
const IF_AT_LEAST: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
const IF_ANY_BIT: u32 = libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K;
const RETURN: u32 = libc::BPF_RET | libc::BPF_K;

/// The filter for a thread. An error says why there is none.
pub fn of(work: ThreadWork) -> Result<BpfProgram, &'static str> {
    let machine = ARCHITECTURE.ok_or("it is not known on this kind of machine")?;
    let is_kept = |call: &i64| work == ThreadWork::Control && FOR_CONTROL.contains(call);
    let refused: Vec<u32> =
        REFUSED.iter().chain(REFUSED_HERE).filter(|call| !is_kept(call)).map(|call| *call as u32).collect();
    let refuse = |error: i32| step(RETURN, libc::SECCOMP_RET_ERRNO | error as u32, 0, 0);
    let allow = step(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0);
    let mut program = vec![
        step(LOAD, MACHINE, 0, 0),
        step(IF_EQUAL, machine, 1, 0),
        refuse(libc::EPERM),
        step(LOAD, NUMBER, 0, 0),
        step(IF_AT_LEAST, SECOND_CALLS, 0, 1),
        refuse(libc::EPERM),
        // Its flags are behind a pointer, where no filter sees them. The C library then uses clone.
        step(IF_EQUAL, libc::SYS_clone3 as u32, 0, 1),
        refuse(libc::ENOSYS),
        step(IF_EQUAL, libc::SYS_clone as u32, 0, 4),
        step(LOAD, FIRST_ARGUMENT, 0, 0),
        step(IF_ANY_BIT, NAMESPACES, 0, 1),
        refuse(libc::EPERM),
        allow.clone(),
    ];
    // Each jumps to the last step but for the one that allows, which stands between them and the refusal.
    let count = refused.len();
    program.extend(refused.into_iter().enumerate().map(|(index, call)| step(IF_EQUAL, call, (count - index) as u8, 0)));
    program.extend([allow, refuse(libc::EPERM)]);
    Ok(program)
}

/// A condition skips as many steps as `then` or `otherwise` says.
fn step(code: u32, value: u32, then: u8, otherwise: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: then, jf: otherwise, k: value }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::process::Command;

    use super::*;

    /// Runs this on a thread with the filter of such work; `None` where the kernel has no filters.
    fn filtered<T: Send + 'static>(work: ThreadWork, run: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let run = move || seccompiler::apply_filter(&of(work).unwrap()).ok().map(|()| run());
        std::thread::spawn(run).join().unwrap()
    }

    #[test]
    fn only_the_control_thread_starts_programs_and_all_start_threads() {
        let start = || {
            let program = Command::new("true").status().map_err(|error| error.kind());
            // A thread is made by clone, too.
            (program.map(|status| status.success()), std::thread::spawn(|| 7).join().unwrap())
        };
        for work in [ThreadWork::Data, ThreadWork::Files] {
            assert!(
                filtered(work, start).is_none_or(|found| found == (Err(ErrorKind::PermissionDenied), 7)),
                "{work:?}"
            );
        }
        assert!(filtered(ThreadWork::Control, start).is_none_or(|found| found == (Ok(true), 7)));
    }

    #[test]
    fn no_thread_gets_another_root_or_namespace() {
        for work in [ThreadWork::Data, ThreadWork::Files, ThreadWork::Control] {
            let refused = filtered(work, || rustix::process::chroot("/"));
            assert!(refused.is_none_or(|found| found == Err(rustix::io::Errno::PERM)), "{work:?}");
        }
        let unshare = || Command::new("unshare").args(["--uts", "true"]).output().unwrap().status.success();
        assert!(!filtered(ThreadWork::Control, unshare).unwrap_or(false));
    }
}
