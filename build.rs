//! Generates the message types specific to the HTTP API, and writes the API's protobuf descriptors. The descriptors
//! include the source comments, which are used in the OpenAPI document. Does the same for etcd's Lock and Election
//! services. `crates/core/build.rs` generates the other types.

use std::{env, error::Error, fs, path::PathBuf};

use prost::Message as _;

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed=proto");
    println!("cargo:rerun-if-changed=build.rs");
    if env::var_os("CARGO_CFG_TOKIO_UNSTABLE").is_none() {
        println!("cargo:warning=reads will be slower: add `--cfg tokio_unstable` to RUSTFLAGS");
    }
    let dir = PathBuf::from(env::var("OUT_DIR")?).join("http");
    fs::create_dir_all(&dir)?;
    let files = protox::compile(["roster/v1/roster.proto", "roster/http/keys.proto"], ["proto"])?;
    fs::write(dir.join("descriptors.bin"), files.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_client(false)
        .build_server(false)
        .out_dir(dir)
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        .extern_path(".roster.v1", "crate::wire::v1")
        .compile_fds(files)?;

    let dir = PathBuf::from(env::var("OUT_DIR")?).join("etcd");
    fs::create_dir_all(&dir)?;
    let files = protox::compile(["etcd/lock.proto", "etcd/election.proto"], ["proto"])?;
    fs::write(dir.join("descriptors.bin"), files.encode_to_vec())?;
    tonic_prost_build::configure()
        .build_client(false)
        .out_dir(dir)
        .codec_path("crate::wire::codec::LenientCodec")
        .extern_path(".etcdserverpb", "crate::wire::etcd")
        .compile_fds(files)?;
    Ok(())
}
