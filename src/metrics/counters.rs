//! Counters that any layer can increment without access to the node, such as `counters::HTTP_5XX.increment()`.
//!
//! To add a counter, add it to the table below and to `docs/operations.md`. These counters belong to the process, so
//! the nodes of `roster dev` share them.

use super::{Counter, Page};

/// Defines a static [`Counter`] for each label value of each metric, and `add_to`, which reports all of them.
macro_rules! counters {
    ($($name:literal by $label:literal: $help:literal { $($counter:ident = $value:literal,)+ })+) => {
        $($(pub static $counter: Counter = Counter::new();)+)+

        pub fn add_to(page: &mut Page) {
            $(page.counters($name, $help, [$(([($label, $value)], $counter.value())),+]);)+
        }
    };
}

counters! {
    "http_responses" by "status": "Responses of the HTTP API and the web UI, by class of status" {
        HTTP_2XX = "2xx",
        HTTP_3XX = "3xx",
        HTTP_4XX = "4xx",
        HTTP_5XX = "5xx",
    }
}

/// Counts a response of the HTTP API or the web UI.
pub fn count_http_response(status: http::StatusCode) {
    match status.as_u16() {
        ..300 => HTTP_2XX.increment(),
        300..400 => HTTP_3XX.increment(),
        400..500 => HTTP_4XX.increment(),
        500.. => HTTP_5XX.increment(),
    }
}
