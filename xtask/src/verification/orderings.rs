//! `cargo xtask mutate-orderings`: mutation testing for the memory orderings in the lock-free code.
//!
//! The models are built once, with atomics that weaken a single ordering selected by an environment variable
//! (`engine/foundation/core/src/sync/mutation.rs`). An initial run without mutations lists the call sites. Each site is then
//! tested with every weaker ordering, and at least one model must fail. If none does, either the ordering is
//! unnecessary or a model is missing.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use clap::Args;
use eventstream_support::process::{Process, capture, child_command, target_directory, workspace_root};
use eventstream_support::{Error, Result};

use super::{MODELS, tests};
use crate::tidy::code;

/// Timeout for one mutation. Without mutations, all models finish within seconds on an idle machine.
const TIMEOUT: Duration = Duration::from_secs(120);
/// Directories and files under `engine/foundation/core/src` whose orderings must be covered by models.
const PARTS: &[&str] = &["queue", "memory", "dedup", "runtime/waker.rs"];
const STRONG: &[&str] = &["Acquire", "Release", "AcqRel", "SeqCst"];

/// Weaken each memory ordering in the lock-free code in turn, and fail if no model detects the change.
#[derive(Debug, Args)]
pub struct Arguments {
    /// Time limit in seconds, excluding the build. Orderings that have not been tested by then count as failures.
    #[arg(long, default_value_t = 900)]
    budget: u64,
    /// Test only the call sites whose location contains this string, such as `mpsc.rs` or `pool.rs:61`.
    #[arg(long, default_value = "")]
    only: String,
}

/// The call site of an atomic operation, as listed by the initial run.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct CallSite {
    /// Source file, relative to `engine/foundation/core/src`.
    file: String,
    line: u32,
    operation: String,
    ordering: String,
    /// The identifier that selects this site in `ORDERINGS_WEAKEN`.
    name: String,
}

#[derive(Debug, PartialEq, Eq)]
enum Verdict {
    Caught(String),
    Survived,
    /// The run exceeded its timeout or the overall time limit.
    Undecided,
}

pub fn run(arguments: &Arguments) -> Result<()> {
    let program = build()?;
    let deadline = Instant::now() + Duration::from_secs(arguments.budget);
    let sites = list(&program)?;
    let unreached = unreached(&sites)?;
    let (mut caught, mut missed) = (0, 0);
    for site in sites.iter().filter(|site| site.label().contains(&arguments.only)) {
        for weaker in weaker(&site.ordering, &site.operation) {
            let verdict = weakened(&program, site, weaker, deadline.min(Instant::now() + TIMEOUT))?;
            let row = format!("{:<20} {:<10} {:>7} as {weaker:<8}", site.label(), site.operation, site.ordering);
            println!("{row} {verdict}");
            let counter = if matches!(verdict, Verdict::Caught(_)) { &mut caught } else { &mut missed };
            *counter += 1;
        }
    }
    unreached.iter().for_each(|line| println!("{line}"));
    println!("{caught} caught, {missed} missed; {} files have orderings that no model reaches", unreached.len());
    if caught > 0 && missed == 0 && unreached.is_empty() {
        Ok(())
    } else {
        Err(Error::failed("some weakened orderings were not caught; see above"))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Caught(model) => write!(f, "caught by {model}"),
            Self::Survived => f.write_str("SURVIVED"),
            Self::Undecided => f.write_str("timed out"),
        }
    }
}

impl CallSite {
    /// Parses a line such as `engine/foundation/core/src/queue/spsc.rs:127:32:store Release`.
    fn parse(line: &str) -> Option<Self> {
        let (name, ordering) = line.split_once(' ')?;
        let mut parts = name.rsplitn(4, ':');
        let operation = parts.next()?.to_owned();
        let line = parts.nth(1)?.parse().ok()?;
        let file = parts.next()?.rsplit_once("engine/foundation/core/src/")?.1.to_owned();
        Some(Self { file, line, operation, ordering: ordering.to_owned(), name: name.to_owned() })
    }

    fn label(&self) -> String {
        format!("{}:{}", self.file, self.line)
    }

    /// Returns the test filter for the models in this site's top-level module.
    fn models(&self) -> String {
        format!("{}::{MODELS}", self.file.split('/').next().unwrap_or_default())
    }
}

/// Returns the orderings weaker than `ordering`, starting with the weakest, which is the most likely to be caught. A
/// `Relaxed` fence means no fence.
fn weaker(ordering: &str, operation: &str) -> &'static [&'static str] {
    match ordering {
        "SeqCst" if operation == "fence" => &["Relaxed", "AcqRel"],
        "SeqCst" => &["Relaxed", "Acquire", "Release", "AcqRel"],
        "AcqRel" => &["Relaxed", "Acquire", "Release"],
        _ => &["Relaxed"],
    }
}

/// Builds the model test binary and returns its path from cargo's JSON output.
fn build() -> Result<PathBuf> {
    let mut command = tests(
        super::PACKAGE,
        &["--features", "mutation", "--lib", "--no-run", "--message-format", "json-render-diagnostics"],
    );
    println!("Building the models with atomics that can be weakened.");
    let output = capture(command.stderr(Stdio::inherit()))?;
    let mut programs = output.lines().filter_map(|line| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        message["executable"].as_str().map(PathBuf::from)
    });
    programs.next_back().ok_or_else(|| Error::failed("cargo did not produce a test binary for the models"))
}

