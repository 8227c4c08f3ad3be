//! Reads a range of keys page by page.

use roster_api::etcd::rpc::{RangeRequest, RangeResponse};

use super::{KeyClient, requests::revision_of};
use crate::Error;

/// The unread pages of a range.
pub struct Pages<'a> {
    client: KeyClient<'a>,
    /// The request for the next page.
    request: RangeRequest,
    is_pinned: bool,
    has_more: bool,
}

impl<'a> Pages<'a> {
    /// Reads all pages at the request's revision, or else at that of the first page.
    pub fn at_one_revision(client: KeyClient<'a>, request: RangeRequest) -> Self {
        Self {
            client,
            request,
            is_pinned: true,
            has_more: true,
        }
    }

    /// Reads each page at the latest revision, so that a compaction can't make it fail.
    pub fn latest(client: KeyClient<'a>, request: RangeRequest) -> Self {
        Self {
            client,
            request,
            is_pinned: false,
            has_more: true,
        }
    }

    /// Returns the revision that all pages share, or 0 if none is fixed.
    pub fn revision(&self) -> i64 {
        self.request.revision
    }

    /// Reads up to `limit` keys, or returns `None` after the last page. A failed call can be repeated.
    pub async fn next(&mut self, limit: usize) -> Result<Option<RangeResponse>, Error> {
        if !self.has_more {
            return Ok(None);
        }
        self.request.limit = limit.try_into().unwrap_or(i64::MAX);
        let page = self.client.range(self.request.clone()).await?;
        if self.is_pinned && self.request.revision == 0 {
            self.request.revision = revision_of(&page);
        }
        match page.kvs.last() {
            Some(last) if page.more => self.request.key = [&last.key[..], &[0]].concat(),
            _ => self.has_more = false,
        }
        Ok(Some(page))
    }
}
