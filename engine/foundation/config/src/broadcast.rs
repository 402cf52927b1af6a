//! Broadcast buffers, from which other processes on the host read events through shared memory.

use std::path::{Path, PathBuf};

use eventstream_broadcast::writer::{RING_BYTES_MAX, RING_BYTES_MIN};
use eventstream_protocol::TopicFilter;
use eventstream_settings::{Findings, Kind, list, nullable, power_of_two, section, settings, text};

use super::kinds::{directory, path, plain_name, topic_filter};
use super::{Class, Config};

/// Every worker compares each event with the filters of all buffers.
const BUFFERS_MAX: usize = 16;
/// The Debian package creates this directory, with the readers' group.
const PACKAGE_DIRECTORY: &str = "/run/eventstream-broadcast";

settings! {
    /// A buffer in shared memory.
    #[derive(Clone, Debug, PartialEq, Eq)]
    #[non_exhaustive]
    pub struct Broadcast: Serialize {
        /// Unique name. The buffer is the file NAME.broadcast in its directory.
        pub name: Box<str> => text("the name of a buffer", plain_name), required;
        /// Filter for the buffer's topics. `+` matches one level, and `#` matches all remaining levels.
        pub filter: TopicFilter = TopicFilter::parse("#").expect("`#` is a filter")
            => text("a topic filter", topic_filter), required;
        /// Size of each worker's ring. A reader that falls this far behind misses events. An event that needs more than
        /// a quarter of it loses its payload.
        pub ring_bytes: u64 = 4 << 20 => power_of_two(RING_BYTES_MIN, RING_BYTES_MAX, "bytes");
        /// A directory in memory (tmpfs). If it has the setgid bit, its group can read the buffer, and otherwise the
        /// engine's group can. null: /run/eventstream-broadcast if the package has created it, or else /dev/shm.
        pub directory: Option<PathBuf> => nullable(path(directory));
    }
}

impl Broadcast {
    /// Returns the path of the buffer's file.
    pub fn path(&self) -> PathBuf {
        Self::path_of(&self.name, self.directory.as_deref())
    }

    /// Returns the path of the buffer `name`, in `directory` or the default one.
    pub fn path_of(name: &str, directory: Option<&Path>) -> PathBuf {
        let default = || Some(Path::new(PACKAGE_DIRECTORY)).filter(|path| path.is_dir());
        directory.or_else(default).unwrap_or(Path::new("/dev/shm")).join(format!("{name}.broadcast"))
    }
}

pub(super) fn buffers() -> impl Kind<Vec<Broadcast>> {
    list(BUFFERS_MAX, "buffers", section::<Broadcast>()).each(|buffer, item, earlier| {
        if !buffer.name.is_empty() && earlier.iter().any(|other| other.name == buffer.name) {
            item.key("name").error(format!("buffer {} is listed twice", buffer.name));
        }
    })
}

/// Refuses replicated topics, whose events a follower never passes to a worker.
pub(super) fn check(config: &Config, findings: &Findings) {
    for (index, Broadcast { filter, .. }) in config.broadcast.iter().enumerate() {
        let first_entry = config.topics.iter().find(|topic| topic.overlaps(filter));
        let is_realtime =
            first_entry.is_some_and(|topic| topic.class == Class::Realtime && topic.covers(filter.as_str()));
        let shared = config.cluster.filters().iter().find_map(|replicated| replicated.intersection(filter));
        if let Some(shared) = shared.filter(|_| !(is_realtime && config.cluster.spares_realtime())) {
            findings.conflict(
                &[&format!("broadcast[{index}].filter"), "cluster.topics"],
                format!(
                    "filter `{filter}` matches the replicated topics `{shared}`, which a buffer cannot carry; narrow \
                     the filter, and read those topics with a subscription"
                ),
            );
        }
    }
}

impl Config {
    pub(super) fn broadcast_access_warnings(&self) -> impl Iterator<Item = String> {
        self.broadcast.iter().enumerate().filter(|_| self.access.is_on()).map(|(index, buffer)| {
            format!(
                "{}: access.users_file does not apply to broadcast buffers. Every member of the group of {} can read \
                 the topics `{}`",
                self.places.of(&format!("broadcast[{index}]")),
                buffer.path().display(),
                buffer.filter
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str =
        "storage: {directory: /data}\ncluster: {topics: ['md/+/orders'], node: 1, nodes: [{id: 1, address: 'a:1'}]}";

    fn parse(buffers: &str, rest: &str) -> Result<Config, String> {
        Config::parse(&format!("{rest}\nbroadcast: [{buffers}]"), "c.yaml").map_err(|errors| errors.to_string())
    }

    #[test]
    fn invalid_buffers_are_refused_with_their_line() {
        for (buffers, words) in [
            ("{name: ../a, filter: t}", "characters from a-z"),
            ("{name: a}", "filter"),
            ("{name: a, filter: t}, {name: a, filter: u}", "listed twice"),
            ("{name: a, filter: t, ring_bytes: 100000}", "power of two"),
            ("{name: a, filter: 'md/eu/#'}", "replicated topics `md/eu/orders`"),
        ] {
            let error = parse(buffers, CLUSTER).unwrap_err();
            assert!(error.starts_with("c.yaml:3:") && error.contains(words), "{buffers}: {error}");
        }
        parse("{name: a, filter: 'md/+/prices'}", CLUSTER).unwrap().validate().unwrap();
    }

    #[test]
    fn a_users_file_gets_a_warning() {
        let warnings = |rest| parse("{name: a, filter: t, directory: /m}", rest).unwrap().warnings().concat();
        assert!(warnings("access: {users_file: /users}").contains("the group of /m/a.broadcast"));
        assert_eq!(warnings(""), "");
    }
}
