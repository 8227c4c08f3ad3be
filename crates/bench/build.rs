//! Generates an API client that skips decoding records, so that the load generator isn't the bottleneck.

use std::error::Error;

/// The response types to replace with their undecoded counterparts from `roster_api::raw`.
const RAW_RESPONSES: [&str; 4] = ["RegisterResponse", "ListResponse", "RenewResponse", "WatchResponse"];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=../../proto/roster/v1");
    let mut builder = tonic_prost_build::configure().build_server(false);
    for name in RAW_RESPONSES {
        builder = builder.extern_path(format!(".roster.v1.{name}"), format!("::roster_api::raw::{name}"));
    }
    let api = protox::compile(["roster/v1/roster.proto"], ["../../proto"])?;
    Ok(builder.extern_path(".roster.v1", "::roster_api::v1").compile_fds(api)?)
}
