//! Runs the fuzz targets without a fuzzer, as part of the normal tests. The inputs are the seeds of each target, the
//! stored corpus (inputs that reached new code or found a bug), and a limited number of mutations of both.
//!
//! Set `FUZZ_SEED` to try different mutations. A failure prints the RNG seed and the input.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::{Duration, Instant},
};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use rand::{Rng as _, SeedableRng as _, rngs::SmallRng};

use crate::targets::{self, TARGETS, Target, Verdict};

/// The maximum number of mutations for each target.
const MUTATIONS_MAX: usize = 4_000;
/// The time budget for mutations, per target.
const MUTATION_TIME_MAX: Duration = Duration::from_secs(3);
/// The maximum size of a mutated input.
const INPUT_MAX_BYTES: usize = 8 << 10;
const DEFAULT_RNG_SEED: u64 = 20_261_121;

/// Returns the stored inputs of a target. Its corpus is one file with an input in base64 on each line.
fn corpus(target: &Target) -> Vec<Vec<u8>> {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("corpus/{}.base64", target.name));
    let packed = fs::read_to_string(path).expect("every target has a corpus: run scripts/fuzz --keep");
    let decode = |line| BASE64_STANDARD.decode(line).expect("the corpus is in base64");
    packed.lines().map(decode).chain(regressions(target)).collect()
}

/// Returns the inputs that have found a bug in a target. Each is a file that is named after the bug.
fn regressions(target: &Target) -> Vec<Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("regressions")
        .join(target.name);
    let mut files: Vec<_> = fs::read_dir(&dir)
        .map(|entries| {
            entries
                .map(|entry| entry.expect("the checkout is readable").path())
                .collect()
        })
        .unwrap_or_default();
    files.sort();
    files
        .iter()
        .map(|file| fs::read(file).expect("the checkout is readable"))
        .collect()
}

fn run(target: &Target, input: &[u8], seed: u64) -> Verdict {
    catch_unwind(AssertUnwindSafe(|| target.run(input))).unwrap_or_else(|_panic| {
        let hex: String = input.iter().map(|byte| format!("{byte:02x}")).collect();
        panic!("{} failed with FUZZ_SEED={seed}, input (hex) {hex}", target.name)
    })
}

/// Applies one random mutation to `input`, such as a bit flip, a truncation or a splice from `other`.
fn mutate(input: &mut Vec<u8>, other: &[u8], rng: &mut SmallRng) {
    const BOUNDARY_BYTES: [u8; 8] = [0, 1, 0x7f, 0x80, 0xff, b'/', 0x0a, 0x12];
    let offset = rng.random_range(0..=input.len());
    match rng.random_range(0..8) {
        0 if offset < input.len() => input[offset] ^= 1 << rng.random_range(0..8),
        1 if offset < input.len() => input[offset] = rng.random(),
        2 if offset < input.len() => input[offset] = BOUNDARY_BYTES[rng.random_range(0..BOUNDARY_BYTES.len())],
        3 => input.truncate(offset),
        4 => input.insert(offset, rng.random()),
        // Insert the Protobuf varint encoding of `u64::MAX`.
        5 => drop(input.splice(
            offset..offset,
            [0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 0xff, 1],
        )),
        6 => {
            let end = rng.random_range(offset..=input.len());
            let part = input[offset..end].to_vec();
            input.splice(offset..offset, part);
        }
        _ => {
            let from = rng.random_range(0..=other.len());
            let end = rng.random_range(from..=other.len());
            input.splice(offset..offset, other[from..end].iter().copied());
        }
    }
    input.truncate(INPUT_MAX_BYTES);
}

#[test]
fn stored_inputs_find_no_bugs() {
    for target in TARGETS {
        for input in target.seeds() {
            assert_eq!(
                run(target, &input, DEFAULT_RNG_SEED),
                Verdict::Accepted,
                "target {} rejected its own seed: {input:?}",
                target.name
            );
        }
        for input in corpus(target) {
            run(target, &input, DEFAULT_RNG_SEED);
        }
    }
}

#[test]
#[ignore = "full tier: slow"]
fn fuzz_targets_find_no_bugs() {
    let seed = std::env::var("FUZZ_SEED").map_or(DEFAULT_RNG_SEED, |text| text.parse().expect("FUZZ_SEED is a number"));
    for target in TARGETS {
        let mut rng = SmallRng::seed_from_u64(seed);
        let mut inputs = target.seeds();
        inputs.extend(corpus(target));
        let started_at = Instant::now();
        let (mut mutations, mut accepted_count) = (0, 0);
        while mutations < MUTATIONS_MAX && started_at.elapsed() < MUTATION_TIME_MAX {
            let mut input = inputs[rng.random_range(0..inputs.len())].clone();
            let other = &inputs[rng.random_range(0..inputs.len())];
            for _ in 0..rng.random_range(1..5) {
                mutate(&mut input, other, &mut rng);
            }
            accepted_count += usize::from(run(target, &input, seed) == Verdict::Accepted);
            mutations += 1;
        }
        println!(
            "{}: {} inputs, {mutations} mutations, {accepted_count} accepted",
            target.name,
            inputs.len()
        );
    }
}

#[test]
fn every_target_has_a_binary() {
    let manifest = fs::read_to_string(Path::new(env!("CARGO_MANIFEST_DIR")).join("libfuzzer/Cargo.toml"));
    let manifest = manifest.expect("the checkout is readable");
    let binaries: Vec<&str> = manifest
        .split("[[bin]]")
        .skip(1)
        .filter_map(|section| section.split('"').nth(1))
        .collect();
    let targets: Vec<&str> = binaries.iter().map(|name| targets::find_by_name(name).name).collect();
    let known: Vec<&str> = TARGETS.iter().map(|target| target.name).collect();
    assert_eq!(targets, known);
}
