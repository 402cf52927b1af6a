//! Reads the user, capabilities and limits from the engine's systemd unit.
//!
//! This module reads the unit files instead of querying systemd, so it also works in a chroot or during an image build.
//! It follows systemd.unit(5), systemd.exec(5) and systemd.resource-control(5).

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::thread::CapabilitySet;

use crate::cgroup::Limits;

pub const UNIT: &str = "eventstream.service";
/// The unit search path, in order of precedence. `systemctl set-property` writes to the first two directories.
const UNIT_PATH: &str = "/etc/systemd/system.control:/run/systemd/system.control:/etc/systemd/system:/run/systemd/system:\
                         /usr/local/lib/systemd/system:/usr/lib/systemd/system:/lib/systemd/system";
/// systemd's default hard limit on open files.
const OPEN_FILES: u64 = 524_288;

/// The assignments in the `[Service]` section of the unit and its drop-ins, in order.
pub struct Service(Vec<(String, String)>);

impl Service {
    /// Returns the installed unit, if there is one.
    pub fn installed() -> Option<Self> {
        let path = std::env::var("SYSTEMD_UNIT_PATH").unwrap_or_else(|_| UNIT_PATH.to_owned());
        let directories: Vec<PathBuf> = std::env::split_paths(&path).collect();
        let unit = directories.iter().find_map(|directory| fs::read_to_string(directory.join(UNIT)).ok())?;
        // Drop-ins are applied in name order. A drop-in in an earlier directory overrides others with the same name.
        let entries = directories.iter().rev().flat_map(|directory| fs::read_dir(directory.join(format!("{UNIT}.d"))));
        let drop_ins: BTreeMap<_, _> =
            entries.flatten().flatten().map(|entry| (entry.file_name(), entry.path())).collect();
        let drop_ins = drop_ins.into_values().filter(|path| path.extension().is_some_and(|ending| ending == "conf"));
        Some(Self::parse([unit].into_iter().chain(drop_ins.filter_map(|path| fs::read_to_string(path).ok()))))
    }

    fn parse(files: impl IntoIterator<Item = String>) -> Self {
        let mut assignments = Vec::new();
        for text in files {
            let lines: Vec<&str> = text.lines().map(str::trim).filter(|line| !line.starts_with(['#', ';'])).collect();
            let mut is_service = false;
            for line in lines.join("\n").replace("\\\n", " ").lines() {
                if line.starts_with('[') {
                    is_service = line == "[Service]";
                } else if let Some((key, value)) = line.split_once('=').filter(|_| is_service) {
                    assignments.push((key.trim().to_owned(), value.trim().to_owned()));
                }
            }
        }
        Self(assignments)
    }

    fn values(&self, key: &str) -> Vec<&str> {
        self.0.iter().filter(|(other, _)| other == key).map(|(_, value)| value.as_str()).collect()
    }

    /// Returns the last value assigned to `key`, or `None` if the key is unset or was reset by an empty assignment.
    pub fn value(&self, key: &str) -> Option<&str> {
        self.values(key).pop().filter(|value| !value.is_empty())
    }

    pub fn is_on(&self, key: &str) -> bool {
        self.value(key).is_some_and(|value| ["yes", "true", "on", "1"].contains(&value))
    }

    /// Returns the whitespace-separated words assigned to `key` since it was last reset.
    pub fn words(&self, key: &str) -> Vec<&str> {
        let values = self.values(key);
        let current = values.rsplit(|value| value.is_empty()).next().unwrap_or_default();
        current.iter().flat_map(|value| value.split_whitespace()).map(|word| word.trim_matches(['"', '\''])).collect()
    }

    /// Returns the configuration file that the unit passes to the engine.
    pub fn config(&self) -> Option<&Path> {
        let words = self.words("ExecStart");
        let separate = words.windows(2).find(|pair| pair[0] == "--config").map(|pair| pair[1]);
        separate.or_else(|| words.iter().find_map(|word| word.strip_prefix("--config="))).map(Path::new)
    }

