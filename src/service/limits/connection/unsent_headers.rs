//! Charges a connection for the headers and trailers that haven't been written to its socket yet.
//!
//! A gRPC error response consists only of headers. h2 doesn't report when it has sent them, so the charge is released
//! once the connection has been polled without any write blocking.

use super::{Connection, STREAMS_PER_CONNECTION_MAX};

impl Connection {
    pub(super) fn charge_headers(&self, bytes: usize) {
        let sizes = &mut self.unsent_headers.lock().sizes;
        // A stream stays open until its last frame is sent, so the stream limit also bounds the number of unsent
        // headers. At the limit, release the oldest charge.
        let is_full = sizes.len() >= STREAMS_PER_CONNECTION_MAX as usize;
        self.replace_charge(sizes.pop_front_if(|_| is_full).unwrap_or(0), bytes);
        sizes.push_back(bytes);
    }

    pub fn set_socket_full(&self, is_full: bool) {
        self.unsent_headers.lock().is_socket_full = is_full;
    }

    /// Releases the memory charges for buffered headers, unless the last write to the socket was blocked. Call this
    /// after each poll of the HTTP connection.
    pub fn release_sent_headers(&self) {
        let mut unsent = self.unsent_headers.lock();
        if !unsent.is_socket_full {
            self.replace_charge(unsent.sizes.drain(..).sum(), 0);
        }
    }
}
