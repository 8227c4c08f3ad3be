//! Reads ahead of a write, to find those that its client has sent without waiting for the response.

use std::{collections::VecDeque, io};

use super::wire::{Request, decode_request};
use crate::agent::limits::connection::Connection;

/// The limits of a batch. Its revisions must fit into the backlog of the connections that watch them.
const WRITES_MAX: usize = 500;
pub(super) const MAX_BYTES: usize = 64 << 10;

/// The requests that have been read, but not served. All but the last are writes.
#[derive(Default)]
pub(super) struct Pipeline {
    /// Each has its xid and its encoded size.
    requests: VecDeque<(i32, Request, usize)>,
    /// The failure that follows the requests.
    error: Option<io::Error>,
}

impl Pipeline {
    /// Cancel-safe.
    pub(super) async fn next(&mut self, connection: &mut Connection) -> io::Result<(i32, Request)> {
        let (xid, request) = match self.pop() {
            Some(next) => next,
            None if let Some(error) = self.error.take() => return Err(error),
            None => {
                self.requests.shrink_to_fit();
                connection.read(decode_request).await?
            }
        };
        if matches!(request, Request::Write(_)) && self.error.is_none() {
            self.error = self.read_ahead(connection).err();
        }
        Ok((xid, request))
    }

    fn read_ahead(&mut self, connection: &mut Connection) -> io::Result<()> {
        let mut bytes: usize = self.requests.iter().map(|(_, _, size)| size).sum();
        while self.requests.len() < WRITES_MAX
            && bytes < MAX_BYTES
            && self
                .requests
                .back()
                .is_none_or(|(_, request, _)| matches!(request, Request::Write(_)))
            && let Some(next) = connection.read_if_ready(|buffer| {
                let before = buffer.len();
                Ok(decode_request(buffer)?.map(|(xid, request)| (xid, request, before - buffer.len())))
            })?
        {
            bytes += next.2;
            self.requests.push_back(next);
        }
        Ok(())
    }

    pub(super) fn requests(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().map(|(_, request, _)| request)
    }

    pub(super) fn pop(&mut self) -> Option<(i32, Request)> {
        self.requests.pop_front().map(|(xid, request, _)| (xid, request))
    }
}
