//! Applies a [background condition](crate::background) to real processes, and checks that they make progress.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use rand::{rngs::StdRng, seq::IndexedRandom as _};
use tokio::time::Instant;

use super::{
    fault_kind::peer_links,
    shell,
    test_run::{FaultHandle, TestRun},
};
use crate::background::{Condition, PROGRESS_TIMEOUT};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) fn build_slow_sync_library(dir: &Path) -> io::Result<PathBuf> {
    build_library(dir, "slow_sync", include_str!("../../harness/slow_sync.c"))
}

/// Compiles a library for `LD_PRELOAD` in `dir`, and returns its path.
pub(super) fn build_library(dir: &Path, name: &str, code: &str) -> io::Result<PathBuf> {
    let source = dir.join(format!("{name}.c"));
    let library = std::path::absolute(source.with_extension("so"))?;
    fs::create_dir_all(dir)?;
    fs::write(&source, code)?;
    shell::run(
        "cc",
        &[
            Path::new("-shared"),
            Path::new("-fPIC"),
            &source,
            Path::new("-o"),
            &library,
        ],
    )?;
    Ok(library)
}

pub(super) struct ActiveCondition {
    fault: FaultHandle,
    link_change_id: u64,
}

impl ActiveCondition {
    pub(super) fn begin(test: &mut TestRun, rng: &mut StdRng) -> io::Result<Self> {
        let (nodes, from) = (test.cluster.all_nodes(), test.recorder.now());
        let condition = Condition::random(rng, nodes.len());
        if let Condition::SlowDisks { count, sync } = condition {
            for node in nodes.choose_multiple(rng, count) {
                test.cluster.servers[*node].set_sync_delay(sync)?;
            }
        }
        let links = peer_links(test.cluster.servers.len()).filter_map(|link| Some((link, condition.flow()?)));
        Ok(Self {
            link_change_id: test.change_links(links.collect()),
            fault: test.begin_fault(
                condition.kind(),
                &nodes,
                false,
                from,
                format!("background: {condition:?}"),
            ),
        })
    }

    pub(super) fn end(self, test: &mut TestRun) -> io::Result<()> {
        for server in &test.cluster.servers {
            server.set_sync_delay(Duration::ZERO)?;
        }
        test.restore_links(self.link_change_id);
        test.end_fault(self.fault);
        Ok(())
    }
}

/// Checks that a connected quorum, if there is one, commits an entry that is in no log yet (A4).
pub(super) async fn check_progress(test: &mut TestRun) {
    if !test.cluster.has_majority() {
        return;
    }
    let deadline = Instant::now() + PROGRESS_TIMEOUT;
    let mut statuses = test.cluster.statuses().await;
    let last_index = statuses.iter().flatten().map(|status| status.log_index).max();
    while statuses
        .iter()
        .flatten()
        .all(|status| Some(status.applied_index) <= last_index)
    {
        if Instant::now() > deadline {
            let description = format!("a connected quorum committed nothing for {PROGRESS_TIMEOUT:?}: {statuses:?}");
            return test.results.add_violation("A4", description);
        }
        test.wait(POLL_INTERVAL).await;
        statuses = test.cluster.statuses().await;
    }
}
