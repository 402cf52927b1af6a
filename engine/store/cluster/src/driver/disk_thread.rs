//! Runs a node's disk jobs on a separate thread, so that a slow disk never delays heartbeats.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Sender, channel};
use std::time::Instant;

use crossbeam_channel::{Receiver, bounded};

use super::threads::Threads;
use super::write_times::WriteTimes;
use crate::Directory;
use crate::log::Job;

/// Handle to the disk thread. Dropping it waits for the current job, after which nothing writes to the directory.
pub struct DiskThread {
    thread: Threads<Sender<Job>>,
    /// Receives the job number and result of each completed job.
    pub done: Receiver<(u64, io::Result<()>)>,
    pub times: Arc<WriteTimes>,
}

impl DiskThread {
    pub fn start(directory: &Path) -> io::Result<Self> {
        let mut disk = Directory::new(directory)?;
        // Only one job is in flight at a time.
        let ((jobs, to_do), (results, done)) = (channel::<Job>(), bounded(1));
        let times = Arc::new(WriteTimes::default());
        let written = times.clone();
        let work = move || {
            for job in to_do {
                let begun = Instant::now();
                let result = job.perform(&mut disk);
                written.record(begun.elapsed());
                if results.send((job.number, result)).is_err() {
                    return;
                }
            }
        };
        Ok(Self { thread: Threads::new(jobs).spawn("cluster-disk", work)?, done, times })
    }

    pub fn perform(&self, job: Job) {
        // If the thread has exited, no result arrives, and the node transfers leadership or stops as if the disk had
        // hung.
        let _ = self.thread.sender.as_ref().map(|jobs| jobs.send(job));
    }
}
