//! The client library's calls for stored keys, which take this crate's ranges.

pub use roster_client::key_client::{KeyClient, Pages, candidate, change, requests, watch};

use crate::model::KeyRange;

impl requests::KeySpan for KeyRange {
    fn bounds(&self) -> (Vec<u8>, Vec<u8>) {
        (self.start.clone(), self.end.clone())
    }
}
