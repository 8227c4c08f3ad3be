//! Page tokens: opaque strings that encode where the next page of a list starts.
//!
//! ```text
//! token = hex(version:u8 cluster_id:u64 node_id:u64 pin_id:u64 revision:u64 request_hash:u32 cursor:text crc32c:u32)
//! ```
//!
//! A token identifies the node that has pinned the list's state, so that other nodes can forward the request to that
//! node. Tokens aren't secret and grant no permission. The checksum only detects accidental corruption, so a token's
//! contents are validated like any other client input.

use bytes::Buf as _;

use crate::model::{ClusterId, InstanceId, InstanceKey, LeaseId, Namespace, NodeId, Revision, ServiceName};

const TOKEN_VERSION: u8 = 1;
/// The maximum length of a token: three 253-byte names with separators, plus the fixed-size fields, hex-encoded.
const PAGE_TOKEN_MAX_BYTES: usize = 2 * (3 * 254 + 64);

/// The position in a list at which the next page starts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PageToken<C> {
    /// The cluster that issued the token. Other clusters reject it.
    pub cluster_id: ClusterId,
    /// The node that served the first page and retains (pins) its state for the remaining pages.
    pub node_id: NodeId,
    /// Identifies the pinned state on the node `node_id`.
    pub pin_id: u64,
    /// The revision that all pages of the list reflect.
    pub revision: Revision,
    /// The [`request_hash`] of the request. The token is invalid for other requests.
    pub request_hash: u32,
    /// The key of the last element of the previous page.
    pub after: C,
}

/// The sort key of a list's elements. A page token contains the key of the last element that was returned.
pub trait Cursor: Sized {
    fn to_text(&self) -> String;
    fn from_text(text: &str) -> Option<Self>;
}

impl Cursor for LeaseId {
    fn to_text(&self) -> String {
        self.to_string()
    }

    fn from_text(text: &str) -> Option<Self> {
        text.parse().ok().map(Self)
    }
}

impl Cursor for Namespace {
    fn to_text(&self) -> String {
        self.to_string()
    }

    fn from_text(text: &str) -> Option<Self> {
        Self::parse(text).ok()
    }
}

impl Cursor for (Namespace, ServiceName) {
    fn to_text(&self) -> String {
        format!("{}/{}", self.0, self.1)
    }

    fn from_text(text: &str) -> Option<Self> {
        let (namespace, service) = text.split_once('/')?;
        Some((Namespace::parse(namespace).ok()?, ServiceName::parse(service).ok()?))
    }
}

impl Cursor for InstanceKey {
    fn to_text(&self) -> String {
        self.to_string()
    }

    fn from_text(text: &str) -> Option<Self> {
        let (service, id) = text.rsplit_once('/')?;
        let (namespace, service) = Cursor::from_text(service)?;
        Some(Self::new(namespace, service, InstanceId::parse(id).ok()?))
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("is invalid; use the next_page_token from the previous response")]
pub struct PageTokenError;

/// Returns a hash that identifies a list request, so that its page tokens can't be used with another request.
/// `encoded` may be any canonical encoding of the request.
pub fn request_hash(kind: &str, encoded: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(kind.as_bytes()), encoded)
}

impl<C: Cursor> PageToken<C> {
    pub fn encode(&self) -> String {
        let mut bytes = vec![TOKEN_VERSION];
        bytes.extend(self.cluster_id.as_u64().to_be_bytes());
        bytes.extend(self.node_id.0.to_be_bytes());
        bytes.extend(self.pin_id.to_be_bytes());
        bytes.extend(self.revision.0.to_be_bytes());
        bytes.extend(self.request_hash.to_be_bytes());
        bytes.extend(self.after.to_text().as_bytes());
        bytes.extend(crc32c::crc32c(&bytes).to_be_bytes());
        hex::encode(bytes)
    }

    pub fn decode(text: &str) -> Result<Self, PageTokenError> {
        if text.len() > PAGE_TOKEN_MAX_BYTES {
            return Err(PageTokenError);
        }
        let bytes = hex::decode(text).map_err(|_| PageTokenError)?;
        let (payload, checksum) = bytes.split_last_chunk::<4>().ok_or(PageTokenError)?;
        if crc32c::crc32c(payload) != u32::from_be_bytes(*checksum) {
            return Err(PageTokenError);
        }
        Self::from_payload(payload).ok_or(PageTokenError)
    }

    fn from_payload(payload: &[u8]) -> Option<Self> {
        let mut rest = payload.strip_prefix(&[TOKEN_VERSION])?;
        Some(Self {
            cluster_id: ClusterId::new(rest.try_get_u64().ok()?)?,
            node_id: NodeId(rest.try_get_u64().ok()?),
            pin_id: rest.try_get_u64().ok()?,
            revision: Revision(rest.try_get_u64().ok()?),
            request_hash: rest.try_get_u32().ok()?,
            after: C::from_text(std::str::from_utf8(rest).ok()?)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token<C>(after: C) -> PageToken<C> {
        PageToken {
            cluster_id: ClusterId::new(9).unwrap(),
            node_id: NodeId(3),
            pin_id: 77,
            revision: Revision(12),
            request_hash: 5,
            after,
        }
    }

    #[test]
    fn page_tokens_round_trip() {
        fn check<C: Cursor + PartialEq + std::fmt::Debug>(cursor: &str) {
            let token = token(C::from_text(cursor).unwrap());
            assert_eq!(token.after.to_text(), cursor);
            assert_eq!(PageToken::decode(&token.encode()), Ok(token));
        }
        check::<InstanceKey>("default/web/10.0.0.7:80");
        check::<InstanceKey>(&vec!["x".repeat(253); 3].join("/"));
        check::<(Namespace, ServiceName)>("default/web");
        check::<Namespace>("default");
        check::<LeaseId>(&u64::MAX.to_string());
    }

    #[test]
    fn modified_page_tokens_are_rejected() {
        let text = token(LeaseId(7)).encode();
        for offset in 0..text.len() {
            let mut corrupted = text.clone().into_bytes();
            corrupted[offset] = if corrupted[offset] == b'0' { b'1' } else { b'0' };
            let corrupted = String::from_utf8(corrupted).unwrap();
            assert_eq!(
                PageToken::<LeaseId>::decode(&corrupted),
                Err(PageTokenError),
                "{offset}"
            );
            assert_eq!(
                PageToken::<LeaseId>::decode(&text[..offset]),
                Err(PageTokenError),
                "{offset}"
            );
        }
        for text in ["x", "0", "ä", "zz", &"0".repeat(1 << 20)] {
            assert_eq!(PageToken::<LeaseId>::decode(text), Err(PageTokenError));
        }
    }
}
