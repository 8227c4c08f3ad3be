//! A client that registers, renews, changes and deregisters its own instances, and sometimes abandons one.

use std::time::Duration;

use rand::Rng as _;
use tokio::time::Instant;

use super::content;
use super::session::{LogicalCall, Session, is_rejected, record_of};
use crate::history::{Answer, Hold, Key, RenewOutcome, Reply, Request};

/// The maximum number of instances that the client owns at once.
const LIVES_MAX: usize = 5;
/// The maximum number of attempts for an idempotent call.
const TRIES: u32 = 3;

/// The client revisits an abandoned instance up to this long before or after its expiry.
const AROUND_THE_END: Duration = Duration::from_millis(300);

/// One incarnation of an instance, from its first Register to its end.
struct OwnInstance {
    key: Key,
    incarnation: i64,
    /// The most recent Register. Resending it renews the lease.
    register: LogicalCall,
    ttl: Duration,
    /// The lease id in the last response; 0 = permanent or unknown.
    lease: i64,
    /// The time of the next renewal or, for an abandoned instance, the time to revisit it.
    due: Instant,
    /// True if the client has stopped renewing the instance.
    abandoned: bool,
}

/// Runs the client until it is stopped.
pub(super) async fn run(mut session: Session) {
    let mut lives: Vec<OwnInstance> = Vec::new();
    while session.is_running() {
        let now = Instant::now();
        if let Some(at) = lives.iter().position(|life| life.abandoned && life.due <= now) {
            let life = lives.swap_remove(at);
            return_to_abandoned(&mut session, life).await;
        }
        if lives.iter().any(|life| !life.abandoned && life.due <= now) {
            renew(&mut session, &mut lives).await;
        } else {
            act(&mut session, &mut lives).await;
        }
        session.think().await;
    }
}

/// Revisits an abandoned instance, and sometimes races its expiry with a renewal or a resent Register.
async fn return_to_abandoned(session: &mut Session, mut life: OwnInstance) {
    match session.rng.random_range(0..4) {
        0 => {
            let leases = vec![life.lease];
            let mut renew = session.call(Request::Renew { leases, stream: false });
            session.attempt(&mut renew).await;
        }
        1 => {
            send_register(session, &mut life, 1).await;
        }
        _ => {}
    }
}

/// Takes one random action.
async fn act(session: &mut Session, lives: &mut Vec<OwnInstance>) {
    let chance = session.rng.random_range(0..100);
    let some = (!lives.is_empty()).then(|| session.rng.random_range(0..lives.len()));
    match (chance, some) {
        (0..30, _) if lives.len() < LIVES_MAX => lives.extend(begin(session).await),
        (30..50, Some(at)) => change(session, &mut lives[at]).await,
        (50..62, Some(at)) => {
            let life = lives.swap_remove(at);
            end(session, life).await;
        }
        // Abandon the instance. It expires unless another client takes it over.
        (62..72, Some(at)) if lives[at].lease != 0 => {
            let late = session.rng.random_range(Duration::ZERO..AROUND_THE_END * 2);
            lives[at].abandoned = true;
            lives[at].due = Instant::now() + lives[at].ttl + late - AROUND_THE_END;
        }
        _ => {}
    }
}

/// Registers a new incarnation, under either a private key or a key that other clients contend for.
async fn begin(session: &mut Session) -> Option<OwnInstance> {
    let key = if session.rng.random_bool(0.6) {
        content::contended_key(&mut session.rng, &session.options)
    } else {
        let service = content::random_service(&mut session.rng, &session.options);
        let id = format!("c{}-{}", session.number, session.rng.random_range(0..4));
        content::key(&service, &id)
    };
    let incarnation = session.incarnation();
    let ttl_ms = session.ttl_ms();
    let hold = match session.rng.random_range(0..10) {
        0 => Hold::Permanent,
        _ => Hold::Own { ttl_ms },
    };
    let expected = match session.rng.random_range(0..10) {
        0..2 => Some(0),
        2 => Some(session.last_revision),
        _ => None,
    };
    let mut life = OwnInstance {
        register: session.register(&key, incarnation, hold, expected),
        key,
        incarnation,
        ttl: Duration::from_millis(ttl_ms),
        lease: 0,
        due: Instant::now(),
        abandoned: false,
    };
    // Without a request id, a conditional write can't be retried: it would conflict with its own first attempt.
    let tries = if expected.is_some() { 1 } else { TRIES };
    let goes_on = send_register(session, &mut life, tries).await;
    (goes_on && expected.is_none() || life.lease != 0).then_some(life)
}

