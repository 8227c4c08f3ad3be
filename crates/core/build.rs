//! Generates Rust code from `proto/`, and writes the descriptor sets used by gRPC reflection and by tests. Uses protox,
//! so `protoc` doesn't have to be installed.
//!
//! The public API's message types are in the `roster-api` crate. This script generates:
//! 1. the server stubs for the public API, whose most frequent responses carry pre-encoded records (`wire::raw`);
//! 2. the internal message types for the log, snapshots and peers;
//! 3. the message types and stubs for xDS, and the server stubs for etcd's API.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

const PROTO_DIR: &str = "../../proto";
/// The response types that the server replaces with their pre-encoded counterparts from `wire::raw`.
const RAW_RESPONSES: [&str; 5] = [
    "RegisterResponse",
    "UpdateResponse",
    "GetResponse",
    "ListResponse",
    "RenewResponse",
];

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO_DIR}");
    println!("cargo:rerun-if-changed=build.rs");
    let out = PathBuf::from(env::var("OUT_DIR")?);
    let (server_dir, internal_dir) = (out.join("server"), out.join("internal"));
    fs::create_dir_all(&server_dir)?;
    fs::create_dir_all(&internal_dir)?;

    let public = protox::compile(["roster/v1/roster.proto"], [PROTO_DIR])?;
    let mut reflection_set = public.clone();
    for file in &mut reflection_set.file {
        file.source_code_info = None;
    }
    fs::write(out.join("roster_v1.bin"), reflection_set.encode_to_vec())?;

    let mut server = tonic_prost_build::configure()
        .build_client(false)
        .codec_path("crate::wire::codec::ServerCodec")
        .out_dir(server_dir)
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        // `SharedWatchResponse` lets many watchers share one encoded copy of the changes.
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
        [PROTO_DIR],
    )?;
    // Tests use this descriptor set to check the internal schema and to build invalid peer messages.
    fs::write(out.join("roster_internal_v1.bin"), internal.encode_to_vec())?;
    tonic_prost_build::configure()
        .out_dir(internal_dir)
        .bytes(".roster.internal.v1.SnapshotChunk.data")
        .bytes(".roster.internal.v1.AppendRequest.records")
        .bytes(".roster.internal.v1.ForwardCommand.command")
        .bytes(".roster.internal.v1.Entry.commands")
        .bytes(".roster.internal.v1.Command.request_id")
        .bytes(".roster.internal.v1.RequestItem.request_id")
        .bytes(".roster.internal.v1.KeyItem.value")
        .bytes(".roster.internal.v1.KeyVersionItem.value")
        .bytes(".roster.internal.v1.Registered.instance")
        .bytes(".roster.internal.v1.Updated.instance")
        // Box the instance fields. Otherwise, every snapshot item would be as large as an instance and expensive to
        // move.
        .boxed(".roster.internal.v1.InstanceItem.instance")
        .boxed(".roster.internal.v1.UpdatedItem.instance")
        .boxed(".roster.internal.v1.SnapshotItem.item.timeline")
        .boxed(".roster.internal.v1.SnapshotItem.item.rule")
        .btree_map(".roster")
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        .extern_path(".roster.v1", "crate::wire::v1")
        .extern_path(".etcdserverpb", "::roster_api::etcd::rpc")
        .compile_fds(internal)?;

    let adapters = protox::compile(["envoy/xds.proto", "etcd/rpc.proto"], [PROTO_DIR])?;
    fs::write(out.join("adapters.bin"), adapters.encode_to_vec())?;
    let lenient = tonic_prost_build::configure()
        .out_dir(out)
        .codec_path("crate::wire::codec::LenientCodec");
    lenient
        .clone()
        .btree_map(".")
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        .compile_fds(protox::compile(["envoy/xds.proto"], [PROTO_DIR])?)?;
    lenient
        .build_client(false)
        .extern_path(".etcdserverpb", "::roster_api::etcd::rpc")
        .compile_fds(protox::compile(["etcd/rpc.proto"], [PROTO_DIR])?)?;
    Ok(())
}
