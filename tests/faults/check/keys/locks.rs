//! Checks locks. These checkers don't use the reference model, so they also catch errors in the clients' lock protocol.
//!
//! - K5: once a resource has accepted a fencing token, it never accepts a lower token, or the same token from a
//!   different client.
//! - K6: no two clients are entitled to act as a lock's holder at the same time, and each holder's token is higher than
//!   the previous holder's. A resource outside the cluster can therefore use the token to reject a former holder.

use std::collections::BTreeMap;

use super::{
    super::{CheckInput, Findings, leases::early_expiry_tolerance},
    ExecutedTxn,
};
use crate::{
    description::{Description, format_time},
    history::keys::{KeyCall, LockHeldPeriod, Purpose},
};

pub(super) fn check(input: &CheckInput<'_>, executed: &[ExecutedTxn<'_>], findings: &mut Findings<'_>) {
    check_fencing(executed, findings);
    check_mutual_exclusion(input, findings);
}

fn check_fencing(executed: &[ExecutedTxn<'_>], findings: &mut Findings<'_>) {
    let mut highest: BTreeMap<&str, (i64, &KeyCall)> = BTreeMap::new();
    for ExecutedTxn { call, .. } in executed.iter().filter(|it| it.succeeded) {
        let Some(Purpose::FencedWrite { lock, token }) = &call.purpose else {
            continue;
        };
        findings.count_checked("K5", 1);
        match highest.get(lock.as_str()) {
            Some((newest, earlier)) if token < newest || (token == newest && call.client != earlier.client) => {
                let description = Description::new(format!(
                    "the resource of {lock} accepted token {token} of client {} after token {newest} of client {}",
                    call.client, earlier.client
                ));
                findings.add_violation("K5", description.key_call(earlier).key_call(call));
            }
            _ => drop(highest.insert(lock, (*token, call))),
        }
    }
}

fn check_mutual_exclusion(input: &CheckInput<'_>, findings: &mut Findings<'_>) {
    let mut periods: Vec<&LockHeldPeriod> = input.history.lock_periods.iter().collect();
    periods.sort_by_key(|period| (&period.lock, period.token));
    findings.count_checked("K6", periods.len());
    for pair in periods.windows(2).filter(|pair| pair[0].lock == pair[1].lock) {
        let (earlier, later) = (pair[0], pair[1]);
        let renewed = earlier.until.saturating_sub(earlier.ttl_ms * 1_000_000);
        let slack = early_expiry_tolerance(input, renewed, earlier.until);
        if earlier.token == later.token || later.from + slack < earlier.until {
            let description = Description::new(format!("two clients held {} at the same time", later.lock));
            let description = description.line(describe(earlier)).line(describe(later));
            findings.add_violation("K6", description);
        }
    }
}

fn describe(period: &LockHeldPeriod) -> String {
    format!(
        "{} to {}: client {} holds token {}",
        format_time(period.from),
        format_time(period.until),
        period.client,
        period.token
    )
}
