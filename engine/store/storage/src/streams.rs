//! The streams of the event log. Each has its own topics, offsets and fsync policy, and a default stream takes all
//! other topics.

use std::path::PathBuf;
use std::sync::Arc;

use eventstream_core::acks::AckStatus;
use eventstream_core::log_options::{Fsync, LogOptions, StreamSpec, StreamSpecs};
use eventstream_replica::StreamQueue;
use eventstream_replica::format::MAIN_STREAM;

use super::directory::DataDirectory;
use super::disk::{Disk, make_directory};
use super::error::StorageError;
use super::format::{Prefix, topic_of, unplaced_frame};
use super::inventory::{Bounds, BoundsFile, listed_streams};
use super::log::{CopyState, EventLog, Recovery, Survey, Trust, View};
use super::retention_file;
use super::topics::TopicFilter;

/// All configured streams, open for writing.
pub struct Streams {
    /// The named streams in configuration order, the default stream, and then the replicated and the former streams
    /// that are open.
    logs: Vec<EventLog>,
    /// One entry for each configured stream.
    filters: Vec<Vec<TopicFilter>>,
    /// The directories of the former streams to which retention cannot be applied, each with the reason.
    pub(crate) unmanaged: Vec<(PathBuf, String)>,
    copying: Option<Copying>,
}

/// The source of the replicated streams' events, and the means to open further ones.
struct Copying {
    queue: Arc<StreamQueue>,
    disk: Arc<dyn Disk>,
    main: LogOptions,
}

impl Streams {
    /// Opens every stream, and returns the recovery result for each. `after_crash` is set if the previous run did not
    /// shut down cleanly.
    pub fn open(
        disk: &Arc<dyn Disk>,
        directory: &DataDirectory,
        specs: impl Into<StreamSpecs>,
        after_crash: bool,
    ) -> Result<(Self, Vec<Recovery>), StorageError> {
        let mut this = Self { logs: Vec::new(), filters: Vec::new(), unmanaged: Vec::new(), copying: None };
        let mut recovered = Vec::new();
        let StreamSpecs { named, default } = specs.into();
        for StreamSpec { topics, options } in
            named.into_iter().chain([StreamSpec { topics: Vec::new(), options: default }])
        {
            let path = directory.stream(&options.stream);
            let (log, recovery) = EventLog::open(disk.clone(), &path, LogOptions { after_crash, ..options })?;
            this.logs.push(log);
            this.filters.push(topics);
            recovered.push(recovery);
        }
        Ok((this, recovered))
    }

    /// Opens this node's replicated streams, which get their events from `queue`. The default one is the main stream.
    pub fn open_copies(
        &mut self,
        disk: &Arc<dyn Disk>,
        directory: &DataDirectory,
        StreamSpecs { named, default: main }: StreamSpecs,
        queue: Arc<StreamQueue>,
    ) -> Result<(), StorageError> {
        make_directory(&**disk, &directory.stream(crate::directory::REPLICATED))?;
        self.copying = Some(Copying { queue, disk: disk.clone(), main: main.clone() });
        let mut former = directory.replicated_streams()?;
        let named = named.into_iter().map(|spec| (spec.options.stream.clone(), spec.options));
        for (key, options) in named.chain([(MAIN_STREAM.to_owned(), main)]) {
            former.retain(|other| *other != key);
            self.open_copy(directory, key, options)?;
        }
        former.iter().try_for_each(|key| self.open_former_copy(directory, key))
    }

    /// Opens a replicated stream that is not configured. It has its last limits, or else those of the main stream.
    pub(crate) fn open_former_copy(&mut self, directory: &DataDirectory, key: &str) -> Result<(), StorageError> {
        let Some(Copying { main, .. }) = &self.copying else { return Ok(()) };
        let saved = retention_file::FILE.read(directory.path()).ok().flatten().unwrap_or_default();
        let (retention_bytes, retention_age) =
            *saved.limits.get(key).unwrap_or(&(main.retention_bytes, main.retention_age));
        let options = LogOptions { stream: key.to_owned(), retention_bytes, retention_age, ..main.clone() };
        self.open_copy(directory, key.to_owned(), options)
    }

    fn open_copy(&mut self, directory: &DataDirectory, key: String, options: LogOptions) -> Result<(), StorageError> {
        let Some(Copying { queue, disk, .. }) = &self.copying else { return Ok(()) };
        let options = LogOptions { is_copy: true, fsync: Fsync::Never, prewrites: false, ..options };
        let (log, _) = EventLog::open(disk.clone(), &directory.replicated_stream(&key), options)?;
        queue.reset(&key, log.epoch(), log.next_offset());
        log.view().set_copy(CopyState::new(key, queue.clone()));
        self.logs.push(log);
        Ok(())
    }

