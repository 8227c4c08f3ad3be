//! Limits the total memory that the agent's clients can hold. Small amounts are exempt, so that a client that exhausts
//! a limit doesn't make the small requests of other clients fail.

use std::{io, sync::LazyLock};

use crate::budget::{Budget, Share};

const UNREAD_MAX_BYTES: usize = 256 << 20;
const SMALL_RESPONSE_MAX_BYTES: usize = 64 << 10;
/// A response larger than this must leave [`MEDIUM_RESERVE_BYTES`] of the memory budget free, so that huge responses
/// can't starve requests for services of ordinary size.
const MEDIUM_RESPONSE_MAX_BYTES: usize = 4 << 20;
const MEDIUM_RESERVE_BYTES: usize = 32 << 20;
pub(in crate::agent) const RESPONSE_MAX_BYTES: usize = UNREAD_MAX_BYTES - MEDIUM_RESERVE_BYTES;
const WATCHES_MAX_BYTES: usize = 256 << 20;
/// The number of watched paths per connection that don't count towards the limit.
const EXEMPT_WATCHES: usize = 64;
const WATCH_OVERHEAD_BYTES: usize = 128;

pub(in crate::agent) static UNREAD_BYTES: LazyLock<Budget> =
    LazyLock::new(|| Budget::new(UNREAD_MAX_BYTES).with_exempt_size(SMALL_RESPONSE_MAX_BYTES));
pub(in crate::agent) static WATCH_BYTES: LazyLock<Budget> = LazyLock::new(|| Budget::new(WATCHES_MAX_BYTES));

/// A memory reservation, which counts towards a limit until it is dropped.
pub(in crate::agent) type Reservation = Share;

/// Reserves memory for a response. Hold the reservation until the client has read the response.
pub(in crate::agent) fn reserve_response(bytes: usize) -> io::Result<Reservation> {
    let reservation = if bytes > MEDIUM_RESPONSE_MAX_BYTES {
        let with_reserve = UNREAD_BYTES.try_acquire(None, bytes + MEDIUM_RESERVE_BYTES);
        with_reserve.and_then(|mut share| UNREAD_BYTES.try_resize(&mut share, bytes).map(|()| share))
    } else {
        UNREAD_BYTES.try_acquire(None, bytes)
    };
    reservation.map_err(|_| io::Error::other("clients have left too many large responses unread"))
}

/// Reserves memory for a new watch. `existing` is the number of watches that are already set on the connection.
pub(in crate::agent) fn reserve_watch(path: &str, existing: usize) -> Option<Reservation> {
    let bytes = path.len() + WATCH_OVERHEAD_BYTES;
    WATCH_BYTES
        .try_acquire(None, if existing < EXEMPT_WATCHES { 0 } else { bytes })
        .ok()
}

/// Reserves memory for the watches that a reconnecting client restores, and for the events that they may fire. If there
/// isn't enough memory, keeps only the first `EXEMPT_WATCHES` watches.
pub(in crate::agent) fn reserve_or_truncate<T>(watches: &mut Vec<T>) -> Option<Reservation> {
    let counted = watches.len().saturating_sub(EXEMPT_WATCHES);
    let reservation = WATCH_BYTES.try_acquire(None, counted * WATCH_OVERHEAD_BYTES).ok();
    if reservation.is_none() {
        watches.truncate(EXEMPT_WATCHES);
        watches.shrink_to_fit();
    }
    reservation
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::agent::limits::shared_body::SharedBody;

    #[test]
    fn only_large_amounts_fail_at_the_limits() {
        let body = SharedBody::from(Vec::with_capacity(RESPONSE_MAX_BYTES));
        // The responses that share a body count once.
        let unread = [&body; 2].map(|body| body.clone().reserve().unwrap());
        assert!(reserve_response(MEDIUM_RESPONSE_MAX_BYTES + 1).is_err());
        let medium = [MEDIUM_RESPONSE_MAX_BYTES; 8].map(|bytes| reserve_response(bytes).unwrap());
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES).is_ok());
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES + 1).is_err());
        drop((unread, medium));
        assert!(reserve_response(RESPONSE_MAX_BYTES).is_ok());

        let _watches = WATCH_BYTES.try_acquire(None, WATCHES_MAX_BYTES).unwrap();
        assert!(reserve_watch("/a", EXEMPT_WATCHES - 1).is_some());
        assert!(reserve_watch("/a", EXEMPT_WATCHES).is_none());
        let mut restored = vec![0; 65_000];
        assert!(reserve_or_truncate(&mut restored).is_none());
        assert_eq!((restored.len(), restored.capacity()), (EXEMPT_WATCHES, EXEMPT_WATCHES));
        assert!(reserve_or_truncate(&mut restored).is_some());
    }
}
