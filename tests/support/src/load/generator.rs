//! Selects the fastest load generator that the kernel supports.
//!
//! From one CPU over a veth pair, with 1472-byte datagrams, live frames reach 7 M datagrams/s. In one run on a kernel
//! without live frames, a socket with segmentation offload reached 0.46 M, AF_XDP 0.30 M with one or two queues, and
//! sendmmsg 0.20 M. A second sending thread would compete for the engine's CPU.

use std::fmt;
use std::path::Path as FilePath;

use super::{Kind, Load, Path, Rate, Slot, Target};
use crate::cpus::allowed_cpus;
use crate::process::shown;
use crate::{Error, Result};

/// Generators, from fastest to slowest.
const BY_SPEED: [Kind; 4] = [Kind::TestRun, Kind::Gso, Kind::AfXdp, Kind::Udp];

/// Number of events per datagram for the generators that do not use XDP live frames. It is high to make up for their
/// lower packet rate.
///
/// The smallest event with an ID is 42 bytes, and this many fit in the demo link's MTU. They keep the engine 98 to 100%
/// busy, compared with 60% for 23 events of 64 bytes.
const SMALL_EVENTS: u32 = 41;

/// The fastest generator that works on this host.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Generator {
    pub kind: Kind,
    /// The reason why each faster generator failed.
    refused: Vec<String>,
}

impl Generator {
    /// Probes the generators in order of speed, without sending anything.
    pub fn fastest(blast: &FilePath, target: &Target) -> Result<Self> {
        let mut refused = Vec::new();
        for kind in BY_SPEED {
            if check_reach(kind, target).is_err() {
                continue;
            }
            match attempt(blast, kind, target) {
                Ok(()) => return Ok(Self { kind, refused }),
                Err(error) => refused.push(error.to_string()),
            }
        }
        Err(Error::failed(refused.join("; ")))
    }

    /// Names the generator, without the reasons why the faster ones do not work.
    pub fn headline(&self) -> String {
        format!("Fastest generator here: `{}`", self.kind.name())
    }

    /// Returns a copy of `load` that uses this generator if `load` requests XDP live frames. Other loads are returned
    /// unchanged.
    pub fn in_place_of(&self, load: &Load) -> Load {
        match (load.kind, self.kind) {
            (Kind::TestRun, Kind::TestRun) => *load,
            (Kind::TestRun, kind) => Load { kind, events_per_datagram: SMALL_EVENTS, ..*load },
            _ => *load,
        }
    }
}

impl fmt::Display for Generator {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.write_str(&self.headline())?;
        self.refused.iter().try_for_each(|reason| write!(out, "; {reason}"))
    }
}

/// Returns the load for the requested generator, or for the fastest one if `kind` is `None`. Fails if the generator
/// does not work on this host.
pub fn choose(kind: Option<Kind>, blast: &FilePath, target: &Target) -> Result<Load> {
    let Some(kind) = kind else {
        let generator = Generator::fastest(blast, target)?;
        println!("{generator}");
        return Ok(generator.in_place_of(&load_of(Kind::TestRun)));
    };
    check_reach(kind, target)?;
    // Socket generators need no probe. Probing TCP would also need the engine, which may not be running yet.
    if kind.writes_packets() {
        let advice = "omit the generator name to use the fastest one that works";
        attempt(blast, kind, target).map_err(|error| Error::failed(format!("{error}; {advice}")))?;
    }
    Ok(load_of(kind))
}

/// Checks that a generator that writes raw packets has a network device to write to.
pub fn check_reach(kind: Kind, target: &Target) -> Result<()> {
    match kind {
        kind if kind.writes_packets() && target.link.is_none() => Err(Error::failed(format!(
            "generator `{}` needs a network device, but the engine is on loopback; use gso, udp or tcp",
            kind.name()
        ))),
        _ => Ok(()),
    }
}

/// Returns the default load for a generator, which is the demo's event mix.
pub fn load_of(kind: Kind) -> Load {
    let path = if kind == Kind::Tcp { Path::Loopback } else { Path::Link };
    Load { kind, path, queues: "0", rate: Rate::Max, events_per_datagram: 23, duplicates: 0.01, tick_ms: None }
}

/// Runs a generator's setup without sending anything. The error names the generator and the cause.
pub fn attempt(blast: &FilePath, kind: Kind, target: &Target) -> Result<()> {
    let load = load_of(kind);
    let slot = Slot { seconds: 1.0, rate: None, producer: 1, cpu: allowed_cpus()[0] };
    let mut command = super::command(blast, target, load.path);
    command.args(super::arguments(&load, target, &slot)).args(["--count", "0"]);
    let output = command.output().map_err(|error| Error::failed(format!("`{}`: {error}", shown(&command))))?;
    if output.status.success() {
        return Ok(());
    }
    let reported = String::from_utf8_lossy(&output.stderr);
    let reason = reported.lines().rfind(|line| !line.trim().is_empty()).map(|line| line.trim_start_matches("blast: "));
    let reason = reason.map_or_else(|| output.status.to_string(), str::to_owned);
    Err(Error::failed(format!("`{}` does not work here: {reason}", kind.name())))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::write_script;

    /// Selects a generator for loopback, using `script` as a fake `blast`.
    fn fastest(script: &str) -> Result<Generator> {
        let scratch = tempfile::tempdir().unwrap();
        let blast = scratch.path().join("blast");
        write_script(&blast, script);
        Generator::fastest(&blast, &Target { link: None, udp_port: 1, tcp_port: 2 })
    }

    #[test]
    fn a_failing_generator_is_skipped_and_reported() {
        let refuses_gso = r#"[ $1 != gso ] || { echo "blast: UDP_SEGMENT: no such option" >&2; exit 2; }"#;
        let found = fastest(refuses_gso).unwrap();
        assert_eq!(found.kind, Kind::Udp);
        let reported = found.to_string();
        assert_eq!(reported, "Fastest generator here: `udp`; `gso` does not work here: UDP_SEGMENT: no such option");
        assert_eq!(fastest("exit 0").unwrap().to_string(), "Fastest generator here: `gso`");
        assert!(fastest("exit 2").unwrap_err().to_string().contains("`udp` does not work here"));
    }

    #[test]
    fn probing_sends_nothing() {
        let counted = r#"case "$*" in *"--count 0") exit 0;; esac; exit 1"#;
        assert_eq!(fastest(counted).unwrap().kind, Kind::Gso);
    }

    #[test]
    fn only_live_frames_are_replaced_and_by_datagrams_of_more_events() {
        let (ceiling, ordinary) = (&load_of(Kind::TestRun), &load_of(Kind::Udp));
        let live = Generator { kind: Kind::TestRun, refused: Vec::new() };
        assert_eq!(live.in_place_of(ceiling), *ceiling);
        let other = Generator { kind: Kind::Gso, ..live };
        let replaced = other.in_place_of(ceiling);
        assert_eq!((replaced.kind, replaced.events_per_datagram), (Kind::Gso, SMALL_EVENTS));
        assert_eq!(other.in_place_of(ordinary), *ordinary);
    }

    #[test]
    fn only_sockets_reach_loopback() {
        let target = Target { link: None, udp_port: 1, tcp_port: 2 };
        for kind in [Kind::Gso, Kind::Udp, Kind::Tcp] {
            assert!(check_reach(kind, &target).is_ok());
        }
        for kind in [Kind::TestRun, Kind::AfXdp, Kind::Pktgen] {
            assert!(check_reach(kind, &target).unwrap_err().to_string().contains("loopback"));
        }
    }
}
