//! Charges a connection for the headers and trailers that wait for its socket.
//!
//! A gRPC error has only headers. h2 doesn't report when it has sent them, so the charge lasts until a poll of the
//! connection ends without a blocked write.

use std::collections::VecDeque;

use super::connection::{Connection, STREAMS_PER_CONNECTION_MAX};

#[derive(Debug, Default)]
pub(super) struct UnsentHeaders {
    sizes: VecDeque<usize>,
    is_socket_full: bool,
}

impl Connection {
    pub(super) fn charge_headers(&self, bytes: usize) {
        let sizes = &mut self.unsent_headers.lock().sizes;
        // A stream stays open until its last frame is sent, so no more than this can be waiting.
        let is_full = sizes.len() >= STREAMS_PER_CONNECTION_MAX as usize;
        self.replace_charge(sizes.pop_front_if(|_| is_full).unwrap_or(0), bytes);
        sizes.push_back(bytes);
    }

    pub fn set_socket_full(&self, is_full: bool) {
        self.unsent_headers.lock().is_socket_full = is_full;
    }

    /// Releases the charges, unless the last write had to wait. Call this after each poll of the HTTP connection.
    pub fn release_sent_headers(&self) {
        let mut unsent = self.unsent_headers.lock();
        if !unsent.is_socket_full {
            self.replace_charge(unsent.sizes.drain(..).sum(), 0);
        }
    }
}
