//! Reads the console output of a guest that has stopped before its last scenario ended.

/// Number of console lines that a report shows. A kernel's oops starts with its cause, registers and call trace.
const EXCERPT_LINES: usize = 40;
/// Maximum number of new guests that one kernel gets after the emulator's faults.
const REPEATS_MAX: u32 = 3;

pub struct Crash<'a> {
    /// The output of the scenarios that ended.
    pub completed: &'a str,
    interrupted: &'a str,
}

impl<'a> Crash<'a> {
    pub fn new(output: &'a str) -> Self {
        let last_end = output.rfind("GUEST-ENDED ").and_then(|start| Some(start + output[start..].find('\n')? + 1));
        let (completed, interrupted) = output.split_at(last_end.unwrap_or(0));
        Self { completed, interrupted }
    }

    pub fn follows_failed_test(&self) -> bool {
        self.interrupted.contains(" ... FAILED")
    }

    /// Returns whether the interrupted scenario may run again, after `repeat_count` earlier repeats.
    pub fn may_repeat(&self, repeat_count: u32) -> bool {
        self.is_emulator_fault() && !self.follows_failed_test() && repeat_count < REPEATS_MAX
    }

    /// Detects a known QEMU bug. The kernel patches its own jumps, such as the one to an XDP program, through a
    /// temporary breakpoint while other CPUs execute them. QEMU occasionally hits the breakpoint after its removal.
    fn is_emulator_fault(&self) -> bool {
        self.interrupted.split_once("Oops: ").is_some_and(|(_, cause)| cause.starts_with("int3"))
    }

    /// Returns the start of the kernel's report, or else the last lines.
    pub fn excerpt(&self) -> impl Iterator<Item = &'a str> {
        let lines = self.interrupted.lines();
        let report = lines.clone().position(|line| ["BUG", "Oops", "Kernel panic"].iter().any(|it| line.contains(it)));
        let start = report.unwrap_or_else(|| lines.clone().count().saturating_sub(EXCERPT_LINES));
        lines.skip(start).take(EXCERPT_LINES)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_stale_breakpoint_is_repeated_and_only_a_few_times() {
        let completed = "GUEST-RUNS a\ntest one ... FAILED\nGUEST-ENDED a\n";
        let output = format!("{completed}GUEST-RUNS b\ntest two ... [ 9.1] Oops: int3: 0000 SMP\n[ 9.1] RIP: 0010\n");
        let crash = Crash::new(&output);
        assert_eq!((crash.completed, crash.excerpt().count()), (completed, 2));
        assert!(crash.may_repeat(REPEATS_MAX - 1) && !crash.may_repeat(REPEATS_MAX));
        for (case, output) in [
            ("a test failed first", output.replace("test two", "test two ... FAILED\ntest three")),
            ("another oops", output.replace("int3", "general protection fault")),
            ("no report", "GUEST-RUNS a\n".to_owned()),
        ] {
            assert!(!Crash::new(&output).may_repeat(0), "{case}");
        }
    }
}