/// Sends or resends the instance's Register. Returns false if it was rejected.
async fn send_register(session: &mut Session, life: &mut OwnInstance, tries: u32) -> bool {
    let began = Instant::now();
    if life.register.is_begun() {
        life.register = session.same_request(&life.register);
    }
    let answer = session.call_until_settled(&mut life.register, tries).await;
    match &answer {
        Answer::Done { .. } => {
            life.lease = record_of(&answer).map_or(0, |record| record.lease);
            life.due = began + life.ttl / 3;
            if let Request::Register { expected, .. } = &mut life.register.request
                && expected.is_some()
            {
                // Later Registers only renew the lease, so they need a new request without the expected revision.
                let (key, incarnation, ttl_ms) = (life.key.clone(), life.incarnation, millis(life.ttl));
                let looks = life.register.fields.clone();
                life.register = session.register(&key, incarnation, Hold::Own { ttl_ms }, None);
                life.register.fields = looks;
            }
            true
        }
        // Either a newer incarnation has taken over, or the expected revision didn't match.
        Answer::Rejected { .. } => false,
        Answer::Failed { .. } | Answer::Unknown { .. } => {
            life.due = Instant::now();
            true
        }
    }
}

/// Renews all instances that are due, either with Renew or by resending their Registers.
async fn renew(session: &mut Session, lives: &mut Vec<OwnInstance>) {
    let now = Instant::now();
    let due: Vec<usize> = (0..lives.len())
        .filter(|&at| !lives[at].abandoned && lives[at].due <= now)
        .collect();
    if session.rng.random_bool(0.5) {
        let mut over = Vec::new();
        for at in due {
            if !send_register(session, &mut lives[at], 1).await {
                over.push(at);
            }
        }
        for at in over.into_iter().rev() {
            lives.swap_remove(at);
        }
        return;
    }
    let leases: Vec<i64> = due.iter().map(|&at| lives[at].lease).filter(|&id| id != 0).collect();
    let mut answer = None;
    if !leases.is_empty() {
        let mut call = session.call(Request::Renew { leases, stream: false });
        answer = Some(session.attempt(&mut call).await);
    }
    for at in due {
        let life = &mut lives[at];
        match answer.as_ref().and_then(|answer| outcome(answer, life.lease)) {
            Some(RenewOutcome::Renewed) => life.due = now + life.ttl / 3,
            Some(RenewOutcome::NotFound) => life.lease = 0,
            // An unconfirmed lease stays due and is retried. Instances without a known lease wait for another TTL.
            Some(RenewOutcome::Unconfirmed) | None if life.lease != 0 => {}
            Some(RenewOutcome::Unconfirmed) | None => life.due = now + life.ttl,
        }
    }
}

fn outcome(answer: &Answer, lease: i64) -> Option<RenewOutcome> {
    let Answer::Done {
        reply: Reply::Renewed(results),
        ..
    } = answer
    else {
        return None;
    };
    let result = results.iter().find(|result| result.lease == lease)?;
    // The lease no longer holds the instance, because another client took it over.
    if result.outcome == RenewOutcome::Renewed && result.instances == 0 {
        return Some(RenewOutcome::NotFound);
    }
    Some(result.outcome)
}

/// Re-registers the same incarnation with different fields.
async fn change(session: &mut Session, life: &mut OwnInstance) {
    if life.abandoned {
        return;
    }
    let ttl_ms = millis(life.ttl);
    let hold = match life.register.request {
        Request::Register {
            hold: Hold::Permanent, ..
        } => Hold::Permanent,
        _ => Hold::Own { ttl_ms },
    };
    life.register = session.register(&life.key, life.incarnation, hold, None);
    if !send_register(session, life, TRIES).await {
        life.abandoned = true;
    }
}

/// Deregisters an instance. Sometimes follows up with a Register, which must be fenced.
async fn end(session: &mut Session, life: OwnInstance) {
    let mut deregister = session.call(Request::Deregister {
        key: life.key.clone(),
        incarnation: life.incarnation,
        expected: None,
    });
    let answer = session.call_until_settled(&mut deregister, TRIES).await;
    let over = matches!(answer, Answer::Done { .. }) || is_rejected(&answer, "FENCED");
    if over && session.rng.random_bool(0.3) {
        // The fence must outlive the record.
        let ttl_ms = millis(life.ttl);
        let mut again = session.register(&life.key, life.incarnation, Hold::Own { ttl_ms }, None);
        session.call_until_settled(&mut again, TRIES).await;
    }
}

fn millis(span: Duration) -> u64 {
    u64::try_from(span.as_millis()).unwrap_or(u64::MAX)
}
