//! The libFuzzer entry point. The binary name selects the fuzz target. If `FUZZ_SEEDS` is set, the target's seed inputs
//! are first written to that directory.

#![no_main]

const TARGET: &str = env!("CARGO_BIN_NAME");

libfuzzer_sys::fuzz_target!(
    init: {
        if let Some(dir) = std::env::var_os("FUZZ_SEEDS") {
            roster_fuzz::write_seeds(TARGET, dir.as_ref()).expect("the seed directory is writable");
        }
    },
    |bytes: &[u8]| roster_fuzz::run(TARGET, bytes)
);
