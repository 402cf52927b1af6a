//! The steps of `check`, `test` and `verify`, ordered with the fastest first.

use std::path::Path;
use std::process::Command;

use eventstream_support::process::{capture, cargo, shown, target_directory, visible, workspace_root};
use eventstream_support::{Error, Result};

use super::runner::Selection;
use super::{Context, c, javascript, lints, packages, python};
use crate::build::{cargo_for_package, cargo_for_tests};
use crate::libtest::count;
use crate::outcome::Outcome;
use crate::setup::Purpose;
use crate::verification::{self, Sanitizer};
use crate::{ebpf, vm};

/// Time limit per fuzz target. This is enough to reach the parsers' limits, because the seeds are already close to them.
const FUZZ_SECONDS: u32 = 5;
const FUZZ_SECONDS_FULL: u32 = 120;
/// Number of clusters to simulate. An injected bug shows up within a few hundred runs, and the rarest real bugs took
/// several thousand.
const CLUSTERS: &str = "1000";
const CLUSTERS_FULL: &str = "10000";
const SOAK_SECONDS: &str = "60";
const SOAK_SECONDS_FULL: &str = "1800";
const FOUR_SHARDS: (&str, &str) = ("EVENTSTREAM_TEST_SHARDS", "4");

const CHAOS_TESTS: &str = "cluster::chaos::";
/// Tests that take ten seconds or more each.
const SLOW_TESTS: [&str; 18] = [
    "a_cluster_grows_restarts_and_shrinks",
    "a_dead_clients_subscription_is_released",
    "a_fault_in_any_file_is_repaired",
    "a_field_that_never_occurs",
    "a_paused_node_repeats_nothing",
    "a_stalled_receiver_is_waited_for",
    "a_stop_a_pause_and_a_restart",
    "a_stop_keeps_its_handler_running",
    "a_stop_of_one_node_waits",
    "an_exporter_whose_clock_stays_wrong",
    "critical_events_get_through_and_the_state_is_stable",
    "dead_clients_lose_their_subscriptions",
    "each_accident_costs_only_its_part",
    "every_node_names_the_gap",
    "hysteresis_halves_the_transitions",
    "members_that_stop_in_turn",
    "overlapping_segments_are_reported",
    "the_topic_table_has_a_size_limit",
];

/// The browser test modules in `system`. These and `PACKAGE_TESTS` have their own steps, and the `servers` step runs
/// all other modules.
const BROWSER_TESTS: [&str; 2] = ["web::", "live_page::"];
const PACKAGE_TESTS: [&str; 2] = ["package::", "kubernetes::"];

#[derive(Clone, Copy)]
pub struct Step {
    pub name: &'static str,
    pub about: &'static str,
    /// Tools that only this step needs. If they cannot be installed, the step is skipped.
    needs: &'static [Purpose],
    run: fn(&Context) -> Result<Outcome>,
}

impl Step {
    pub(super) fn outcome(&self, context: &Context) -> Outcome {
        if let Err(error) = context.installer.ensure(self.needs) {
            return Outcome::skip(format!("tools: {error}"));
        }
        (self.run)(context).unwrap_or_else(|error| {
            println!("    {error}");
            Outcome::failure(error.to_string())
        })
    }
}

const fn step(
    name: &'static str,
    about: &'static str,
    needs: &'static [Purpose],
    run: fn(&Context) -> Result<Outcome>,
) -> Step {
    Step { name, about, needs, run }
}

const TIDY: Step = step("tidy", "rules for source, layering and documentation", &[], tidy);
const FMT: Step = step("fmt", "formatting", &[Purpose::Style], |_| checked(cargo().args(["fmt", "--all", "--check"])));
const PYTHON: Step = step("python", "ruff and mypy on new files", &[], |context| python::check(context.installer));
const CLIPPY: Step = step("clippy", "builds every target, with lints", &[Purpose::Style], |context| {
    lints::build(cargo_for_tests(&["build"], context.features), &["--all-targets"])
});

