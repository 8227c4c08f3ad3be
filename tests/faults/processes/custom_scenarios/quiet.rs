//! Kills all nodes with `kill -9` while there are no writes.

use std::{io, time::Duration};

use rand::Rng as _;

use super::{kill, restore};
use crate::processes::test_run::TestRun;

/// The number of times all nodes are killed.
pub(crate) const KILLS: u64 = 8;
/// The delay between a restart and the next kill. An idle leader proposes a tick entry every 200 ms, so this range
/// spreads the kills over a whole tick interval.
const KILL_DELAY: std::ops::Range<Duration> = Duration::from_millis(1_000)..Duration::from_millis(1_200);

/// Checks that a node's commit index survives `kill -9` even if no later write flushed the commit marker. Checker R1
/// detects any regression.
pub(crate) async fn killed_while_quiet(test: &mut TestRun) -> io::Result<()> {
    test.stop_clients().await;
    for _ in 0..KILLS {
        let pause = test.rng.random_range(KILL_DELAY);
        test.wait(pause).await;
        let all = test.cluster.all();
        let fault = kill(test, "kill", &all).await;
        restore(test, &all, fault).await?;
    }
    Ok(())
}
