//! Estimates when the messages of a stream arrived, although the application may read them late.

use std::time::Duration;

use crate::ClockInstant;

#[derive(Debug)]
pub(crate) struct ArrivalTime {
    read_at: ClockInstant,
    arrived_at: ClockInstant,
    /// Until this time, messages count as having waited for the application.
    backlog_until: ClockInstant,
}

impl ArrivalTime {
    pub(crate) fn new(opened_at: ClockInstant) -> Self {
        Self {
            read_at: opened_at,
            arrived_at: opened_at,
            backlog_until: opened_at,
        }
    }

    /// A healthy stream is never silent for `timeout`, so a longer gap between reads leaves a backlog.
    pub(crate) fn on_read(&mut self, now: ClockInstant, timeout: Duration) {
        if self.read_at.elapsed() > timeout {
            self.backlog_until = now.after(timeout);
        }
        if now >= self.backlog_until {
            self.arrived_at = now;
        }
        self.read_at = now;
    }

    /// Returns the time for the latest message. For a backlog, that is the last read before it.
    pub(crate) fn get(&self) -> ClockInstant {
        self.arrived_at
    }
}
