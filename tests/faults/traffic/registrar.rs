//! A client that registers, renews, changes and deregisters its own instances, and sometimes abandons one.

use std::time::Duration;

use rand::Rng as _;
use tokio::time::Instant;

use super::session::{LogicalCall, Session, first_record, is_rejected};
use super::test_data;
use crate::history::{CallResult, Key, LeaseMode, RenewOutcome, Reply, Request};

/// The maximum number of instances that the client owns at once.
const INSTANCES_MAX: usize = 5;
/// The maximum number of attempts for an idempotent call.
const ATTEMPTS_MAX: u32 = 3;

/// To provoke a race with expiry, the client stops renewing a lease and then sends one last renewal near the lease's
/// deadline. This is the maximum offset from the deadline, in either direction.
const EXPIRY_JITTER: Duration = Duration::from_millis(300);

/// One incarnation of an instance, from its first Register to its end.
struct OwnedInstance {
    key: Key,
    incarnation: i64,
    /// The most recent Register. Resending it renews the lease.
    register: LogicalCall,
    ttl: Duration,
    /// The lease id from the last response, or 0 if the instance is permanent or the id is unknown.
    lease: i64,
    /// The time of the next renewal. For an abandoned instance, this is close to the time at which it expires.
    due: Instant,
    /// True if the client has stopped renewing the instance.
    abandoned: bool,
}

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let mut instances: Vec<OwnedInstance> = Vec::new();
    while session.is_running() {
        let now = Instant::now();
        if let Some(index) = instances
            .iter()
            .position(|instance| instance.abandoned && instance.due <= now)
        {
            let instance = instances.swap_remove(index);
            race_with_expiry(&mut session, instance).await;
        }
        if instances
            .iter()
            .any(|instance| !instance.abandoned && instance.due <= now)
        {
            renew(&mut session, &mut instances).await;
        } else {
            take_random_action(&mut session, &mut instances).await;
        }
        session.think().await;
    }
}

/// Handles an abandoned instance that is about to expire. Half of the time, sends a Renew or a Register that races with
/// the expiry.
async fn race_with_expiry(session: &mut Session, mut instance: OwnedInstance) {
    match session.rng.random_range(0..4) {
        0 => {
            let leases = vec![instance.lease];
            let mut renew = session.new_call(Request::Renew { leases, stream: false });
            session.attempt(&mut renew).await;
        }
        1 => {
            send_register(session, &mut instance, 1).await;
        }
        _ => {}
    }
}

/// Takes one random action.
async fn take_random_action(session: &mut Session, instances: &mut Vec<OwnedInstance>) {
    let roll = session.rng.random_range(0..100);
    let target = (!instances.is_empty()).then(|| session.rng.random_range(0..instances.len()));
    match (roll, target) {
        (0..30, _) if instances.len() < INSTANCES_MAX => instances.extend(register_instance(session).await),
        (30..50, Some(index)) => reregister(session, &mut instances[index]).await,
        (50..62, Some(index)) => {
            let instance = instances.swap_remove(index);
            deregister_instance(session, instance).await;
        }
        // Abandon the instance. It expires unless another client takes it over.
        (62..72, Some(index)) if instances[index].lease != 0 => {
            let jitter = session.rng.random_range(Duration::ZERO..EXPIRY_JITTER * 2);
            instances[index].abandoned = true;
            instances[index].due = Instant::now() + instances[index].ttl + jitter - EXPIRY_JITTER;
        }
        _ => {}
    }
}

/// Registers a new incarnation, under either a private key or a key that other clients contend for.
async fn register_instance(session: &mut Session) -> Option<OwnedInstance> {
    let key = if session.rng.random_bool(0.6) {
        test_data::contended_key(&mut session.rng, &session.options)
    } else {
        let service = test_data::random_service(&mut session.rng, &session.options);
        let id = format!("c{}-{}", session.client_id, session.rng.random_range(0..4));
        test_data::key(&service, &id)
    };
    let incarnation = session.next_incarnation();
    let ttl_ms = session.random_ttl_ms();
    let hold = match session.rng.random_range(0..10) {
        0 => LeaseMode::Permanent,
        _ => LeaseMode::Own { ttl_ms },
    };
    let expected = match session.rng.random_range(0..10) {
        0..2 => Some(0),
        2 => Some(session.last_revision),
        _ => None,
    };
    let mut instance = OwnedInstance {
        register: session.new_register(&key, incarnation, hold, expected),
        key,
        incarnation,
        ttl: Duration::from_millis(ttl_ms),
        lease: 0,
        due: Instant::now(),
        abandoned: false,
    };
    // Without a request id, a conditional write can't be retried: it would conflict with its own first attempt.
    let max_attempts = if expected.is_some() { 1 } else { ATTEMPTS_MAX };
    let is_active = send_register(session, &mut instance, max_attempts).await;
    (is_active && expected.is_none() || instance.lease != 0).then_some(instance)
}

