//! The names of release 9021821. See `docs/compatibility.md`.

use std::time::Duration;

use roster_api::renamed;

use super::{LeaseClock, MonotonicTime, TickSchedule};
use crate::model::LeaseTime;

renamed! {
    type Now = MonotonicTime;
    type BareStamp = TickSchedule;
}

impl LeaseClock {
    renamed! {
        const CAP: Duration = Self::MAX_STEP;
        const STEP_EVERY: Duration = Self::STEP_INTERVAL;
        const BARE_EVERY: Duration = Self::TICK_INTERVAL;
    }
    renamed! {
        fn begin(base: LeaseTime, now: MonotonicTime) -> Self = Self::new;
    }
}

impl TickSchedule {
    renamed! {
        fn new() -> Self = Self::default;
        fn stamped(self: &mut Self, now: MonotonicTime, stamp: LeaseTime) = Self::record_proposal;
    }
}
