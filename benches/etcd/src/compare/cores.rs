//! Gives the servers one core and the clients another, so that neither takes CPU time from the other.

use std::thread::available_parallelism;

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

use crate::error::{Error, ResultExt as _};

/// Pins this thread to the clients' core, and returns the servers' core. The processes that this thread starts inherit
/// its core.
pub(super) fn pin_clients() -> Result<usize, Error> {
    let allowed = sched_getaffinity(None).context("cannot read the CPU affinity")?;
    let (servers, clients) = choose(&allowed, available_parallelism()?.get())?;
    let mut own = CpuSet::new();
    own.set(clients);
    sched_setaffinity(None, &own).context("cannot set the CPU affinity")?;
    eprintln!("the servers run on core {servers}, and the clients on core {clients}");
    Ok(servers)
}

/// Returns the cores of the servers and of the clients. `usable` also accounts for the CPU quota of a container.
fn choose(allowed: &CpuSet, usable: usize) -> Result<(usize, usize), Error> {
    let cores = Vec::from_iter((0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core)));
    match cores[..] {
        [first, .., last] if usable >= 2 => Ok((first, last)),
        [_, _, ..] => Err("--pin needs 2 cores: the CPU quota of this process's cgroup allows fewer".into()),
        _ => Err("--pin needs 2 cores: the machine or this process's CPU affinity has only 1".into()),
    }
}

/// Returns the start of a command line that runs a server on `core`, under the same process id.
pub(super) fn wrapper(core: Option<usize>) -> Vec<String> {
    core.map_or_else(Vec::new, |core| vec!["taskset".into(), "-c".into(), core.to_string()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pinning_needs_two_usable_cores() {
        let mut allowed = CpuSet::new();
        allowed.set(3);
        assert!(choose(&allowed, 1).expect_err("one core").0.contains("affinity"));
        allowed.set(5);
        assert!(choose(&allowed, 1).expect_err("a quota").0.contains("quota"));
        assert_eq!(choose(&allowed, 2).expect("two cores"), (3, 5));
    }
}
