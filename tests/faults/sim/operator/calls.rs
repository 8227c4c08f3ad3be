//! Sends the operator's calls to the Cluster service from a dedicated simulated host.

use std::{
    collections::BTreeMap,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use tokio::sync::mpsc;

use crate::{
    history::{Event, Fault},
    recorder::Recorder,
    sim::{cluster::SimCluster, target},
    traffic::{MemberChange, change_members},
};

const HOST: &str = "operator";

/// A call for the operator's host to make.
pub(super) struct Call {
    pub(super) change: MemberChange,
    /// The index of the node that receives the call.
    pub(super) via: usize,
    /// The names of the nodes that the change affects.
    pub(super) nodes: Vec<String>,
    pub(super) timeout: Duration,
}

/// Sends the operator's membership change calls, and tracks their results.
pub(super) struct Calls {
    sender: mpsc::UnboundedSender<Call>,
    state: Arc<Mutex<CallsState>>,
}

#[derive(Default)]
pub(super) struct CallsState {
    pub(super) in_flight: usize,
    /// The number of successful calls of each kind.
    pub(super) succeeded: BTreeMap<&'static str, u64>,
    pub(super) last_error: String,
}

impl Calls {
    pub(super) fn new(cluster: &mut SimCluster, recorder: Recorder) -> Self {
        let target = target(cluster, HOST, 0..cluster.machines.len());
        let (sender, receiver) = mpsc::unbounded_channel::<Call>();
        let (receiver, state) = (Mutex::new(Some(receiver)), Arc::<Mutex<CallsState>>::default());
        let (shared, trace) = (Arc::clone(&state), cluster.trace.clone());
        cluster.sim.host(HOST, move || {
            let mut receiver = lock(&receiver).take().expect("this host is never restarted");
            let context = (target.clone(), recorder.clone(), Arc::clone(&shared), trace.clone());
            async move {
                while let Some(call) = receiver.recv().await {
                    let (target, recorder, state, trace) = context.clone();
                    tokio::task::spawn_local(async move {
                        let (from, kind) = (recorder.now(), call.change.kind());
                        let result = change_members(&target, call.via, &call.change, call.timeout).await;
                        let details = format!("{:?}: {result:?}", call.change);
                        trace.record(&details);
                        let fault = Fault::minor(kind, call.nodes, from, recorder.now());
                        recorder.record(Event::Fault(Fault { details, ..fault }));
                        let mut state = lock(&state);
                        state.in_flight -= 1;
                        match result {
                            Ok(()) => *state.succeeded.entry(kind).or_default() += 1,
                            Err(error) => state.last_error = error,
                        }
                    });
                }
                Ok(())
            }
        });
        Self { sender, state }
    }

    pub(super) fn start(&self, call: Call) {
        self.state().in_flight += 1;
        self.sender.send(call).expect("the operator's host runs until the end");
    }

    pub(super) fn state(&self) -> MutexGuard<'_, CallsState> {
        lock(&self.state)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