    pub(crate) fn queue(&self) -> Option<Arc<StreamQueue>> {
        self.copying.as_ref().map(|copying| copying.queue.clone())
    }

    /// Returns the replicated streams: the named ones in configuration order, the main stream, and the former ones.
    pub fn copies(&self) -> impl Iterator<Item = &EventLog> {
        self.logs[self.filters.len()..].iter().filter(|log| log.copy_state().is_some())
    }

    pub fn copies_mut(&mut self) -> impl Iterator<Item = &mut EventLog> {
        self.logs[self.filters.len()..].iter_mut().filter(|log| log.copy_state().is_some())
    }

    /// Returns the index of the first stream whose filters match `topic`, or of the default stream.
    pub fn of_topic(&self, topic: &[u8]) -> usize {
        let named = self.filters.iter().position(|filters| filters.iter().any(|filter| filter.matches(topic)));
        named.unwrap_or(self.filters.len() - 1)
    }

    /// Returns the stream of the first record, and the byte length of the leading records that belong to that stream.
    pub(super) fn of_first(&self, records: &[u8]) -> (usize, usize) {
        if self.filters.len() == 1 {
            return (0, records.len());
        }
        let (mut end, mut first) = (0, None);
        while let Some(prefix) = Prefix::parse(&records[end..]) {
            let topic = topic_of(unplaced_frame(&records[end..end + prefix.bytes]));
            let (same_topic, same_stream) = *first.get_or_insert_with(|| (topic, self.of_topic(topic)));
            if topic != same_topic && self.of_topic(topic) != same_stream {
                break;
            }
            end += prefix.bytes;
        }
        (first.map_or(0, |(_, stream)| stream), end)
    }

    /// Returns each stream's topic filters, in the same order as [`logs`](Self::logs). The default stream has none.
    pub fn filters(&self) -> &[Vec<TopicFilter>] {
        &self.filters
    }

    /// Opens the streams that are no longer configured, so that the log writer applies their last retention limits. It
    /// reports the streams for which that is not possible. Call this once, before [`former`](Self::former).
    pub fn open_former(&mut self, disk: &Arc<dyn Disk>, directory: &DataDirectory) {
        // The retainer reports an unreadable file, and `former` reports an unreadable directory.
        let saved = retention_file::FILE.read(directory.path()).ok().flatten().unwrap_or_default();
        for name in self.former_names(directory).unwrap_or_default() {
            let path = directory.stream(&name);
            match saved.former_options(&name).map(|options| EventLog::open(disk.clone(), &path, options)) {
                Some(Ok((mut log, _))) => {
                    // Recovery starts a segment. If that stays open, the next start only repeats the recovery.
                    let _ = log.close(0);
                    log.mark_former();
                    self.logs.push(log);
                }
                Some(Err(error)) => self.unmanaged.push((path, format!("it cannot be opened ({error})"))),
                None if read_only_view(disk, directory, &name).is_ok_and(|view| is_empty(&view)) => {}
                None => self.unmanaged.push((path, "its last retention limits are unknown".to_owned())),
            }
        }
        for name in listed_streams(directory.path()).iter().filter_map(|name| name.strip_prefix("log/")) {
            let path = directory.stream(name);
            if self.logs.iter().all(|log| log.stream() != name)
                && let Some(bounds) = Bounds::read(&path)
            {
                BoundsFile::open(&path, Bounds { is_former: true, ..bounds });
            }
        }
    }

    /// Returns views of the streams that are no longer configured, unless they never had a record.
    pub fn former(&self, disk: &Arc<dyn Disk>, directory: &DataDirectory) -> Result<Vec<Arc<View>>, StorageError> {
        let mut views = Vec::new();
        for name in self.former_names(directory)? {
            let open = self.logs.iter().find(|log| log.stream() == name && log.copy_state().is_none());
            views.push(open.map_or_else(|| read_only_view(disk, directory, &name), |log| Ok(log.view()))?);
        }
        views.retain(|view| view.end_offset() > 0);
        Ok(views)
    }

    fn former_names(&self, directory: &DataDirectory) -> Result<Vec<String>, StorageError> {
        let mut names = directory.streams()?;
        names.retain(|name| self.logs().iter().all(|log| log.stream() != name));
        Ok(names)
    }

