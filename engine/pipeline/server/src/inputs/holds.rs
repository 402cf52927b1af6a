//! Limits the time for which a connection's first message waits for the bytes that decide its framing.
//!
//! - **Thread**: the TCP agent's runner.
//! - **Invariant**: all holds are equally long, so their list is in deadline order. Only a reused index is out of
//!   place, and it delays the later ones by at most one hold.

use crate::TcpBackend;
use crate::lists::List;

impl TcpBackend {
    /// Releases the messages whose hold has expired, and notes the next deadline.
    pub(crate) fn expire_holds(&mut self) {
        self.next_hold_deadline = None;
        while let Some(index) = self.lists.front(List::Held) {
            if let Some(connection) = self.connections.get_mut(index)
                && let Some(lines) = &mut connection.lines
                && let Some(deadline) = lines.hold_deadline()
            {
                if self.now < deadline {
                    self.next_hold_deadline = Some(deadline);
                    return;
                }
                lines.expire_hold();
                connection.readable = true;
                self.lists.push(List::Ready, index);
            }
            self.lists.pop(List::Held);
        }
    }

    /// Lists a connection if its first message has started to wait. Call this each time that it has been served.
    pub(crate) fn schedule_hold(&mut self, index: u32) {
        if let Some(lines) = self.connections.get_mut(index).and_then(|connection| connection.lines.as_mut())
            && lines.start_hold(self.now)
        {
            self.next_hold_deadline = self.next_hold_deadline.or(lines.hold_deadline());
            self.lists.push(List::Held, index);
        }
    }
}
