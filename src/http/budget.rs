//! Limits the memory of large messages that wait for their conversion.

use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::Status;

use crate::wire::{ApiError, Reason};

const BUDGET_BYTES: usize = 128 << 20;
/// Smaller responses don't count. This includes all responses to HTTP writes, which must not fail after they were
/// applied. Only a renewal of thousands of leases is larger, and that is safe to repeat.
const EXEMPT_MAX_BYTES: usize = 320 << 10;

static BUDGET: Semaphore = Semaphore::const_new(BUDGET_BYTES);

/// A part of the budget, which is returned when this is dropped.
pub(super) struct Reservation {
    _permit: SemaphorePermit<'static>,
}

/// Reserves memory for `bytes` of a message. Fails with `OVERLOADED` if the budget is used up.
pub(super) fn reserve(bytes: usize) -> Result<Reservation, Status> {
    let counted = if bytes > EXEMPT_MAX_BYTES { bytes } else { 0 };
    let permit = BUDGET
        .try_acquire_many(u32::try_from(counted).unwrap_or(u32::MAX))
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
    fn only_large_responses_fail_when_the_budget_is_used_up() {
        let pending = reserve(BUDGET_BYTES).unwrap();
        assert!(reserve(EXEMPT_MAX_BYTES).is_ok());
        assert!(reserve(EXEMPT_MAX_BYTES + 1).is_err());
        drop(pending);
        assert!(reserve(EXEMPT_MAX_BYTES + 1).is_ok());
    }
}
