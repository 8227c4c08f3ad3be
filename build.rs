//! Generates the code for `proto/`, and writes the descriptor sets for reflection and tests. protox replaces `protoc`.
//!
//! `roster-api` contains the messages of the API. This script generates:
//! 1. the server of the API, which sends encoded records (`wire::raw`) in its most frequent responses;
//! 2. the log, the snapshots and the messages between nodes.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

/// The responses that have a type in `wire::raw`, which the server uses.
const RAW_RESPONSES: [&str; 5] = [
    "RegisterResponse",
    "UpdateResponse",
    "GetResponse",
    "ListResponse",
    "RenewResponse",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let (served, written) = (out.join("served"), out.join("written"));
    fs::create_dir_all(&served)?;
    fs::create_dir_all(&written)?;

    let public = protox::compile(["roster/v1/roster.proto"], ["proto"])?;
    let mut described = public.clone();
    for file in &mut described.file {
        file.source_code_info = None;
    }
    fs::write(out.join("roster_v1.bin"), described.encode_to_vec())?;

    let mut server = tonic_prost_build::configure()
        .build_client(false)
        .codec_path("crate::wire::codec::ServerCodec")
        .out_dir(served)
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        // This type lets watchers share encoded changes.
        .extern_path(".roster.v1.WatchResponse", "crate::wire::raw::SharedWatchResponse");
    for name in RAW_RESPONSES {
        server = server.extern_path(format!(".roster.v1.{name}"), format!("crate::wire::raw::{name}"));
    }
    server
        .extern_path(".roster.v1", "crate::wire::v1")
        .compile_fds(public)?;

    let internal = protox::compile(
        [
            "roster/internal/v1/log.proto",
            "roster/internal/v1/peer.proto",
            "roster/internal/v1/command.proto",
        ],
        ["proto"],
    )?;
    // For tests that send invalid messages.
    fs::write(out.join("roster_internal_v1.bin"), internal.encode_to_vec())?;
    tonic_prost_build::configure()
        .out_dir(written)
        .bytes(".roster.internal.v1.SnapshotChunk.data")
        .bytes(".roster.internal.v1.AppendRequest.records")
        .bytes(".roster.internal.v1.ForwardCommand.command")
        .bytes(".roster.internal.v1.Entry.commands")
        .bytes(".roster.internal.v1.Command.request_id")
        .bytes(".roster.internal.v1.RequestItem.request_id")
        .bytes(".roster.internal.v1.Registered.instance")
        .bytes(".roster.internal.v1.Updated.instance")
        // Otherwise, every snapshot item would be as large as a record, and slow to move.
        .boxed(".roster.internal.v1.InstanceItem.instance")
        .boxed(".roster.internal.v1.UpdatedItem.instance")
        .btree_map(".roster")
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        .extern_path(".roster.v1", "crate::wire::v1")
        .compile_fds(internal)?;
    Ok(())
}
