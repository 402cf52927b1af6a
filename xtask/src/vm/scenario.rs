//! The scenarios that run in the emulated machine. Each selects workspace tests by name.

use std::path::{Path, PathBuf};

use eventstream_support::process::{capture, tool};
use eventstream_support::{Error, PROGRAMS_VARIABLE, Result};

use super::cross::{self, Cross};
use super::kernel::Release;
use super::nic::{Nic, VIRTIO};
use crate::build::{TEST_FEATURES, cargo_for_tests};

/// A named group of related tests.
pub struct Scenario {
    pub name: &'static str,
    pub what: &'static str,
    /// The test binary.
    program: &'static str,
    /// Filters for its tests.
    tests: &'static [&'static str],
    guests: Guests,
}

/// The guests in which a scenario runs, unless it is chosen by name.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Guests {
    /// Virtio NICs and the latest kernel.
    Latest,
    /// Virtio NICs and older kernels. On the latest kernel, the other scenarios already cover it.
    Older,
    /// Each of the other NICs.
    OtherNics,
    /// Each arm64 kernel.
    Arm64,
}

const fn latest(name: &'static str, what: &'static str, tests: &'static [&'static str]) -> Scenario {
    Scenario { name, what, program: "kernel", tests, guests: Guests::Latest }
}

const fn other_nics(name: &'static str, what: &'static str, tests: &'static [&'static str]) -> Scenario {
    Scenario { name, what, program: "kernel", tests, guests: Guests::OtherNics }
}

const fn arm64(
    name: &'static str,
    what: &'static str,
    program: &'static str,
    tests: &'static [&'static str],
) -> Scenario {
    Scenario { name, what, program, tests, guests: Guests::Arm64 }
}

/// The scenarios that `verify` runs only with `--full`, because together they take minutes.
pub const SLOW_SCENARIOS: [&str; 9] =
    ["pktgen-samples", "nic-report", "devices", "bond", "slow-disk", "stall", "pause", "huge-pages", "takeover"];