    pub fn user(&self) -> &str {
        self.value("User").unwrap_or("root")
    }

    /// Returns the capabilities that the engine starts with.
    pub fn capabilities(&self, is_root: bool) -> CapabilitySet {
        let bounding = self.capability_set("CapabilityBoundingSet").unwrap_or(CapabilitySet::all());
        let ambient = self.capability_set("AmbientCapabilities").unwrap_or(CapabilitySet::empty());
        if is_root { bounding } else { bounding & ambient }
    }

    fn capability_set(&self, key: &str) -> Option<CapabilitySet> {
        let named = |names: &str| -> CapabilitySet {
            let names = names.split_whitespace().map(str::to_uppercase);
            names.filter_map(|name| CapabilitySet::from_name(name.strip_prefix("CAP_")?)).collect()
        };
        let mut set = None;
        for value in self.values(key) {
            set = Some(match value.strip_prefix('~') {
                Some("") => CapabilitySet::all(),
                Some(names) => set.unwrap_or(CapabilitySet::all()) - named(names),
                None if value.is_empty() => CapabilitySet::empty(),
                None => set.unwrap_or(CapabilitySet::empty()) | named(value),
            });
        }
        set
    }

    /// Returns the hard limit on open files. The engine raises its soft limit to this value.
    pub fn open_files(&self) -> u64 {
        let hard = self.value("LimitNOFILE").and_then(|limits| limits.rsplit(':').next());
        hard.map_or(OPEN_FILES, |hard| hard.parse().unwrap_or(u64::MAX))
    }

    pub(crate) fn has_unlimited_locked_memory(&self) -> bool {
        self.value("LimitMEMLOCK").is_some_and(|limits| limits.starts_with("infinity"))
    }

    /// Returns the lower of the unit's own limits and its slice's limits.
    pub fn limits(&self) -> Limits {
        let memory = self.value("MemoryMax").or_else(|| self.value("MemoryLimit"));
        let own = Limits {
            memory_bytes: [memory, self.value("MemoryHigh")].into_iter().flatten().filter_map(bytes).min(),
            cpu_percent: self.value("CPUQuota").and_then(percent).map(|percent| percent as u64),
        };
        // The slice `a-b.slice` is inside `a.slice`.
        let slice = self.value("Slice").unwrap_or("system.slice");
        let parents: Vec<String> =
            slice.match_indices('-').map(|(end, _)| format!("/{}.slice", &slice[..end])).collect();
        own.tightest(Limits::of(Some(&format!("{}/{slice}", parents.concat()))))
    }

    /// Returns the CPUs to which the unit restricts the engine, or an empty list if there is no restriction.
    pub fn cpus(&self) -> Vec<u32> {
        let list = |key| -> Vec<u32> {
            let ranges = self.words(key).into_iter().flat_map(|word| word.split(','));
            let ranges = ranges.map(|range| range.split_once('-').unwrap_or((range, range)));
            let ranges = ranges.filter_map(|(first, last)| Some(first.parse::<u16>().ok()?..=last.parse().ok()?));
            ranges.flatten().map(u32::from).collect()
        };
        let (affine, allowed) = (list("CPUAffinity"), list("AllowedCPUs"));
        if affine.is_empty() {
            allowed
        } else {
            affine.into_iter().filter(|cpu| allowed.is_empty() || allowed.contains(cpu)).collect()
        }
    }

    /// Returns the systemd-managed state, runtime or cache directory that contains `path`, if any.
    pub(crate) fn managed_directory(&self, path: &Path) -> Option<PathBuf> {
        let kinds = [("StateDirectory", "/var/lib"), ("RuntimeDirectory", "/run"), ("CacheDirectory", "/var/cache")];
        let mut directories = kinds
            .into_iter()
            .flat_map(|(key, parent)| self.words(key).into_iter().map(move |name| Path::new(parent).join(name)));
        directories.find(|directory| path.starts_with(directory))
    }

