//! Limits the memory that all clients of the agent can hold together. Small amounts aren't counted, so that one client
//! can't deny them to the others.

use std::io;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};

const UNREAD_MAX_BYTES: usize = 256 << 20;
const SMALL_RESPONSE_MAX_BYTES: usize = 64 << 10;
/// Larger responses leave [`MEDIUM_RESERVE_BYTES`] free, so that they can't deny the lists of ordinary services.
const MEDIUM_RESPONSE_MAX_BYTES: usize = 4 << 20;
const MEDIUM_RESERVE_BYTES: usize = 32 << 20;
pub(super) const RESPONSE_MAX_BYTES: usize = UNREAD_MAX_BYTES - MEDIUM_RESERVE_BYTES;
const WATCHES_MAX_BYTES: usize = 256 << 20;
/// The number of watched paths of each connection that aren't counted.
const FEW_WATCHES: usize = 64;
const WATCH_OVERHEAD_BYTES: usize = 128;

static UNREAD_BYTES: Semaphore = Semaphore::const_new(UNREAD_MAX_BYTES);
static WATCH_BYTES: Semaphore = Semaphore::const_new(WATCHES_MAX_BYTES);

/// Counts towards a limit until it is dropped.
pub(super) type Reservation = SemaphorePermit<'static>;

/// Reserves the memory of a response until its client has read it.
pub(super) fn reserve_response(bytes: usize) -> io::Result<Reservation> {
    let counted = if bytes > SMALL_RESPONSE_MAX_BYTES { bytes } else { 0 };
    let reserve = if bytes > MEDIUM_RESPONSE_MAX_BYTES {
        MEDIUM_RESERVE_BYTES
    } else {
        0
    };
    acquire(&UNREAD_BYTES, counted + reserve)
        .and_then(|mut permit| permit.split(counted))
        .ok_or_else(|| io::Error::other("clients have left too many large responses unread"))
}

/// Like [`reserve_response`], for a body that hyper sends.
pub(super) fn hold_response(body: String) -> io::Result<Bytes> {
    let _reservation = reserve_response(body.capacity())?;
    Ok(Bytes::from_owner(HeldResponse { body, _reservation }))
}

struct HeldResponse {
    body: String,
    _reservation: Reservation,
}

impl AsRef<[u8]> for HeldResponse {
    fn as_ref(&self) -> &[u8] {
        self.body.as_bytes()
    }
}

/// Reserves the memory of a watch on a connection that has `existing` watches.
pub(super) fn reserve_watch(path: &str, existing: usize) -> Option<Reservation> {
    let bytes = path.len() + WATCH_OVERHEAD_BYTES;
    acquire(&WATCH_BYTES, if existing < FEW_WATCHES { 0 } else { bytes })
}

/// Reserves the memory of the watches that a request restores, and of the events that they may fire. If there is not
/// enough, drops all but the first few.
pub(super) fn reserve_or_truncate<T>(watches: &mut Vec<T>) -> Option<Reservation> {
    let counted = watches.len().saturating_sub(FEW_WATCHES);
    let reservation = acquire(&WATCH_BYTES, counted * WATCH_OVERHEAD_BYTES);
    if reservation.is_none() {
        watches.truncate(FEW_WATCHES);
        watches.shrink_to_fit();
    }
    reservation
}

fn acquire(budget: &'static Semaphore, bytes: usize) -> Option<Reservation> {
    budget.try_acquire_many(bytes.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_amounts_fail_at_the_limits() {
        let unread = hold_response(String::with_capacity(RESPONSE_MAX_BYTES)).unwrap();
        assert!(reserve_response(MEDIUM_RESPONSE_MAX_BYTES + 1).is_err());
        let medium = [MEDIUM_RESPONSE_MAX_BYTES; 8].map(|bytes| reserve_response(bytes).unwrap());
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES).is_ok());
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES + 1).is_err());
        drop((unread, medium));
        assert!(reserve_response(RESPONSE_MAX_BYTES).is_ok());

        let _watches = acquire(&WATCH_BYTES, WATCHES_MAX_BYTES).unwrap();
        assert!(reserve_watch("/a", FEW_WATCHES - 1).is_some());
        assert!(reserve_watch("/a", FEW_WATCHES).is_none());
        let mut restored = vec![0; 65_000];
        assert!(reserve_or_truncate(&mut restored).is_none());
        assert_eq!((restored.len(), restored.capacity()), (FEW_WATCHES, FEW_WATCHES));
        assert!(reserve_or_truncate(&mut restored).is_some());
    }
}
