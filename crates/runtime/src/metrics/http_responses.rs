//! Counts the responses of the HTTP API and the web UI. The nodes of `roster dev` share the counters.

use super::{Counter, Page};

const CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

static RESPONSES: [Counter; CLASSES.len()] = [const { Counter::new() }; CLASSES.len()];

pub fn record(status: http::StatusCode) {
    RESPONSES[usize::from(status.as_u16() / 100).clamp(2, 5) - 2].increment();
}

pub fn add_to(page: &mut Page) {
    let rows = CLASSES.into_iter().zip(&RESPONSES);
    let rows = rows.map(|(class, counter)| ([("status", class)], counter.value()));
    let help = "HTTP API and web UI responses, by status class";
    page.counters("http_responses", help, rows);
}