    /// Returns whether the unit's sandboxing makes `path` read-only.
    pub(crate) fn is_read_only(&self, path: &Path) -> bool {
        let mut writable = self.words("ReadWritePaths").into_iter().map(|word| word.trim_start_matches(['-', '+']));
        self.value("ProtectSystem") == Some("strict")
            && !path.starts_with("/dev")
            && self.managed_directory(path).is_none()
            && !writable.any(|directory| path.starts_with(directory))
    }
}

fn percent(text: &str) -> Option<f64> {
    text.strip_suffix('%')?.parse().ok()
}

/// Parses a size such as `512M`, or a percentage of the host's memory. Returns `None` for `infinity`.
fn bytes(text: &str) -> Option<u64> {
    if let Some(percent) = percent(text) {
        let host = rustix::system::sysinfo();
        return Some((host.totalram as f64 * f64::from(host.mem_unit) * percent / 100.0) as u64);
    }
    let mut units = ['K', 'M', 'G', 'T'].into_iter().zip(1..);
    let (number, power) = units.find_map(|(unit, power)| Some((text.strip_suffix(unit)?, power))).unwrap_or((text, 0));
    let bytes = number.parse::<f64>().ok().filter(|number| number.is_finite())? * 1024_f64.powi(power);
    Some(bytes as u64)
}

#[cfg(test)]
mod tests {
    use super::*;

    const PACKAGED: &str = include_str!("../../../../../packaging/eventstream.service");
    const XDP: &str = include_str!("../../../../../packaging/xdp.conf");

    fn with(drop_in: &str) -> Service {
        Service::parse([PACKAGED.to_owned(), drop_in.to_owned()])
    }

    #[test]
    fn the_packaged_unit_has_the_capabilities_for_xdp_only_with_its_drop_in() {
        let service = with("");
        assert_eq!(
            (service.user(), service.config()),
            ("eventstream", Some(Path::new("/etc/eventstream/eventstream.yaml")))
        );
        let plain = CapabilitySet::NET_ADMIN | CapabilitySet::NET_BIND_SERVICE | CapabilitySet::NET_RAW;
        assert_eq!(service.capabilities(false), plain);
        assert!(with(XDP).capabilities(false).contains(plain | CapabilitySet::BPF));
        assert!(
            !service.is_read_only(Path::new("/var/lib/eventstream/a")) && service.is_read_only(Path::new("/srv/a"))
        );
    }

    #[test]
    fn the_lower_of_the_two_memory_limits_counts() {
        for drop_in in ["MemoryHigh=1M", "MemoryHigh=1M\nMemoryMax=2M", "MemoryHigh=infinity\nMemoryMax=1M"] {
            assert_eq!(with(&format!("[Service]\n{drop_in}\n")).limits().memory_bytes, Some(1 << 20), "{drop_in}");
        }
    }

    #[test]
    fn drop_ins_add_replace_and_reset() {
        let service = with(
            "[Unit]\nUser=no\n[Service]\nExecStart=\nExecStart=/bin/eventstream run \\\n# comment\n  --config=/b.yaml\n\
             AmbientCapabilities=~CAP_NET_ADMIN\nLimitNOFILE=10:20\nReadWritePaths=-/srv\nCPUAffinity=1-3,7\nAllowedCPUs=2-9\n",
        );
        assert_eq!((service.user(), service.config()), ("eventstream", Some(Path::new("/b.yaml"))));
        let capabilities = CapabilitySet::NET_BIND_SERVICE | CapabilitySet::NET_RAW;
        assert_eq!((service.capabilities(false), service.open_files()), (capabilities, 20));
        assert_eq!((service.is_read_only(Path::new("/srv/a")), service.cpus()), (false, vec![2, 3, 7]));
        assert_eq!(["1.5K", "2G", "7", "infinity"].map(bytes), [Some(1536), Some(2 << 30), Some(7), None]);
    }
}
