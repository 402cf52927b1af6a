//! Loads the steering program: with its latency stamps where the kernel can do them, otherwise without.
//!
//! - **Thread**: control, at start. **Out**: the loaded object, or the one line that says why the kernel refused it.
//!
//! Stamps need `bpf_xdp_adjust_meta`, which some kernels do not offer to XDP programs. Steering needs it not: the object has a
//! switch for stamps that is off unless a loader turns it on.

use std::path::Path;

use aya::programs::{ProgramError, Xdp};
use aya::{Ebpf, EbpfLoader};
use eventstream_steer::maps;
use eventstream_steer::senders::SourceRate;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::error::describe;

const LOG_TARGET: &str = "eventstream::nic::load";

/// The steering object in the kernel.
pub(super) struct Loaded {
    pub ebpf: Ebpf,
    /// Why packets carry no stamps; none if they do.
    pub without_stamps: Option<String>,
}

/// Loads the object in `file`, or the built-in one, with a rate for each source if there is one. The reason on failure is one line, for the operator.
pub(super) fn load(file: Option<&Path>, rate: SourceRate) -> Result<Loaded, String> {
    raise_memory_limit();
    let refusal = match load_with(file, rate, true) {
        Ok(ebpf) => return Ok(Loaded { ebpf, without_stamps: None }),
        Err(refusal) => refusal,
    };
    Ok(Loaded { ebpf: load_with(file, rate, false)?, without_stamps: Some(refusal) })
}

/// Kernels before 5.11 count maps as locked memory, and refuse more of them than the limit with EPERM.
fn raise_memory_limit() {
    let unlimited = Rlimit { current: None, maximum: None };
    if setrlimit(Resource::Memlock, unlimited).is_err() {
        // Without CAP_SYS_RESOURCE only as far as the hard limit; where that is too little, loading fails and says so.
        let maximum = getrlimit(Resource::Memlock).maximum;
        let _ = setrlimit(Resource::Memlock, Rlimit { current: maximum, maximum });
    }
}

fn load_with(file: Option<&Path>, rate: SourceRate, stamps: bool) -> Result<Ebpf, String> {
    let stamps = u32::from(stamps);
    let mut loader = EbpfLoader::new();
    // Objects of earlier versions have no such switch.
    loader.override_global(maps::STAMPS, &stamps, false);
    if rate.is_limited() {
        // An object without them would let every source send as it likes.
        loader.override_global(maps::SOURCE_INTERVAL_NS, &rate.interval_ns, true);
        loader.override_global(maps::SOURCE_BURST_NS, &rate.burst_ns, true);
        loader.map_max_entries(maps::SOURCES, maps::SOURCE_COUNT);
    }
    let loaded = match file {
        Some(path) => loader.load_file(path),
        None => loader.load(eventstream_steer::STEER_OBJECT),
    };
    let mut ebpf = loaded.map_err(|error| format!("steering program: {}", describe(&error)))?;
    steer(&mut ebpf)?.load().map_err(|error| format!("steering program: {}", refusal(&error)))?;
    Ok(ebpf)
}

/// The program in its object.
pub(super) fn steer(ebpf: &mut Ebpf) -> Result<&mut Xdp, String> {
    let program = ebpf.program_mut(maps::STEER_PROGRAM);
    let program = program.ok_or_else(|| format!("steering object has no program {}", maps::STEER_PROGRAM))?;
    program.try_into().map_err(|error| format!("steering program: {}", describe(&error)))
}

/// A refused load in one line. The verifier's log has hundreds; whoever needs them asks for debug messages.
fn refusal(error: &ProgramError) -> String {
    let ProgramError::LoadError { io_error, verifier_log } = error else { return describe(error) };
    let log = verifier_log.to_string();
    tracing::debug!(target: LOG_TARGET, %log, "the verifier refused the steering program");
    match verifier_cause(&log) {
        Some(cause) => format!("{}: {cause}", describe(io_error)),
        None => describe(io_error),
    }
}

/// What the verifier objects to: its last line before the statistics that close the log.
fn verifier_cause(log: &str) -> Option<&str> {
    let is_statistics = |line: &&str| {
        ["processed ", "verification time ", "stack depth ", "insns processed "]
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
            processed 182 insns (limit 1000000) max_states_per_insn 0 total_states 12 peak_states 12 mark_read 3\n\0";
        assert_eq!(verifier_cause(log), Some("program of this type cannot use helper bpf_xdp_adjust_meta#54"));
        assert_eq!(verifier_cause("processed 0 insns"), None);
        assert_eq!(verifier_cause(""), None);
    }
}
