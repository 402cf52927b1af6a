//! The seccomp filter that each thread installs once it has started.
//!
//! The filter is a deny list rather than an allow list. New releases of the C library and the kernel introduce new
//! system calls, so an allow list could break the engine after an upgrade. The list covers what an attacker needs after
//! gaining code execution: running programs, accessing other processes' memory, mounts, modules, namespaces, and ways
//! to bypass the filter. Denied calls fail with EPERM, as if the process lacked the privilege.
//!
//! The control thread keeps the calls that it needs to reattach to an interface; see [`FOR_CONTROL`].

use eventstream_core::runtime::threads::ThreadWork;
use seccompiler::{BpfProgram, sock_filter};

/// System calls that remain allowed on the control thread. It needs them to attach the XDP program, and to spawn the
/// gateway and the shell that restores the NAPI threads' settings.
const FOR_CONTROL: &[i64] = &[libc::SYS_bpf, libc::SYS_execve, libc::SYS_execveat];

const REFUSED: &[i64] = &[
    // Running programs and accessing other processes.
    libc::SYS_execve,
    libc::SYS_execveat,
    libc::SYS_ptrace,
    libc::SYS_process_vm_readv,
    libc::SYS_process_vm_writev,
    libc::SYS_process_madvise,
    libc::SYS_pidfd_getfd,
    libc::SYS_kcmp,
    // Loading code into the kernel, and large kernel subsystems that are otherwise hard for an attacker to reach.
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
    // io_uring operations bypass seccomp.
    libc::SYS_io_uring_setup,
    libc::SYS_io_uring_enter,
    libc::SYS_io_uring_register,
    // Changing the view of the file system, and opening files without directory permission checks.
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
    // Changing host-wide state.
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
const REFUSED_ON_THIS_ARCH: &[i64] =
    &[libc::SYS_iopl, libc::SYS_ioperm, libc::SYS_modify_ldt, libc::SYS_mknod, libc::SYS_uselib];
#[cfg(not(target_arch = "x86_64"))]
const REFUSED_ON_THIS_ARCH: &[i64] = &[];

/// This architecture's identifier in linux/audit.h. Other ABIs, such as 32-bit ones, number their system calls
/// differently.
#[cfg(target_arch = "x86_64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_003e);
#[cfg(target_arch = "aarch64")]
const ARCHITECTURE: Option<u32> = Some(0xc000_00b7);
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
const ARCHITECTURE: Option<u32> = None;

/// First system call number of the x32 ABI, which duplicates the x86-64 calls for 32-bit pointers. No other
/// architecture uses numbers this high.
const X32_SYSCALL_BIT: u32 = 0x4000_0000;

/// The clone(2) flags that create namespaces. A process has all capabilities in a user namespace that it creates.
const NAMESPACES: u32 = (libc::CLONE_NEWNS
    | libc::CLONE_NEWCGROUP
    | libc::CLONE_NEWUTS
    | libc::CLONE_NEWIPC
    | libc::CLONE_NEWUSER
    | libc::CLONE_NEWPID
    | libc::CLONE_NEWNET) as u32;

// Offsets in `struct seccomp_data` (linux/seccomp.h). Both supported architectures are little-endian, so an argument's
// low 32 bits come first.
const NUMBER: u32 = 0;
const MACHINE: u32 = 4;
const FIRST_ARGUMENT: u32 = 16;

const LOAD: u32 = libc::BPF_LD | libc::BPF_W | libc::BPF_ABS;
const IF_EQUAL: u32 = libc::BPF_JMP | libc::BPF_JEQ | libc::BPF_K;
const IF_AT_LEAST: u32 = libc::BPF_JMP | libc::BPF_JGE | libc::BPF_K;
const IF_ANY_BIT: u32 = libc::BPF_JMP | libc::BPF_JSET | libc::BPF_K;
const RETURN: u32 = libc::BPF_RET | libc::BPF_K;

/// Builds the filter for a thread whose role is `work`. Fails on unsupported architectures.
pub fn of(work: ThreadWork) -> Result<BpfProgram, &'static str> {
    let machine = ARCHITECTURE.ok_or("no system call filter is available for this CPU architecture")?;
    let is_kept = |call: &i64| work == ThreadWork::Control && FOR_CONTROL.contains(call);
    let refused: Vec<u32> =
        REFUSED.iter().chain(REFUSED_ON_THIS_ARCH).filter(|call| !is_kept(call)).map(|call| *call as u32).collect();
    let refuse = |error: i32| step(RETURN, libc::SECCOMP_RET_ERRNO | error as u32, 0, 0);
    let allow = step(RETURN, libc::SECCOMP_RET_ALLOW, 0, 0);
    let mut program = vec![
        step(LOAD, MACHINE, 0, 0),
        step(IF_EQUAL, machine, 1, 0),
        refuse(libc::EPERM),
        step(LOAD, NUMBER, 0, 0),
        step(IF_AT_LEAST, X32_SYSCALL_BIT, 0, 1),
        refuse(libc::EPERM),
        // clone3 passes its flags by pointer, so seccomp cannot inspect them. ENOSYS makes the C library fall back to
        // clone.
        step(IF_EQUAL, libc::SYS_clone3 as u32, 0, 1),
        refuse(libc::ENOSYS),
        step(IF_EQUAL, libc::SYS_clone as u32, 0, 4),
        step(LOAD, FIRST_ARGUMENT, 0, 0),
        step(IF_ANY_BIT, NAMESPACES, 0, 1),
        refuse(libc::EPERM),
        allow.clone(),
    ];
    // On a match, each comparison skips the remaining comparisons and the `allow` instruction, and lands on the final
    // denial.
    let count = refused.len();
    program.extend(refused.into_iter().enumerate().map(|(index, call)| step(IF_EQUAL, call, (count - index) as u8, 0)));
    program.extend([allow, refuse(libc::EPERM)]);
    Ok(program)
}

/// Builds a BPF instruction. A conditional jump skips `then` instructions if it matches, and `otherwise` instructions
/// if not.
fn step(code: u32, value: u32, then: u8, otherwise: u8) -> sock_filter {
    sock_filter { code: code as u16, jt: then, jf: otherwise, k: value }
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::process::Command;

    use super::*;

    /// Calls `run` on a thread with the filter for `work`. Returns `None` if the kernel does not support seccomp
    /// filters.
    fn filtered<T: Send + 'static>(work: ThreadWork, run: impl FnOnce() -> T + Send + 'static) -> Option<T> {
        let run = move || seccompiler::apply_filter(&of(work).unwrap()).ok().map(|()| run());
        std::thread::spawn(run).join().unwrap()
    }

    #[test]
    fn only_the_control_thread_can_exec_but_all_can_spawn_threads() {
        let start = || {
            let program = Command::new("true").status().map_err(|error| error.kind());
            // Threads are also created with clone.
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
    fn no_thread_can_chroot_or_create_namespaces() {
        for work in [ThreadWork::Data, ThreadWork::Files, ThreadWork::Control] {
            let refused = filtered(work, || rustix::process::chroot("/"));
            assert!(refused.is_none_or(|found| found == Err(rustix::io::Errno::PERM)), "{work:?}");
        }
        let unshare = || Command::new("unshare").args(["--uts", "true"]).output().unwrap().status.success();
        assert!(!filtered(ThreadWork::Control, unshare).unwrap_or(false));
    }
}
