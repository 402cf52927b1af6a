//! The data behind the metrics: the report, plus values that are slow to read and are only collected for `/metrics`.

use eventstream_collect::decoding::alerts::ActiveAlert;
use eventstream_control::engine::Control;
use eventstream_metrics::{Report, SenderListing, SenderReport};
use eventstream_subscribe::Listed;
use rustix::fs::{StatVfs, statvfs};

use crate::viewer::Viewer;

/// Values that require disk access or a response from the subscriber thread.
#[derive(Default)]
pub struct SlowReadings {
    /// Durable subscriptions and consumer groups.
    pub names: Vec<Listed>,
    /// The file system that holds `storage.directory`.
    pub disk: Option<StatVfs>,
}

/// All the data for one scrape.
pub struct Readings<'a> {
    pub report: &'a Report,
    pub slow: SlowReadings,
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
        Self { names: names.unwrap_or_default(), disk: control.data_directory().and_then(|path| statvfs(path).ok()) }
    }
}

impl<'a> Readings<'a> {
    pub fn of(report: &'a Report) -> Self {
        let slow = SlowReadings::default();
        Self { report, slow, senders: Vec::new(), hidden_losses: Vec::new(), alerts: Vec::new() }
    }

    /// Like [`of`](Self::of), with the slow values, and the senders and active alerts that `viewer` may see.
    pub fn for_scrape(report: &'a Report, slow: SlowReadings, viewer: &Viewer, control: &Control) -> Self {
        let mut alerts = control.decoding().alerts.active();
        alerts.retain(|alert| viewer.may_read_topic(&alert.topic));
        let senders = super::senders::bounded(viewer.list(control));
        Self { report, slow, senders, hidden_losses: viewer.hidden_losses(control), alerts }
    }
}