pub const CHECK: &[Step] = &[TIDY, FMT, PYTHON, CLIPPY, step("tests", "unit and pipeline tests", &[], unit_tests)];

/// The steps of `check CRATE`.
pub const CHECK_PACKAGE: &[Step] = &[
    step("fmt", "formatting", &[Purpose::Style], |context| {
        checked(cargo().args(["fmt", "--check", "--package", context.package]))
    }),
    step("clippy", "builds the crate's tests, with lints", &[Purpose::Style], |context| {
        lints::build(cargo_for_package(&["build"], context.package), &["--tests"])
    }),
    step("tests", "the crate's tests", &[], |context| {
        Selection { package: Some(context.package), ..selection(context, &["--tests"]) }.run()
    }),
];

pub const TEST: &[Step] = &[
    TIDY,
    FMT,
    PYTHON,
    step("c", "lints of the C header", &[], |_| c::check()),
    step("javascript", "lints and types of the web page", &[], |context| javascript::check(context.installer)),
    step("clippy", "builds the tests, with lints", &[Purpose::Style], |context| {
        lints::build(cargo_for_tests(&["build"], context.features), &["--bins", "--examples", "--tests"])
    }),
    step("tests", "unit and integration tests", &[], all_tests),
    step("doctests", "examples in the API docs, and code that must not compile", &[], doctests),
];

pub const VERIFY: &[Step] = &[
    CLIPPY,
    step("simulator", "the replicated stream under faults", &[], simulator),
    step("chaos", "a cluster of real processes under random faults", &[], chaos),
    step("soak", "mixed traffic with pauses, floods, reloads and takeovers", &[], |context| soak(context, &[])),
    step("models", "the lock-free code under loom and shuttle", &[], models),
    step("sanitizers", "the lock-free code under ThreadSanitizer and AddressSanitizer", &[], sanitizers),
    step("benches", "every benchmark, with a small load", &[], benches),
    step("browser", "the web pages in Chromium", &[], |context| system_tests(context, &BROWSER_TESTS, &[])),
    step(
        "servers",
        "real senders, targets, Prometheus and gRPC clients",
        &[Purpose::Pip, Purpose::Servers, Purpose::Certificate],
        servers,
    ),
    step("packages", "Debian packages and Kubernetes", &[Purpose::Pip], packages),
    step("vm", "real NIC drivers and other kernels, emulated", &[], |context| vm::check(context.is_full)),
];

/// Steps that run only with `verify --full` or when named explicitly. `ebpf` must first build its linker, and `tidy`
/// already detects objects that are older than their sources. `fuzz` must compile the decoders again, and every test
/// run already feeds them mutated input. `overload`, `shards` and `soak-shards` take minutes, `restarts` needs a fast
/// machine, and `embedding` and `arm64` must build every dependency again.
pub const FULL: &[Step] = &[
    step("ebpf", "rebuilds the committed XDP programs from their sources", &[Purpose::Ebpf], ebpf_objects),
    step("fuzz", "the frame parser, decoders, filters and columns", &[Purpose::Fuzz], fuzz),
    step("slow", "tests that take ten seconds or more each", &[], slow_tests),
    step("overload", "fair shedding, memory limits and shutdowns on a slow disk", &[], overload),
    step("restarts", "twenty takeovers at 100,000 datagrams per second", &[], restarts),
    step("shards", "overload, order, deduplication, reloads and takeovers with four shards", &[], shards),
    step("soak-shards", "the soak with four shards", &[], |context| soak(context, &[FOUR_SHARDS])),
    step("embedding", "builds without optional features, and an application outside the workspace", &[], embedding),
    step("arm64", "a cross build, on emulated CPUs and kernels", &[], |context| vm::arm64::check(context.installer)),
];

fn checked(command: &mut Command) -> Result<Outcome> {
    println!("    {}", shown(command));
    visible(command).map(|()| Outcome::pass())
}

