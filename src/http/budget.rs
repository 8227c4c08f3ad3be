//! Limits the memory of large messages that wait for their conversion.

use bytes::Bytes;
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::wire::{ApiError, Reason};

const BUDGET_BYTES: usize = 128 << 20;
/// Smaller responses don't count. This includes all responses to HTTP writes, which must not fail after they were
/// applied. Only a renewal of thousands of leases is larger, and that is safe to repeat.
const EXEMPT_MAX_BYTES: usize = 320 << 10;
const EXEMPT_REQUEST_MAX_BYTES: usize = 16 << 10;

static BUDGET: Semaphore = Semaphore::const_new(BUDGET_BYTES);

/// A part of the budget, which is returned when this is dropped.
pub(super) struct Reservation {
    _permit: SemaphorePermit<'static>,
}

/// Reserves memory for `bytes` of a message. Fails with `OVERLOADED` if the budget is used up.
pub(super) fn reserve(bytes: usize) -> Result<Reservation, Status> {
    acquire(if bytes > EXEMPT_MAX_BYTES { bytes } else { 0 })
}

/// Makes the body of a request count towards the budget for as long as it exists.
pub(super) fn hold_request(data: Vec<u8>) -> Result<Bytes, Status> {
    if data.len() <= EXEMPT_REQUEST_MAX_BYTES {
        return Ok(data.into());
    }
    let _reservation = acquire(data.capacity())?;
    Ok(Bytes::from_owner(HeldRequest { data, _reservation }))
}

struct HeldRequest {
    data: Vec<u8>,
    _reservation: Reservation,
}

impl AsRef<[u8]> for HeldRequest {
    fn as_ref(&self) -> &[u8] {
        &self.data
    }
}

fn acquire(bytes: usize) -> Result<Reservation, Status> {
    let permit = BUDGET
        .try_acquire_many(u32::try_from(bytes).unwrap_or(u32::MAX))
        .map_err(|_| {
            let message = "too many large requests or responses are pending; try again, or request smaller pages";
            ApiError::new(Reason::Overloaded, message).into_status()
        })?;
    Ok(Reservation { _permit: permit })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_large_messages_fail_when_the_budget_is_used_up() {
        let pending = reserve(BUDGET_BYTES).unwrap();
        assert!(reserve(EXEMPT_MAX_BYTES).is_ok());
        assert!(reserve(EXEMPT_MAX_BYTES + 1).is_err());
        hold_request(vec![0; EXEMPT_REQUEST_MAX_BYTES]).unwrap();
        hold_request(vec![0; EXEMPT_REQUEST_MAX_BYTES + 1]).unwrap_err();
        drop(pending);
        let request = hold_request(vec![0; EXEMPT_REQUEST_MAX_BYTES + 1]).unwrap();
        assert!(reserve(BUDGET_BYTES).is_err());
        drop(request);
        assert!(reserve(EXEMPT_MAX_BYTES + 1).is_ok());
    }
}