pub const SCENARIOS: &[Scenario] = &[
    Scenario {
        name: "start",
        what: "the engine starts on older kernels, and falls back when a feature is missing",
        program: "kernel",
        tests: &["every_kernel"],
        guests: Guests::Older,
    },
    latest("pktgen", "pktgen floods four zero-copy queues", &["the_kernels_generator"]),
    latest("pktgen-samples", "pktgen's loss with the options of its sample scripts", &["pktgens_sample_options"]),
    latest("nic-report", "`cargo xtask run --iface` measures a NIC with pktgen", &["the_nic_report_"]),
    latest("modes", "copy mode, generic XDP, jumbo frames and busy polling", &["without_zero_copy", "on_every_kernel"]),
    latest(
        "devices",
        "a VLAN, a macvlan device and a bridge on top of the NIC",
        &["a_vlan_", "a_macvlan_", "a_bridge_"],
    ),
    latest("bond", "a bond whose members fail over, leave and return", &["a_bond_"]),
    latest("slow-disk", "backpressure and a pause on zero-copy queues, while the host is pinged", &["a_slow_disk_"]),
    latest("link", "the link goes down and up under load", &["a_link_that_goes_down"]),
    latest("queues", "the number of NIC queues changes under load", &["queues_that_come_and_go"]),
    latest("driver", "the NIC's driver is unbound and bound again", &["a_driver_that_comes_back"]),
    latest("stall", "a data thread stalls while the interface keeps receiving", &["a_data_thread_that_stalls"]),
    latest("pause", "pause, resume and drain with packets in the rings", &["packets_in_the_rings"]),
    latest(
        "numa",
        "frames and threads on the NIC's NUMA node and on a remote node",
        &["memory_and_threads", "a_thread_on_another_node", "memory_that_a_control_group"],
    ),
    latest(
        "huge-pages",
        "a control group limits memory and huge pages",
        &["huge_pages_that", "default_buffers_shrink"],
    ),
    latest("unprivileged", "an unprivileged user with only the capabilities that XDP needs", &["an_ordinary_user"]),
    latest("host", "only packets on the host's own VLANs are steered", &["a_vlan_is_ours"]),
    latest("stamps", "the XDP program timestamps received packets", &["stamps_say"]),
    latest(
        "live",
        "XDP program tests that need live frames, metadata or an empty first buffer, which many kernels reject",
        &["live_frames_arrive", "steered_packets_that_are_due", "depend_on_the_first_buffer"],
    ),
    latest(
        "takeover",
        "takeovers on zero-copy queues, with the loss measured against the sender",
        &["changes::a_takeover_"],
    ),
    // Keep this scenario last in its guest. It often crashes QEMU, and any later scenario would need another boot.
    latest("kill", "the engine restarts after kill -9 under load", &["after_a_kill"]),
    other_nics("nic-sizes", "every frame size, with the host's ping and TCP", &["models::every_frame_size"]),
    other_nics("nic-pktgen", "`cargo xtask run --iface` and pktgen's extreme sizes", &["models::pktgens_"]),
    other_nics("nic-changes", "a link flap, and changes of the MTU and the rings", &["models::a_flap_"]),
    other_nics("nic-faults", "the engine notices a driver's fault that it does not know", &["models::an_unknown_"]),
    other_nics("nic-takeover", "a takeover, and the NIC's settings after the stop", &["models::a_successor_"]),
    other_nics("nic-kill", "the host and the next engine after kill -9", &["models::a_killed_"]),
    arm64("arm-memory", "huge pages, demand paging and the clock", "eventstream_core", &["memory::", "clock::"]),
    arm64("arm-filter", "the system call filter refuses what it should", "eventstream_cli", &["sandbox::"]),
    arm64(
        "arm-xdp",
        "the XDP program's verdicts, and AF_XDP on veth and on virtio",
        "kernel",
        &[
            "every_kernel_steers",
            "jumbo_frames_arrive",
            "every_kind_of_packet",
            "both_queues_receive",
            "every_case_gets_its_verdict",
            "without_multi_buffer_jumbo",
        ],
    ),
    arm64("arm-sandbox", "every thread is confined", "engine", &["only_the_control_thread_keeps_xdp"]),
    arm64("arm-takeover", "takeovers with XDP lose nothing", "engine", &["takeovers_lose_nothing_with_xdp"]),
    arm64(
        "arm-broadcast",
        "the Rust and the C reader of a broadcast buffer",
        "engine",
        &["a_buffer_has_the_matching", "received_plus_missed"],
    ),
    arm64("arm-gateway", "a bridge writes text files", "gateway", &["a_shutdown_delivers_the_lines"]),
    arm64("arm-run", "`cargo xtask run` balances its ledger", "kernel", &["the_first_run_accounts"]),
];

impl Scenario {
    pub fn named(name: &str) -> Result<&'static Self> {
        SCENARIOS.iter().find(|scenario| scenario.name == name).ok_or_else(|| {
            let known: Vec<_> = SCENARIOS.iter().map(|scenario| scenario.name).collect();
            Error::failed(format!("unknown scenario {name}; choose one of {}", known.join(", ")))
        })
    }

    /// Returns a scenario for the tests whose names contain `filter`. The scenario is leaked to give it the same
    /// `'static` lifetime as the predefined ones.
    pub fn of_tests(filter: &str) -> &'static Self {
        let filter: &str = filter.to_owned().leak();
        Box::leak(Box::new(latest("tests", "", vec![filter].leak())))
    }

    /// Returns this scenario's line in the guest's run list: its name, followed by its command.
    pub fn command(&self) -> String {
        let Self { name, program, tests, .. } = self;
        format!("{name} /programs/{program} --include-ignored --test-threads 1 --show-output {}\n", tests.join(" "))
    }

    pub fn is_for_other_nics(&self) -> bool {
        self.guests == Guests::OtherNics
    }

    pub fn is_for_arm64(&self) -> bool {
        self.guests == Guests::Arm64
    }

    pub fn runs_on(&self, release: Release, nic: Nic) -> bool {
        match self.guests {
            guests if release.is_arm64() || guests == Guests::Arm64 => release.is_arm64() && guests == Guests::Arm64,
            Guests::OtherNics => nic != VIRTIO,
            guests => nic == VIRTIO && (release.name == "latest") == (guests == Guests::Latest),
        }
    }
}

