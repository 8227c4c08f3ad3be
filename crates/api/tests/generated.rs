//! Checks that the committed code in `generated/` matches `proto/`. Set `UPDATE_GOLDEN=1` to regenerate it.

use std::{env, error::Error, fs};

const GENERATED_CODE_PATH: &str = "generated/roster.v1.rs";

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
    let generated = fs::read_to_string(out.path().join("roster.v1.rs"))?;
    if generated != fs::read_to_string(GENERATED_CODE_PATH)? {
        assert!(
            env::var_os("UPDATE_GOLDEN").is_some(),
            "{GENERATED_CODE_PATH} is out of date: run scripts/fix"
        );
        fs::write(GENERATED_CODE_PATH, generated)?;
    }
    Ok(())
}
