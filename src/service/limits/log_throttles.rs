//! The rates of the log messages that clients can trigger.

use std::time::Duration;

use crate::throttle::Throttle;

/// The maximum number of rejections that are logged per window. Any client can trigger rejections, so logging all of
/// them could fill the disk.
const REJECTIONS_PER_WINDOW_MAX: u32 = 200;
const REJECTION_WINDOW: Duration = Duration::from_secs(10);
/// The minimum interval between two warnings of the same kind, so that clients can't flood the log.
const XDS_WARNING_INTERVAL: Duration = Duration::from_secs(5);

pub(in crate::service) struct LogThrottles {
    pub(in crate::service) audit_rejections: Throttle,
    pub(in crate::service) xds_rejections: Throttle,
    pub(in crate::service) xds_invalid_names: Throttle,
}

impl Default for LogThrottles {
    fn default() -> Self {
        Self {
            audit_rejections: Throttle::with_burst(REJECTION_WINDOW, REJECTIONS_PER_WINDOW_MAX),
            xds_rejections: Throttle::new(XDS_WARNING_INTERVAL),
            xds_invalid_names: Throttle::new(XDS_WARNING_INTERVAL),
        }
    }
}