/// The binaries copied into every guest: the tests and the binaries they start.
pub struct Programs(Vec<(String, PathBuf)>);

impl Programs {
    /// Builds the binaries with the same options as `cargo xtask test`, to reuse its build artifacts.
    ///
    /// If [`PROGRAMS_VARIABLE`] is set, uses the prebuilt binaries in that directory instead.
    pub fn build(cache: &Path) -> Result<Self> {
        const NAMES: [&str; 4] = ["kernel", "eventstream", "blast", "xtask"];
        let mut found = if let Some(prebuilt) = std::env::var_os(PROGRAMS_VARIABLE) {
            NAMES.map(|name| (name.to_owned(), Path::new(&prebuilt).join(name))).into()
        } else {
            let mut command = cargo_for_tests(&["build", "--quiet"], TEST_FEATURES);
            command.args(["--test", "kernel", "--bin", "eventstream", "--bin", "blast", "--bin", "xtask"]);
            executables(&capture(command.args(["--message-format", "json-render-diagnostics"]))?)
        };
        found.retain(|(name, _)| NAMES.contains(&name.as_str()));
        Self::stripped(found, "strip", &cache.join("programs"))
    }

    pub fn build_for_arm64(cache: &Path, cross: &Cross) -> Result<Self> {
        Self::stripped(cross.build()?, cross::STRIP, &cache.join("programs-arm64"))
    }

    /// Copies binaries without their debug symbols, because the guest keeps all files in memory.
    fn stripped(programs: Vec<(String, PathBuf)>, strip: &str, directory: &Path) -> Result<Self> {
        std::fs::create_dir_all(directory).map_err(|error| Error::of_io(&directory.display().to_string(), &error))?;
        let copy = |(name, path): (String, PathBuf)| {
            let copy = directory.join(&name);
            capture(tool(strip).arg("-o").arg(&copy).arg(path)).map(|_| (name, copy))
        };
        programs.into_iter().map(copy).collect::<Result<_>>().map(Self)
    }

    pub fn named(&self, name: &str) -> Result<&Path> {
        let found = self.all().find(|(built, _)| *built == name);
        found.map(|(_, path)| path).ok_or_else(|| Error::failed(format!("cargo built no binary {name}")))
    }

    pub fn all(&self) -> impl Iterator<Item = (&str, &Path)> {
        self.0.iter().map(|(name, path)| (name.as_str(), path.as_path()))
    }
}

/// Extracts the names and paths of the executables from cargo's JSON output.
pub fn executables(messages: &str) -> Vec<(String, PathBuf)> {
    let program = |line: &str| {
        let message: serde_json::Value = serde_json::from_str(line).ok()?;
        let path = message["executable"].as_str()?;
        Some((message["target"]["name"].as_str()?.to_owned(), PathBuf::from(path)))
    };
    messages.lines().filter_map(program).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn programs_are_found_in_cargos_output() {
        let messages = "{\"reason\":\"compiler-artifact\",\"target\":{\"name\":\"a\"},\"executable\":null}\n\
            {\"reason\":\"compiler-artifact\",\"target\":{\"name\":\"b\"},\"executable\":\"/t/b-1\"}\n{\"reason\":\"build-finished\"}";
        assert_eq!(executables(messages), [("b".to_owned(), PathBuf::from("/t/b-1"))]);
    }

    #[test]
    fn every_scenario_can_be_named() {
        for scenario in SCENARIOS {
            assert_eq!(Scenario::named(scenario.name).unwrap().name, scenario.name);
        }
        assert!(Scenario::named("nothing").err().unwrap().to_string().contains("pktgen"));
    }
}