/// Runs `tidy` in a child process, because it needs xtask's full command-line definition, which this module cannot
/// access.
fn tidy(_: &Context) -> Result<Outcome> {
    let xtask = std::env::current_exe().map_err(|error| Error::of_io("the path of xtask", &error))?;
    checked(Command::new(xtask).arg("tidy"))
}

/// Builds the test `targets` and the binaries that the tests spawn.
fn build(context: &Context, targets: &[&str]) -> Result<()> {
    checked(cargo_for_tests(&["build"], context.features).arg("--bins").args(targets)).map(drop)
}

fn selection<'a>(context: &'a Context, targets: &'a [&'a str]) -> Selection<'a> {
    Selection { targets, features: context.features, ..Selection::default() }
}

fn unit_tests(context: &Context) -> Result<Outcome> {
    let targets = packages::own_tests()?;
    let targets = Vec::from_iter(targets.iter().map(String::as_str));
    Selection { filters: context.filter.as_deref().as_slice(), ..selection(context, &targets) }.run()
}

fn all_tests(context: &Context) -> Result<Outcome> {
    // This is a no-op unless the clippy step was skipped.
    build(context, &["--examples"])?;
    // The driver tests are marked as ignored, which `cargo test` would report as skips. The step `vm` runs them.
    let slow: &[&str] = if context.filter.is_some() { &[] } else { &SLOW_TESTS };
    let skips = &[&["drivers::", CHAOS_TESTS], slow].concat();
    Selection { filters: context.filter.as_deref().as_slice(), skips, ..selection(context, &["--tests"]) }.run()
}

fn slow_tests(context: &Context) -> Result<Outcome> {
    build(context, &["--tests"])?;
    Selection { filters: &SLOW_TESTS, ..selection(context, &["--tests"]) }.run()
}

fn doctests(context: &Context) -> Result<Outcome> {
    if context.filter.is_some() {
        return Ok(Outcome::default());
    }
    // With `--doc`, cargo would also run rustdoc on the crates that set `doctest = false`. Only doctests have a line in
    // their names.
    Selection { filters: &["(line"], ..selection(context, &[]) }.run_with_cargo()
}

fn restarts(context: &Context) -> Result<Outcome> {
    const TARGETS: &[&str] = &["--test", "engine", "--test", "gateway"];
    build(context, &[TARGETS, &["--examples"]].concat())?;
    let environment = &[("EVENTSTREAM_TEST_FULL", "1")];
    Selection { filters: &["restarts::", "one_file::edits::"], environment, ..selection(context, TARGETS) }.run()
}

fn shards(context: &Context) -> Result<Outcome> {
    const TARGETS: &[&str] = &["--test", "engine", "--test", "load"];
    build(context, &[TARGETS, &["--examples"]].concat())?;
    let filters = &["overload::", "stalls::", "restarts::", "reload", "order", "duplicate", "resen"];
    let environment = &[FOUR_SHARDS, ("RUST_TEST_THREADS", "1")];
    Selection { filters, skips: &["soak::"], environment, ..selection(context, TARGETS) }.run()
}

fn soak(context: &Context, environment: &[(&str, &str)]) -> Result<Outcome> {
    let seconds = ("SOAK_SECONDS", if context.is_full { SOAK_SECONDS_FULL } else { SOAK_SECONDS });
    load_tests(context, &["soak::"], &[environment, &[seconds]].concat())
}

/// Runs one test at a time. `.config/nextest.toml` has the same setting for nextest.
fn overload(context: &Context) -> Result<Outcome> {
    load_tests(context, &["limits::", "overload::", "stalls::"], &[("RUST_TEST_THREADS", "1")])
}

fn load_tests(context: &Context, filters: &[&str], environment: &[(&str, &str)]) -> Result<Outcome> {
    const TARGETS: &[&str] = &["--test", "load"];
    build(context, TARGETS)?;
    Selection { filters, environment, ..selection(context, TARGETS) }.run()
}

