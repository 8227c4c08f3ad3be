//! Applies a [background condition](crate::background) to the simulated cluster.

use super::cluster::SimCluster;
use crate::{
    background::Condition,
    flow::Flow,
    history::{Event, Fault, RunNanos},
    recorder::Recorder,
};

pub(super) struct ActiveCondition {
    pub(super) condition: Condition,
    from: RunNanos,
    /// Each slow node, and the id of its disk's latency.
    slow_disks: Vec<(usize, u64)>,
}

impl ActiveCondition {
    pub(super) fn begin(cluster: &mut SimCluster) -> Self {
        let nodes = cluster.nodes().len();
        let condition = Condition::random(&mut cluster.rng, nodes);
        cluster.trace.record(format_args!("background {condition:?}"));
        let mut slow_disks = Vec::new();
        if let Condition::SlowDisks { count, sync } = condition {
            let nodes = cluster.random_nodes(count).into_iter();
            slow_disks.extend(nodes.map(|node| (node, cluster.machines[node].disk.add_latency(sync))));
        }
        if let Some(flow) = condition.flow() {
            set_flow(cluster, &flow);
        }
        Self {
            condition,
            from: cluster.now_nanos(),
            slow_disks,
        }
    }

    pub(super) fn end(self, cluster: &SimCluster, recorder: &Recorder) {
        for (node, id) in self.slow_disks {
            cluster.machines[node].disk.remove_latency(id);
        }
        if self.condition.flow().is_some() {
            set_flow(cluster, &Flow::default());
        }
        let names = cluster.machines.iter().map(|machine| machine.name.clone()).collect();
        recorder.record(Event::Fault(Fault {
            details: format!("{:?}", self.condition),
            ..Fault::minor(self.condition.kind(), names, self.from, cluster.now_nanos())
        }));
    }
}

fn set_flow(cluster: &SimCluster, flow: &Flow) {
    // Streams that were opened without support for delays have to be replaced.
    let must_reconnect = cluster.streams.delays().is_none();
    cluster.streams.enable_delays();
    let links = cluster.streams.delays().expect("delays are enabled");
    for from in &cluster.machines {
        for to in cluster.machines.iter().filter(|to| to.name != from.name) {
            links.change((from.name.clone(), to.name.clone()), |link| link.copy_settings(flow));
            if must_reconnect {
                cluster.streams.reset_all(&from.name, &to.name);
            }
        }
    }
}
