//! Loads the steering program, with receive timestamps and multi-buffer packets if the kernel supports them.
//!
//!
//! - **Thread**: control, at startup. **Out**: the loaded object, or a one-line reason why the kernel rejected it.
//!
//! Timestamps need `bpf_xdp_adjust_meta`, which some kernels do not offer to XDP programs. Steering does not need it,
//! so timestamps are disabled unless the loader enables them.

use aya::maps::{Map, MapError};
use aya::programs::{ProgramError, Xdp};
use aya::{Ebpf, EbpfLoader};
use eventstream_steer::maps;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::error::describe;
use super::jumbo::lacks_multi_buffer_sockets;
use super::options::XdpOptions;
use super::privileges::{PROGRAM, explain};

const LOG_TARGET: &str = "eventstream::nic::load";

/// Loads the program `name` from the configured object, or from the built-in one, and configures its per-source rate
/// limit. Also returns the reason why timestamps are unavailable, if they are. The error is a one-line message for the
/// operator.
pub(super) fn load(options: &XdpOptions, name: &str, is_bond: bool) -> Result<(Ebpf, Option<String>), String> {
    raise_memory_limit();
    match load_with(options, name, is_bond, true) {
        Ok(ebpf) => Ok((ebpf, None)),
        Err(refusal) => Ok((load_with(options, name, is_bond, false)?, Some(refusal))),
    }
}

/// Raises `RLIMIT_MEMLOCK`. Kernels before 5.11 charge maps to this limit, and fail with EPERM if it is exceeded.
fn raise_memory_limit() {
    let unlimited = Rlimit { current: None, maximum: None };
    if setrlimit(Resource::Memlock, unlimited).is_err() {
        // Without CAP_SYS_RESOURCE, use the hard limit. If that is too low, loading fails and reports it.
        let maximum = getrlimit(Resource::Memlock).maximum;
        let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    }
}

fn load_with(options: &XdpOptions, name: &str, is_bond: bool, stamps: bool) -> Result<Ebpf, String> {
    let (stamps, rate) = (u32::from(stamps), options.source_rate);
    let mut loader = EbpfLoader::new();
    loader.override_global(maps::STAMPS, &stamps, true);
    if name == maps::STEER_FRAGS_PROGRAM && lacks_multi_buffer_sockets() {
        loader.override_global(maps::HAS_SINGLE_BUFFER_SOCKETS, &1_u32, true);
    }
    if is_bond {
        loader.override_global(maps::IS_BOND, &1_u32, true);
    }
    if rate.is_limited() {
        loader.override_global(maps::SOURCE_INTERVAL_NS, &rate.interval_ns, true);
        loader.override_global(maps::SOURCE_BURST_NS, &rate.burst_ns, true);
        loader.map_max_entries(maps::SOURCES, maps::SOURCE_COUNT);
    }
    let loaded = match &options.object {
        Some(path) => loader.load_file(path),
        None => loader.load(eventstream_steer::STEER_OBJECT),
    };
    let mut ebpf =
        loaded.map_err(|error| explain(format!("steering program: {}", describe(&error)), &error, PROGRAM))?;
    steer(&mut ebpf, name)?
        .load()
        .map_err(|error| explain(format!("steering program: {}", refusal(&error)), &error, PROGRAM))?;
    Ok(ebpf)
}

/// Takes a map from a loaded object.
pub(super) fn take_map<M: TryFrom<Map, Error = MapError>>(ebpf: &mut Ebpf, name: &str) -> Result<M, String> {
    let map = ebpf.take_map(name).ok_or_else(|| format!("the XDP steering object has no map named {name}"))?;
    M::try_from(map).map_err(|error| format!("steering map {name}: {}", describe(&error)))
}

/// Returns the steering program from a loaded object.
pub(super) fn steer<'a>(ebpf: &'a mut Ebpf, name: &str) -> Result<&'a mut Xdp, String> {
    let program =
        ebpf.program_mut(name).ok_or_else(|| format!("the XDP steering object has no program named {name}"))?;
    program.try_into().map_err(|error| format!("steering program: {}", describe(&error)))
}

/// Summarizes a load error in one line. The full verifier log has hundreds of lines, and is logged at debug level.
fn refusal(error: &ProgramError) -> String {
    let ProgramError::LoadError { io_error, verifier_log } = error else { return describe(error) };
    let log = verifier_log.to_string();
    tracing::debug!(target: LOG_TARGET, %log, "the eBPF verifier refused the steering program");
    match verifier_cause(&log) {
        Some(cause) => format!("{}: {cause}", describe(io_error)),
        None => describe(io_error),
    }
}

/// Returns the verifier's error, which is the last line before the statistics at the end of the log.
fn verifier_cause(log: &str) -> Option<&str> {
    let is_statistics = |line: &&str| {
        ["processed ", "verification time ", "stack depth ", "insns processed ", "subprog "]
            .iter()
            .any(|start| line.starts_with(start))
    };
    log.lines().map(|line| line.trim_matches(['\0', ' '])).rfind(|line| !line.is_empty() && !is_statistics(line))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_cause_is_the_line_before_the_statistics() {
        let log = "0: R1=ctx() R10=fp0\n; let x = 1;\n217: (85) call bpf_xdp_adjust_meta#54\n\
            program of this type cannot use helper bpf_xdp_adjust_meta#54\nverification time 171 usec\nstack depth 40\n\
            subprog 1 (memset) static insns_self 676 insns_total 676 stack 0\n\
            processed 182 insns (limit 1000000) max_states_per_insn 0 total_states 12 peak_states 12 mark_read 3\n\0";
        assert_eq!(verifier_cause(log), Some("program of this type cannot use helper bpf_xdp_adjust_meta#54"));
        assert_eq!(verifier_cause("processed 0 insns"), None);
        assert_eq!(verifier_cause(""), None);
    }
}
