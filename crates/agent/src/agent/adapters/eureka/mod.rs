//! Eureka's REST API (docs/design/agent.md). `docs/use/eureka.md` lists the differences.
//!
//! `input` parses a registration into an `InstanceInfo`, which `record` converts to a record and back. `write` applies
//! Eureka's rules to the records. `catalog` indexes them for lists and deltas, which `output` encodes.

mod authorize;
mod catalog;
mod encoding;
mod fuzz;
mod input;
mod instance_info;
mod output;
mod record;
mod routes;
mod state;
mod write;
mod xml;

pub use self::{fuzz::fuzz_parsers, output::instance_to_eureka, record::instance_from_eureka};
pub(super) use self::{
    routes::serve,
    state::{State, run},
};