    pub fn logs(&self) -> &[EventLog] {
        &self.logs[..self.filters.len()]
    }

    pub fn logs_mut(&mut self) -> &mut [EventLog] {
        &mut self.logs[..self.filters.len()]
    }

    /// Returns the configured local streams, followed by all others that are open.
    pub(crate) fn retained_logs(&mut self) -> &mut [EventLog] {
        &mut self.logs
    }
}

fn read_only_view(disk: &Arc<dyn Disk>, directory: &DataDirectory, name: &str) -> Result<Arc<View>, StorageError> {
    let path = directory.stream(name);
    Ok(Arc::new(Survey::of(&**disk, &path, name, Trust::Indexes)?.into_view(disk.clone(), path, name).0))
}

fn is_empty(view: &View) -> bool {
    view.earliest().offset >= view.end_offset()
}

/// The ack status that publishers receive for successfully logged events, per stream.
#[derive(Clone, Debug)]
pub struct StreamAnswers {
    streams: Vec<(Vec<TopicFilter>, AckStatus)>,
    rest: AckStatus,
}

impl StreamAnswers {
    pub fn new(specs: impl Into<StreamSpecs>) -> Self {
        let status = |options: &LogOptions| match options.fsync {
            Fsync::Never => AckStatus::WRITTEN,
            Fsync::Always | Fsync::Every(_) => AckStatus::DURABLE,
        };
        let StreamSpecs { named, default } = specs.into();
        let streams = named.into_iter().map(|stream| (stream.topics, status(&stream.options))).collect();
        Self { streams, rest: status(&default) }
    }

    #[inline]
    pub fn of_topic(&self, topic: &[u8]) -> AckStatus {
        let has = |filters: &[TopicFilter]| filters.iter().any(|filter| filter.matches(topic));
        self.streams.iter().find(|(filters, _)| has(filters)).map_or(self.rest, |(_, status)| *status)
    }
}

#[cfg(test)]
mod tests {
    use super::super::directory::Owner;
    use super::super::disk::RealDisk;
    use super::super::format::Record;
    use super::super::testing::frame;
    use super::*;
    use eventstream_core::frame::Class;
    use tempfile::TempDir;

    fn specs(streams: &[(&str, &[&str])]) -> StreamSpecs {
        let spec = |(name, topics): &(&str, &[&str])| StreamSpec {
            topics: topics.iter().map(|topic| TopicFilter::parse(topic).unwrap()).collect(),
            options: LogOptions::new(*name),
        };
        StreamSpecs { named: streams.iter().map(spec).collect(), default: LogOptions::new(crate::DEFAULT_STREAM) }
    }

    #[test]
    fn each_stream_has_its_own_offsets_and_directory() {
        let scratch = TempDir::new().unwrap();
        let directory = DataDirectory::lock_or_make(scratch.path(), Owner::this("test", "")).unwrap();
        let disk: Arc<dyn Disk> = Arc::new(RealDisk);
        let (mut streams, _) = Streams::open(
            &disk,
            &directory,
            specs(&[("orders", &["orders/#", "pay/+"]), ("all-pay", &["pay/#"])]),
            false,
        )
        .unwrap();
        for (topic, stream, offset) in
            [("orders/1", 0, 0), ("pay/1", 0, 1), ("pay/1/2", 1, 0), ("else", 2, 0), ("$sys/x", 2, 1), ("orders", 0, 2)]
        {
            assert_eq!(streams.of_topic(topic.as_bytes()), stream, "{topic}");
            let frame = frame(topic, b"");
            let record = Record::event(1, Class::Transactional, &frame);
            assert_eq!(streams.logs_mut()[stream].append(&record), Ok(offset), "{topic}");
        }
        streams.logs_mut().iter_mut().for_each(|log| log.close(0).unwrap());
        assert_eq!(directory.streams().unwrap(), ["all-pay", "default", "orders"]);
        assert_eq!(streams.logs()[0].durable_offset(), 3);
        assert!(streams.former(&disk, &directory).unwrap().is_empty());
        drop(streams);
        // After a stream is renamed, its old records remain readable. Empty streams are not listed.
        std::fs::create_dir(directory.stream("nothing")).unwrap();
        let (streams, _) = Streams::open(&disk, &directory, specs(&[("sales", &["orders/#"])]), false).unwrap();
        let former = streams.former(&disk, &directory).unwrap();
        assert_eq!(former.iter().map(|view| &*view.stream).collect::<Vec<_>>(), ["all-pay", "orders"]);
        assert_eq!(former[1].end_offset(), 3);
    }
}