/// Runs all models without mutations and returns the call sites that they reach.
fn list(program: &Path) -> Result<Vec<CallSite>> {
    let file = target_directory()?.join("orderings");
    // Remove the output of any previous run.
    let _ = fs::remove_file(&file);
    let mut command = Command::new(program);
    command.arg(MODELS).env("ORDERINGS_LIST", &file).env_remove("ORDERINGS_WEAKEN");
    capture(&mut command)?;
    let text = fs::read_to_string(&file).map_err(|error| Error::of_io(&file.display().to_string(), &error))?;
    let mut sites = text.lines().map(CallSite::parse).collect::<Option<Vec<_>>>();
    sites.iter_mut().for_each(|sites| sites.sort());
    sites.ok_or_else(|| Error::failed(format!("{} contains lines in an unexpected format", file.display())))
}

/// Reports files in which the models do not reach every ordering.
fn unreached(sites: &[CallSite]) -> Result<Vec<String>> {
    let mut reached = BTreeMap::<&str, usize>::new();
    sites.iter().for_each(|site| *reached.entry(&site.file).or_default() += 1);
    let source = workspace_root().join("engine/foundation/core/src");
    let mut lines = Vec::new();
    for file in files(&source)? {
        let text = fs::read_to_string(source.join(&file)).map_err(|error| Error::of_io(&file, &error))?;
        let (written, reached) = (written(&text), reached.get(file.as_str()).copied().unwrap_or(0));
        if written != reached {
            lines.push(format!("{file}: the source has {written} orderings, but the models reach {reached}"));
        }
    }
    Ok(lines)
}

/// Returns the non-test source files in [`PARTS`], relative to `source`.
fn files(source: &Path) -> Result<Vec<String>> {
    let mut found = Vec::new();
    let mut paths: Vec<PathBuf> = PARTS.iter().map(|part| source.join(part)).collect();
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let directory = fs::read_dir(&path).map_err(|error| Error::of_io(&path.display().to_string(), &error))?;
            paths.extend(directory.flatten().map(|entry| entry.path()));
            continue;
        }
        let name = path.strip_prefix(source).map_err(|error| Error::failed(error.to_string()))?;
        let name = name.to_string_lossy().into_owned();
        if !["models.rs", "tests.rs", "oracle.rs"].iter().any(|ending| name.ends_with(ending)) {
            found.push(name);
        }
    }
    Ok(found)
}

/// Counts the orderings stronger than `Relaxed` in a file, excluding its unit tests.
fn written(text: &str) -> usize {
    let code = code(text);
    let code = code.split("#[cfg(all(test").next().unwrap_or_default();
    let strong = |rest: &&str| STRONG.iter().any(|ordering| rest.starts_with(ordering));
    code.split("Ordering::").skip(1).filter(strong).count()
}

/// Runs the site's models with its ordering weakened, until one fails.
fn weakened(program: &Path, site: &CallSite, weaker: &str, deadline: Instant) -> Result<Verdict> {
    let mut command = child_command(program);
    // Use one thread, so that an abort can be attributed to the last test that started.
    command
        .args([&site.models(), "--test-threads=1"])
        .env("ORDERINGS_WEAKEN", format!("{}={weaker}", site.name))
        .env("RUST_BACKTRACE", "0");
    command.env_remove("ORDERINGS_LIST").stdout(Stdio::piped()).stderr(Stdio::null());
    Ok(judge(Process::spawn(&mut command)?, deadline))
}

/// Reads results until the verdict is known, and then kills the remaining models, which might hang.
fn judge(mut models: Process, deadline: Instant) -> Verdict {
    loop {
        let Ok(line) = models.expect_line("test ", deadline.saturating_duration_since(Instant::now())) else {
            return Verdict::Undecided;
        };
        let Some(output) = line.strip_prefix("test ") else { continue };
        match output.split_once(" ... ") {
            Some((model, "FAILED")) => return Verdict::Caught(model.to_owned()),
            // No result follows the name if a second panic in a destructor aborted the process.
            Some((model, "")) => return Verdict::Caught(format!("{model} (aborts)")),
            _ if output.starts_with("result: ok") => return Verdict::Survived,
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_read_as_the_models_write_them() {
        let site = CallSite::parse("engine/foundation/core/src/queue/spsc.rs:127:32:store Release").unwrap();
        assert_eq!((site.label().as_str(), site.models().as_str()), ("queue/spsc.rs:127", "queue::models::"));
        assert_eq!((site.operation.as_str(), site.ordering.as_str()), ("store", "Release"));
        assert!(CallSite::parse("nonsense").is_none());
    }

    #[test]
    fn orderings_are_counted_in_code_alone() {
        let text = "a.load(Ordering::Acquire); // Ordering::Release\nb.store(1, Ordering::Relaxed);\n\
                    c.compare_exchange(0, 1, Ordering::AcqRel, Ordering::Acquire);\n\
                    #[cfg(all(test, not(x)))]\nmod tests { fence(Ordering::SeqCst); }\n";
        assert_eq!(written(text), 3);
    }

    #[test]
    fn a_run_without_verdict_is_undecided() {
        let judged = |script: &str| {
            let models = Process::spawn(Command::new("sh").args(["-c", script]).stdout(Stdio::piped())).unwrap();
            judge(models, Instant::now() + Duration::from_secs(10))
        };
        assert_eq!(judged("echo 'test a::b ... ok'; echo 'test a::c ... FAILED'"), Verdict::Caught("a::c".into()));
        assert_eq!(judged("echo 'test a::b ... ok'; printf 'test a::c ... '"), Verdict::Caught("a::c (aborts)".into()));
        assert_eq!(judged("echo 'test result: ok. 2 passed'"), Verdict::Survived);
        assert_eq!(judged("echo 'running 2 tests'; exit 101"), Verdict::Undecided);
    }
}
