//! Writes the paths of the gRPC methods served on the client port to a file. The request metrics use these paths as
//! labels.

use std::{env, error::Error, fs, path::PathBuf};

const PROTO_DIR: &str = "../../proto";

fn main() -> Result<(), Box<dyn Error>> {
    println!("cargo:rerun-if-changed={PROTO_DIR}");
    println!("cargo:rerun-if-changed=build.rs");
    let path = PathBuf::from(env::var("OUT_DIR")?).join("method_paths.txt");
    let protos = [
        "roster/v1/roster.proto",
        "etcd/rpc.proto",
        "etcd/lock.proto",
        "etcd/election.proto",
        "envoy/xds.proto",
    ];
    let mut lines = String::new();
    for file in protox::compile(protos, [PROTO_DIR])?.file {
        for service in &file.service {
            for method in &service.method {
                lines += &format!("/{}.{}/{}\n", file.package(), service.name(), method.name());
            }
        }
    }
    Ok(fs::write(path, lines)?)
}
