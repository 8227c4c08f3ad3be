//! Runs the regression seeds, and verifies that simulations are deterministic.

use std::path::{Path, PathBuf};

use super::{Campaign, Report, Seed, child::ScratchSpace, run};

/// Returns the path of the `simulation` binary. It is an example target, so Cargo builds it with the tests.
fn simulation_binary() -> PathBuf {
    let test_binary = std::env::current_exe().unwrap();
    let profile_dir = test_binary.parent().and_then(Path::parent).unwrap();
    let path = profile_dir.join("examples").join("simulation");
    assert!(path.exists(), "{} doesn't exist: build all examples", path.display());
    path
}

fn new_campaign(seeds: Vec<Seed>, seconds: u64, scratch: &ScratchSpace) -> Campaign {
    Campaign {
        program: simulation_binary(),
        seeds,
        seconds,
        parallel: 2,
        keep: None,
        dirs: scratch.dirs(),
    }
}

/// Reads `seeds.txt`. Each line contains a seed, the number of nodes, an optional `--members` flag, and the reason why
/// the seed is listed.
fn regression_seeds() -> Vec<Seed> {
    let lines = include_str!("../sim/seeds.txt").lines();
    let lines = lines.filter(|line| !line.trim().is_empty() && !line.starts_with('#'));
    let seeds: Vec<Seed> = lines
        .map(|line| {
            let mut words = line.split_whitespace().peekable();
            let mut number = || words.next().unwrap().parse::<u64>().unwrap();
            let (number, nodes) = (number(), usize::try_from(number()).unwrap());
            let members = words.next_if_eq(&"--members").is_some();
            assert!(words.next().is_some(), "seed {number} has no reason in seeds.txt");
            Seed { number, nodes, members }
        })
        .collect();
    assert!(!seeds.is_empty());
    seeds
}

#[test]
#[ignore = "full tier: slow"]
fn regression_seeds_pass() {
    let seeds = regression_seeds();
    let scratch = ScratchSpace::new().unwrap();
    let summary = run(&new_campaign(seeds.clone(), 12, &scratch), |_| {});
    assert_eq!(summary.seeds, seeds.len());
    assert!(summary.failed.is_empty(), "{}", summary.full_report());
    assert!(
        summary.total.events > 0 && summary.total.committed > 0,
        "{}",
        summary.full_report()
    );
}

#[test]
#[ignore = "full tier: slow"]
fn same_seed_gives_identical_runs() {
    assert_deterministic(false);
}

#[test]
#[ignore = "full tier: slow"]
fn same_seed_gives_identical_membership_changes() {
    let report = assert_deterministic(true);
    assert!(report.membership["joins"] > 0 && report.membership["promotions"] > 0);
}

/// Asserts that two runs of one seed have the same trace, and that another seed has a different trace. Returns the
/// report of the other seed. Each run is a separate process, so the assertion also fails if random hash keys affect the
/// trace through the iteration order of a `HashMap`.
fn assert_deterministic(members: bool) -> Report {
    let scratch = ScratchSpace::new().unwrap();
    let simulate = |number| {
        let seed = Seed {
            number,
            nodes: 3,
            members,
        };
        run(&new_campaign(vec![seed], 6, &scratch), |_| {}).total
    };
    let reports = [simulate(3), simulate(3)];
    let fingerprint = |report: &Report| {
        (
            report.trace.clone(),
            report.events,
            report.calls.clone(),
            report.committed,
        )
    };
    assert!(reports[0].events > 0 && !reports[0].trace.is_empty());
    let other = simulate(4);
    assert_ne!(
        reports[0].trace, other.trace,
        "different seeds must have different traces"
    );
    assert_eq!(fingerprint(&reports[0]), fingerprint(&reports[1]));
    other
}
