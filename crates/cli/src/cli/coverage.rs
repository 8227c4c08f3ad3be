//! Allows for the frameworks whose callers follow a drain late, or not at all.

use std::{collections::BTreeMap, time::Duration};

use roster_api::v1::{self, selector::Scope};
use roster_client::Client;
use tokio::time::sleep;

use super::{failure::Failure, instance::format_key, session::Session, wait_flag::WaitFlag};
use crate::{
    model::{
        Process,
        annotations::{DUBBO_URL, STORED_NODE},
    },
    wire::instance::spec_from_proto,
};

/// The time for which Dubbo's consumers hold back a change of an interface's providers.
const DUBBO_DELAY: Duration = Duration::from_secs(5);

/// Fails if a protocol still shows one of the drained instances.
pub(super) fn require_hidden(instances: &[v1::Instance]) -> Result<(), Failure> {
    let is_shown = |it: &&v1::Instance| it.drain.is_some() && it.annotations.contains_key(STORED_NODE);
    let shown = Vec::from_iter(instances.iter().filter(is_shown));
    let Some(first) = shown.first() else {
        return Ok(());
    };
    let name = format_key(&first.key.clone().unwrap_or_default());
    let more = (shown.len() > 1).then(|| format!(" and {} more", shown.len() - 1));
    Err(Failure::Other(format!(
        "the change is in effect, but ZooKeeper's clients still see {name}{}: a node that is sequential, or was created \
         in a multi, may be a lock, so a drain can't hide it; stop the program to end its calls",
        more.unwrap_or_default()
    )))
}

/// Fails if a rule has drained some records of a Dubbo provider, but not all: its consumers would use the others.
pub(super) async fn require_whole_providers(client: &Client, covered: &[v1::Instance]) -> Result<(), Failure> {
    let drained = Vec::from_iter(covered.iter().filter_map(|it| Some((it, dubbo_provider(it)?))));
    if drained.is_empty() {
        return Ok(());
    }
    let request = v1::ListRequest {
        selector: Some(v1::Selector {
            all_namespaces: true,
            scope: Some(Scope::AllServices(true)),
            only_readable: true,
            ..Default::default()
        }),
        ..Default::default()
    };
    let all = client.list_all(request).await?.instances;
    let key = |instance: &v1::Instance| instance.key.clone().unwrap_or_default();
    let mut by_host = BTreeMap::<_, Vec<_>>::new();
    for (instance, process) in all.iter().filter_map(|it| Some((it, dubbo_provider(it)?))) {
        let host = (key(instance).namespace, process.host.clone());
        by_host.entry(host).or_default().push((instance, process));
    }
    for (instance, process) in drained {
        let host = (key(instance).namespace, process.host.clone());
        let mut records = by_host.get(&host).cloned().unwrap_or_default();
        process.retain_own(&mut records);
        if let Some((missed, _)) = records.iter().find(|(it, _)| it.drain.is_none()) {
            return Err(Failure::Other(format!(
                "the rule is in effect, but Dubbo's consumers still reach the same process as {}: drain that \
                 instance, which covers all records of its process, or the whole host",
                format_key(&key(missed))
            )));
        }
    }
    Ok(())
}

fn dubbo_provider(instance: &v1::Instance) -> Option<Process> {
    let process = Process::of(&spec_from_proto(instance.clone()).ok()?)?;
    (instance.annotations.contains_key(DUBBO_URL) || !process.other_ports.is_empty()).then_some(process)
}

/// With `--wait`, gives the callers of these instances time to act on a change that they have received.
pub(super) async fn wait_for_callers(session: &mut Session, instances: &[v1::Instance], wait: WaitFlag) {
    if wait.wait && instances.iter().any(|it| it.annotations.contains_key(DUBBO_URL)) {
        let note = format!("waiting {} s for Dubbo's consumers", DUBBO_DELAY.as_secs());
        session.output.print_note(&note);
        sleep(DUBBO_DELAY).await;
    }
}
