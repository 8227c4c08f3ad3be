//! Checks that the committed code in `generated/` matches `proto/`. Set `UPDATE_GOLDEN=1` to regenerate it.

use std::{env, error::Error, fs};

#[test]
fn generated_code_matches_proto_files() -> Result<(), Box<dyn Error>> {
    let out = tempfile::tempdir()?;
    let mut config = tonic_prost_build::Config::new();
    config.enable_type_names();
    tonic_prost_build::configure()
        .build_server(false)
        .btree_map(".roster")
        .extern_path(".google.rpc.Status", "::tonic_types::Status")
        .out_dir(out.path())
        .compile_fds_with_config(protox::compile(["roster/v1/roster.proto"], ["../../proto"])?, config)?;
    tonic_prost_build::configure()
        .build_server(false)
        .bytes(".etcdserverpb.KeyValue.value")
        .out_dir(out.path())
        .compile_fds(protox::compile(["etcd/rpc.proto"], ["../../proto"])?)?;
    for name in ["roster.v1.rs", "etcdserverpb.rs"] {
        let (generated, path) = (fs::read_to_string(out.path().join(name))?, format!("generated/{name}"));
        if generated != fs::read_to_string(&path)? {
            assert!(
                env::var_os("UPDATE_GOLDEN").is_some(),
                "{path} is out of date: run scripts/fix"
            );
            fs::write(path, generated)?;
        }
    }
    Ok(())
}
