//! Kills all nodes with `kill -9` while there are no writes.

use std::{io, time::Duration};

use rand::Rng as _;

use super::{kill_nodes, restart_nodes};
use crate::processes::test_run::TestRun;

/// The number of times all nodes are killed.
pub(crate) const KILL_ROUNDS: u64 = 8;
/// The delay between a restart and the next kill. An idle leader appends an entry every 200 ms, so the range is 200 ms
/// wide to hit every point of that cycle.
const KILL_DELAY: std::ops::Range<Duration> = Duration::from_millis(1_000)..Duration::from_millis(1_200);

/// Checks that a node's commit index survives `kill -9` even if no later write has flushed it to disk. Checker R1
/// (monotonic revisions, see `docs/reliability.md`) fails the run if a node's state goes backwards.
pub(crate) async fn kill_all_while_idle(test: &mut TestRun) -> io::Result<()> {
    test.stop_clients().await;
    for _ in 0..KILL_ROUNDS {
        let pause = test.rng.random_range(KILL_DELAY);
        test.wait(pause).await;
        let all = test.cluster.all_nodes();
        let fault = kill_nodes(test, "kill", &all).await;
        restart_nodes(test, &all, fault).await?;
    }
    Ok(())
}