/// Sends or resends the instance's Register. Returns false if it was rejected.
async fn send_register(session: &mut Session, instance: &mut OwnedInstance, max_attempts: u32) -> bool {
    let sent_at = Instant::now();
    if instance.register.was_sent() {
        instance.register = session.repeat_call(&instance.register);
    }
    let answer = session.call_with_retries(&mut instance.register, max_attempts).await;
    match &answer {
        CallResult::Done { .. } => {
            instance.lease = first_record(&answer).map_or(0, |record| record.lease);
            instance.due = sent_at + instance.ttl / 3;
            if let Request::Register { expected, .. } = &mut instance.register.request
                && expected.is_some()
            {
                // The client renews the lease by resending this request. By then the expected revision would be out of
                // date, so replace the request with one that has no expected revision.
                let (key, incarnation, ttl_ms) = (instance.key.clone(), instance.incarnation, millis(instance.ttl));
                let fields = instance.register.fields.clone();
                instance.register = session.new_register(&key, incarnation, LeaseMode::Own { ttl_ms }, None);
                instance.register.fields = fields;
            }
            true
        }
        // Either a newer incarnation has taken over, or the expected revision didn't match.
        CallResult::Rejected { .. } => false,
        CallResult::Failed { .. } | CallResult::Unknown { .. } => {
            instance.due = Instant::now();
            true
        }
    }
}

/// Renews all instances that are due, either with Renew or by resending their Registers.
async fn renew(session: &mut Session, instances: &mut Vec<OwnedInstance>) {
    let now = Instant::now();
    let due: Vec<usize> = (0..instances.len())
        .filter(|&index| !instances[index].abandoned && instances[index].due <= now)
        .collect();
    if session.rng.random_bool(0.5) {
        let mut ended = Vec::new();
        for index in due {
            if !send_register(session, &mut instances[index], 1).await {
                ended.push(index);
            }
        }
        for index in ended.into_iter().rev() {
            instances.swap_remove(index);
        }
        return;
    }
    let leases: Vec<i64> = due
        .iter()
        .map(|&index| instances[index].lease)
        .filter(|&id| id != 0)
        .collect();
    let mut answer = None;
    if !leases.is_empty() {
        let mut call = session.new_call(Request::Renew { leases, stream: false });
        answer = Some(session.attempt(&mut call).await);
    }
    for index in due {
        let instance = &mut instances[index];
        match answer.as_ref().and_then(|answer| renew_outcome(answer, instance.lease)) {
            Some(RenewOutcome::Renewed) => instance.due = now + instance.ttl / 3,
            Some(RenewOutcome::NotFound) => instance.lease = 0,
            // Leave `due` unchanged, so that an unconfirmed renewal is retried right away. If the lease id is unknown,
            // there is nothing to retry, so wait for one TTL.
            Some(RenewOutcome::Unconfirmed) | None if instance.lease != 0 => {}
            Some(RenewOutcome::Unconfirmed) | None => instance.due = now + instance.ttl,
        }
    }
}

fn renew_outcome(answer: &CallResult, lease: i64) -> Option<RenewOutcome> {
    let CallResult::Done {
        reply: Reply::Renewed(results),
        ..
    } = answer
    else {
        return None;
    };
    let result = results.iter().find(|result| result.lease == lease)?;
    // If the renewed lease holds no instance, another client has taken the instance over. Treat the lease as gone.
    if result.outcome == RenewOutcome::Renewed && result.instances == 0 {
        return Some(RenewOutcome::NotFound);
    }
    Some(result.outcome)
}

/// Re-registers the same incarnation with different fields.
async fn reregister(session: &mut Session, instance: &mut OwnedInstance) {
    if instance.abandoned {
        return;
    }
    let ttl_ms = millis(instance.ttl);
    let hold = match instance.register.request {
        Request::Register {
            hold: LeaseMode::Permanent,
            ..
        } => LeaseMode::Permanent,
        _ => LeaseMode::Own { ttl_ms },
    };
    instance.register = session.new_register(&instance.key, instance.incarnation, hold, None);
    if !send_register(session, instance, ATTEMPTS_MAX).await {
        instance.abandoned = true;
    }
}

/// Deregisters an instance. Sometimes registers the same incarnation again afterwards, which the server must reject.
async fn deregister_instance(session: &mut Session, instance: OwnedInstance) {
    let mut deregister = session.new_call(Request::Deregister {
        key: instance.key.clone(),
        incarnation: instance.incarnation,
        expected: None,
    });
    let answer = session.call_with_retries(&mut deregister, ATTEMPTS_MAX).await;
    let ended = matches!(answer, CallResult::Done { .. }) || is_rejected(&answer, "FENCED");
    if ended && session.rng.random_bool(0.3) {
        // The server must reject this incarnation even though its record is gone.
        let ttl_ms = millis(instance.ttl);
        let mut late_register =
            session.new_register(&instance.key, instance.incarnation, LeaseMode::Own { ttl_ms }, None);
        session.call_with_retries(&mut late_register, ATTEMPTS_MAX).await;
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
