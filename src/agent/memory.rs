//! Limits the memory that all clients of the agent can hold together. Small amounts aren't counted, so that one client
//! can't deny them to the others.

use std::io;

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};

const UNREAD_MAX_BYTES: usize = 256 << 20;
const SMALL_RESPONSE_MAX_BYTES: usize = 64 << 10;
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
    acquire(&UNREAD_BYTES, counted).ok_or_else(|| io::Error::other("clients have left too many large responses unread"))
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

/// Reserves the memory of a request that restores `count` watches, and of the events that it may fire.
pub(super) fn reserve_restored_watches(count: usize) -> Option<Reservation> {
    acquire(&WATCH_BYTES, count.saturating_sub(FEW_WATCHES) * WATCH_OVERHEAD_BYTES)
}

fn acquire(budget: &'static Semaphore, bytes: usize) -> Option<Reservation> {
    budget.try_acquire_many(bytes.try_into().ok()?).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_amounts_fail_at_the_limits() {
        let unread = hold_response(String::with_capacity(UNREAD_MAX_BYTES)).unwrap();
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES).is_ok());
        assert!(reserve_response(SMALL_RESPONSE_MAX_BYTES + 1).is_err());
        drop(unread);
        assert!(reserve_response(UNREAD_MAX_BYTES).is_ok());

        let _watches = acquire(&WATCH_BYTES, WATCHES_MAX_BYTES).unwrap();
        assert!(reserve_watch("/a", FEW_WATCHES - 1).is_some());
        assert!(reserve_watch("/a", FEW_WATCHES).is_none());
        assert!(reserve_restored_watches(FEW_WATCHES).is_some());
        assert!(reserve_restored_watches(FEW_WATCHES + 1).is_none());
    }
}