fn embedding(_: &Context) -> Result<Outcome> {
    let mut outcome = checked(cargo().args([
        "check",
        "--package",
        "eventstream",
        "--package",
        "eventstream-gateway",
        "--no-default-features",
    ]))?;
    outcome += outside_crate()?;
    Ok(outcome)
}

/// Builds the order book as a user would: as a crate outside the workspace, with the manual's `Cargo.toml`.
fn outside_crate() -> Result<Outcome> {
    // A commit would lack the changes in the working tree.
    const GIT_SOURCE: &str = r#"git = "URL_OF_THIS_REPOSITORY", rev = "COMMIT""#;
    let root = workspace_root();
    let directory = target_directory()?.join("order-book");
    let write = || {
        let page = std::fs::read_to_string(root.join("docs/embedding.md"))?;
        let pasted = page.split("```").find_map(|block| block.strip_prefix("toml")).unwrap_or_default();
        let pasted = pasted.replace(GIT_SOURCE, &format!("path = {:?}", root.join("engine")));
        let package = "[workspace]\n[package]\nname = \"order-book\"\nedition = \"2024\"\n";
        std::fs::create_dir_all(directory.join("src"))?;
        std::fs::write(directory.join("Cargo.toml"), package.to_owned() + &pasted)?;
        std::fs::copy(root.join("Cargo.lock"), directory.join("Cargo.lock"))?;
        std::fs::copy(root.join("engine/examples/order_book.rs"), directory.join("src/main.rs"))
    };
    write().map_err(|error| Error::of_io(&directory.to_string_lossy(), &error))?;
    let mut command = cargo();
    command.args(["run", "--release", "--", "check", "--config"]).arg(root.join("engine/examples/order_book.yaml"));
    checked(command.current_dir(directory).env("CARGO_TARGET_DIR", target_directory()?))
}

/// Runs the cluster simulator. On failure, the test prints the seed and how to replay it.
fn simulator(context: &Context) -> Result<Outcome> {
    let environment = &[("SEEDS", if context.is_full { CLUSTERS_FULL } else { CLUSTERS })];
    Selection { filters: &["simulator::tests::seeds"], environment, ..selection(context, &["--lib"]) }.run_with_cargo()
}

/// Runs the chaos tests with `cargo test`, because 30 seeds would exceed nextest's timeout.
fn chaos(context: &Context) -> Result<Outcome> {
    const TARGETS: &[&str] = &["--test", "engine"];
    build(context, TARGETS)?;
    let environment = &[("CHAOS_SEEDS", if context.is_full { "30" } else { "1" })];
    Selection { filters: &[CHAOS_TESTS], environment, ..selection(context, TARGETS) }.run_with_cargo()
}

/// Rebuilds the XDP programs and compares them with the committed objects. A different compiler may produce different
/// bytes, so on a mismatch the rebuilt objects must pass the steering tests instead.
fn ebpf_objects(context: &Context) -> Result<Outcome> {
    let root = workspace_root();
    ebpf::build(&root, true).map_err(Error::Failed)?;
    let rebuilt = ebpf::rebuilt_directory(&root);
    if same_objects(&rebuilt, &root.join("ebpf/object")) {
        return Ok(Outcome::pass());
    }
    let environment = &[(ebpf::OBJECT_VARIABLE, &*rebuilt.to_string_lossy())];
    Selection { filters: &["steering::"], environment, ..selection(context, &["--test", "kernel"]) }.run()
}

fn same_objects(rebuilt: &Path, committed: &Path) -> bool {
    let objects = std::fs::read_dir(rebuilt).into_iter().flatten().flatten();
    objects
        .filter(|entry| entry.path().extension().is_some_and(|ending| ending == "o"))
        .all(|entry| std::fs::read(entry.path()).ok() == std::fs::read(committed.join(entry.file_name())).ok())
}

