//! Simulates one seed, in its own process: `simulation --seed 7 --nodes 5`.
//!
//! This program overrides `getrandom` and `clock_gettime` process-wide, so that hash maps, random numbers and clocks are
//! deterministic. That is why it is separate from `faults simulate`, which spawns it once per seed.

use rand_of_mad_turmoil::{SeedableRng as _, rngs::StdRng};

fn main() -> std::process::ExitCode {
    roster_faults::simulation::main(|seed| {
        mad_turmoil::rand::set_rng(StdRng::seed_from_u64(seed));
        mad_turmoil::time::SimClocksGuard::init()
    })
}
