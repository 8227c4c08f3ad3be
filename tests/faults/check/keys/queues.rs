//! Checks the queue. These checkers don't use the reference model, so they also catch errors in the clients' queue
//! protocol.
//!
//! - K7: an item is completed at most once.
//! - K8: once enqueued, an item appears in every read of the queue until the item is completed. The final reads of a
//!   run also cover the queue.

use std::collections::BTreeMap;

use super::{
    super::{CheckInput, Findings},
    ExecutedTxn,
};
use crate::{
    description::Description,
    history::keys::{KeyCall, KeyCallResult, Purpose},
};

pub(super) fn check(input: &CheckInput<'_>, executed: &[ExecutedTxn<'_>], findings: &mut Findings<'_>) {
    if input.history.truncated {
        findings.note("K7 and K8 were not checked: calls that changed the queue may be missing".to_owned());
        return;
    }
    // `pending` maps each pending item to the call that enqueued it. `completed` maps each completed item to the call
    // that completed it.
    let mut pending: BTreeMap<&str, &KeyCall> = BTreeMap::new();
    let mut completed: BTreeMap<&str, &KeyCall> = BTreeMap::new();
    for ExecutedTxn { call, .. } in executed.iter().filter(|it| it.succeeded) {
        match (&call.purpose, &call.answer) {
            (Some(Purpose::Enqueue(item)), _) => drop(pending.insert(item, call)),
            (Some(Purpose::Complete(item)), _) => {
                findings.count_checked("K7", 1);
                pending.remove(item.as_str());
                if let Some(first) = completed.insert(item, call) {
                    let description = Description::new(format!("{item} was completed twice"));
                    findings.add_violation("K7", description.key_call(first).key_call(call));
                }
            }
            (Some(Purpose::ListQueue), KeyCallResult::Done { reply, .. }) => {
                findings.count_checked("K8", pending.len());
                pending.retain(|item, added| {
                    let is_listed = reply.pairs().any(|pair| pair.key == *item);
                    if !is_listed {
                        let description = Description::new(format!("{item} has vanished without being completed"));
                        findings.add_violation("K8", description.key_call(added).key_call(call));
                    }
                    is_listed
                });
            }
            _ => {}
        }
    }
}
