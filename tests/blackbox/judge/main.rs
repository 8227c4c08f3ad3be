//! Checks histories of a register for linearizability. The search is that of `porcupine-rs`; only the model is ours.
//!
//! Each line of the input is a [`Request`] in JSON. Each output line is `linearizable`, `violation` or `timeout`.

use std::{error::Error, io, time::Duration};

use porcupine_rs::{CheckResult, Model, Operation};
use serde::Deserialize;

/// The calls for one key, which is absent at first.
#[derive(Deserialize)]
struct Request {
    timeout_s: f64,
    calls: Vec<Call>,
}

/// A call as its client saw it. `None` stands for an absent key, so a write of `None` is a deletion.
#[derive(Clone, Debug, Deserialize)]
struct Call {
    op: Op,
    start_ns: i64,
    end_ns: i64,
    /// The value that was read or written.
    value: Option<String>,
    expected: Option<String>,
    result: Outcome,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Op {
    Read,
    Write,
    /// A write on the condition that the key has the value `expected`.
    Swap,
    /// A write on the condition that the key exists.
    Replace,
}

#[derive(Clone, Copy, Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Outcome {
    Ok,
    /// The condition of a write didn't hold.
    Refused,
    Unknown,
}

#[derive(Clone)]
struct Register;

impl Model for Register {
    type State = Option<String>;
    type Op = Call;
    type Metadata = ();

    fn init() -> Self::State {
        None
    }

    fn step(state: &Self::State, call: &Call) -> (bool, Self::State) {
        let holds = match call.op {
            Op::Read => *state == call.value,
            Op::Write => true,
            Op::Swap => *state == call.expected,
            Op::Replace => state.is_some(),
        };
        let is_legal = match call.result {
            Outcome::Ok => holds,
            Outcome::Refused => !holds,
            Outcome::Unknown => true,
        };
        (is_legal, if holds { call.value.clone() } else { state.clone() })
    }
}

/// Drops a read without a result, which says nothing. A write without a result never ends: it may take effect at any
/// later time, and to take effect after all other calls is the same as not at all.
fn to_operation(call: Call) -> Option<Operation<Register>> {
    let return_time = match (call.op, call.result) {
        (Op::Read, Outcome::Unknown) => return None,
        (_, Outcome::Unknown) => i64::MAX,
        _ => call.end_ns,
    };
    Some(Operation {
        client_id: None,
        call_time: call.start_ns,
        return_time,
        op: call,
        metadata: None,
    })
}

fn main() -> Result<(), Box<dyn Error>> {
    for line in io::stdin().lines() {
        let request: Request = serde_json::from_str(&line?)?;
        let timeout = Duration::try_from_secs_f64(request.timeout_s)?;
        let history: Vec<_> = request.calls.into_iter().filter_map(to_operation).collect();
        let verdict = match porcupine_rs::check_operations_timeout(&history, timeout) {
            CheckResult::Ok => "linearizable",
            CheckResult::Illegal => "violation",
            CheckResult::Unknown => "timeout",
        };
        println!("{verdict}");
    }
    Ok(())
}
