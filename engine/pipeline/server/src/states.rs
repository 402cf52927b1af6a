//! Applies a drain, or the end of a pause, to the TCP agent's connections.
//!
//! - **Thread**: the TCP agent's runner.

use eventstream_core::memory::off_data_path;
use eventstream_core::queue::Lane;
use eventstream_ingest::Intake;

use super::TcpBackend;
use super::connection::Phase;
use super::duty::SWEEP_RETRY_NS;
use super::lists::List;

impl TcpBackend {
    /// Starts a drain. From now on, only data that is already in the sockets is read.
    pub(super) fn start_draining(&mut self, intake: &mut Intake) {
        if self.drain_deadline.is_some() {
            return;
        }
        self.listener = None;
        off_data_path(|| self.close_listeners(|_| true, intake));
        let deadline = self.now + self.drain_wait_ns;
        self.drain_deadline = Some(deadline);
        self.watch_until = deadline + SWEEP_RETRY_NS;
        for index in 0..self.connections.capacity() as u32 {
            let Some(connection) = self.connections.get_mut(index) else { continue };
            if let Phase::Closing { .. } = connection.phase {
                self.close(index, intake);
                continue;
            }
            // Record the number of unread bytes now. If the client keeps sending, reads would never find the socket
            // empty.
            let unread = rustix::io::ioctl_fionread(&connection.socket).unwrap_or(0);
            let unread = usize::try_from(unread).unwrap_or(0);
            connection.drain_left = Some(unread + connection.inherited.len());
            if connection.origin.is_some() {
                // The TLS relay closes the stream after the data that the client had already sent.
                connection.drain_left = Some(usize::MAX);
            }
            if let Some(lines) = &mut connection.lines {
                // A line input stops by itself, because the frames that it produces are longer than the bytes that it
                // reads.
                off_data_path(|| lines.stop(&connection.socket));
                connection.drain_left = None;
            }
            connection.readable = true;
            connection.waits_for_reassembly_memory = false;
            self.lists.push(List::Ready, index);
        }
    }

    /// Continues the connections that the pause has held up, and extends all deadlines by its duration.
    pub(super) fn resume(&mut self) {
        let now = self.now;
        let pause_ns = now.saturating_sub(self.paused_at);
        Lane::all().for_each(|lane| self.lists.transfer(List::Full(lane), List::Ready, usize::MAX));
        for index in 0..self.connections.capacity() as u32 {
            let Some(connection) = self.connections.get_mut(index) else { continue };
            let waited_from = connection.last_active.max(self.paused_at);
            connection.last_active += now.saturating_sub(waited_from);
            connection.acks.postpone(pause_ns);
            if let Some(gate) = &mut connection.gate {
                gate.postpone(pause_ns);
            }
            if let Some(deadline) = &mut connection.large_deadline {
                *deadline += pause_ns;
            }
            if let Some(large) = &mut connection.large {
                large.deadline += pause_ns;
            }
        }
    }
}