fn models(_: &Context) -> Result<Outcome> {
    let mut outcome = count(&mut verification::models())?;
    outcome += count(&mut verification::broadcast_models())?;
    outcome += count(&mut verification::schedules())?;
    Ok(outcome)
}

fn sanitizers(_: &Context) -> Result<Outcome> {
    let version = capture(cargo().arg("-vV"))?;
    let host = version.lines().find_map(|line| line.strip_prefix("host: "));
    let host = host.ok_or_else(|| Error::failed("cannot find the host triple in the output of `cargo -vV`"))?;
    let mut outcome = Outcome::default();
    for sanitizer in [Sanitizer::Thread, Sanitizer::Address] {
        outcome += count(&mut sanitizer.tests(host)?)?;
        outcome += sanitizer.finds_seeded_fault(host)?;
    }
    outcome += count(&mut Sanitizer::Address.broadcast_readers(host)?)?;
    Ok(outcome)
}

fn fuzz(context: &Context) -> Result<Outcome> {
    let directory = workspace_root().join("tests/fuzz");
    let cargo_fuzz = |arguments: &[&str]| {
        let mut command = verification::unstable_cargo();
        command.arg("fuzz").args(arguments).current_dir(&directory);
        command
    };
    let mut outcome = Outcome::default();
    for target in capture(&mut cargo_fuzz(&["list"]))?.split_whitespace() {
        let (found, seeds) = (format!("corpus/{target}"), format!("seeds/{target}"));
        let seconds = format!("-max_total_time={}", if context.is_full { FUZZ_SECONDS_FULL } else { FUZZ_SECONDS });
        std::fs::create_dir_all(directory.join(&found)).map_err(|error| Error::of_io(&found, &error))?;
        let arguments = ["run", target, &found, &seeds, "--", &seconds, "-verbosity=0", "-print_final_stats=1"];
        outcome += checked(&mut cargo_fuzz(&arguments))?;
    }
    if outcome == Outcome::default() { Err(Error::failed("no fuzz targets found")) } else { Ok(outcome) }
}

fn benches(context: &Context) -> Result<Outcome> {
    build(context, &["--test", "pipeline"])?;
    selection(context, &["--bin", "e2e", "--bench", "*"]).run_with_cargo()
}

fn servers(context: &Context) -> Result<Outcome> {
    // Without these tools, only Kafka's tests are skipped.
    if context.is_full
        && let Err(error) = context.installer.ensure(&[Purpose::Kafka])
    {
        println!("    {error}");
    }
    system_tests(context, &[], &[&BROWSER_TESTS[..], &PACKAGE_TESTS].concat())
}

fn packages(context: &Context) -> Result<Outcome> {
    system_tests(context, &PACKAGE_TESTS, &[])
}

fn system_tests(context: &Context, filters: &[&str], skips: &[&str]) -> Result<Outcome> {
    const TARGETS: &[&str] = &["--test", "system"];
    build(context, TARGETS)?;
    let environment: &[_] = if context.is_full { &[("EVENTSTREAM_TEST_FULL", "1")] } else { &[] };
    Selection { filters, skips, environment, ..selection(context, TARGETS) }.run()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::setup::Installer;

    fn outcome(needs: &'static [Purpose]) -> Outcome {
        let context = Context::new(Installer::FORBIDDEN, "");
        step("a", "b", needs, |_| Err(Error::failed("it ran"))).outcome(&context)
    }

    #[test]
    fn a_step_is_skipped_if_its_tools_are_missing_and_an_error_is_a_failure() {
        assert_eq!(outcome(&[]), Outcome::failure("it ran"));
        let skipped = outcome(&[Purpose::NeverMet]);
        assert_eq!((skipped.passed, skipped.failed), (0, 0));
        assert!(skipped.skipped[0].contains("no-such-package"), "{skipped:?}");
    }
}
