//! The data behind the metrics: the report, plus values that are slow to read and are only collected for `/metrics`.

use std::path::Path;

use eventstream_collect::decoding::alerts::ActiveAlert;
use eventstream_control::engine::Control;
use eventstream_metrics::{Report, SenderListing, SenderReport};
use eventstream_subscribe::Listed;

use crate::viewer::Viewer;

/// Size and free space of the file system that holds `storage.directory`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DiskSpace {
    pub size_bytes: u64,
    /// Free space in bytes, excluding blocks reserved for root.
    pub free_bytes: u64,
}

/// Values that require disk access or a response from the subscriber thread.
#[derive(Default)]
pub struct SlowReadings {
    names: Vec<Listed>,
    disk: Option<DiskSpace>,
}

/// All the data for one scrape.
pub struct Readings<'a> {
    pub report: &'a Report,
    /// Durable subscriptions and consumer groups.
    pub names: Vec<Listed>,
    pub disk: Option<DiskSpace>,
    /// The senders that have their own series.
    pub senders: Vec<SenderListing>,
    /// The total losses of the senders that the client may not know, by input.
    pub hidden_losses: Vec<(String, SenderReport)>,
    /// The active alerts that the client may read.
    pub alerts: Vec<ActiveAlert>,
}

impl SlowReadings {
    /// Reads the subscription list and the disk space, blocking if necessary. Values that cannot be read are omitted.
    pub fn read(control: &Control) -> Self {
        let names = control.names().and_then(|names| names.list().ok());
        Self { names: names.unwrap_or_default(), disk: control.data_directory().and_then(disk_space) }
    }
}

impl<'a> Readings<'a> {
    pub fn of(report: &'a Report) -> Self {
        Self::with(report, SlowReadings::default())
    }

    pub fn with(report: &'a Report, SlowReadings { names, disk }: SlowReadings) -> Self {
        Self { report, names, disk, senders: Vec::new(), hidden_losses: Vec::new(), alerts: Vec::new() }
    }

    /// Adds the senders and the active alerts, as `viewer` may see them.
    pub fn with_event_data(self, viewer: &Viewer, control: &Control) -> Self {
        let mut alerts = control.decoding().alerts.active();
        alerts.retain(|alert| viewer.may_read_topic(&alert.topic));
        let senders = super::senders::bounded(viewer.list(control));
        Self { senders, hidden_losses: viewer.hidden_losses(control), alerts, ..self }
    }
}

fn disk_space(directory: &Path) -> Option<DiskSpace> {
    let found = rustix::fs::statvfs(directory).ok()?;
    Some(DiskSpace { size_bytes: found.f_blocks * found.f_frsize, free_bytes: found.f_bavail * found.f_frsize })
}
