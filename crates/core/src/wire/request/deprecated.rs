//! The names of release 9021821. See `docs/compatibility.md`.

use std::time::Duration;

use roster_api::renamed;

use super::watches::*;

renamed! {
    const PROGRESS_DEFAULT: Duration = DEFAULT_PROGRESS_INTERVAL;
    const PROGRESS_MIN: Duration = MIN_PROGRESS_INTERVAL;
    const PROGRESS_MAX: Duration = MAX_PROGRESS_INTERVAL;
    const MAX_AGE_DEFAULT: Duration = DEFAULT_WATCH_MAX_AGE;
    const MAX_AGE_MIN: Duration = WATCH_MAX_AGE_LOWER_BOUND;
}

renamed! {
    const MAX_LEASE_ID: u64 = i64::MAX.unsigned_abs();
}
