//! Responses that a follower reads from its leader, or a client from any server: results, errors and records. The first
//! byte selects the kind of response.

use std::time::Duration;

use prost::Message;
use roster::{
    model::{ClusterId, LogIndex, Member, NodeId, NodeName, Position, Revision, Ttl},
    registry::{CommandReply, FieldProblem, Outcome, RegisterEffect, Rejection, RenewalOutcome},
    wire::{
        ApiError, Path, Reason, WriteOutcome, instance,
        member::{initial_members_from_proto, member_to_node_info, position_to_proto},
        reply, request, v1,
    },
};

use super::{Verdict, sample};

const READERS: &[fn(&[u8]) -> Verdict] = &[reply, renewals, record, node_info, position, status, proto_status];

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    match bytes.split_first() {
        Some((&which, bytes)) => READERS[usize::from(which) % READERS.len()](bytes),
        None => Verdict::Rejected,
    }
}

fn message<M: Message + Default>(bytes: &[u8], read: impl FnOnce(M) -> Verdict) -> Verdict {
    M::decode(bytes).map_or(Verdict::Rejected, read)
}

fn reply(bytes: &[u8]) -> Verdict {
    message(bytes, |sent| {
        let read = reply::reply_from_proto(sent);
        if let Ok((index, answer)) = &read {
            let again =
                reply::reply_from_proto(reply::reply_to_proto(*index, answer)).expect("an encoded reply is valid");
            assert_eq!(again, (*index, answer.clone()));
        }
        Verdict::of(&read)
    })
}

fn renewals(bytes: &[u8]) -> Verdict {
    message(bytes, |sent| {
        let read = reply::renewals_from_proto(&sent);
        if let Ok((renewals, revision)) = &read {
            let again = reply::renewals_to_proto(renewals, *revision);
            assert_eq!(
                reply::renewals_from_proto(&again).expect("encoded renewals are valid"),
                (renewals.clone(), *revision)
            );
        }
        Verdict::of(&read)
    })
}

fn record(bytes: &[u8]) -> Verdict {
    message(bytes, |sent: v1::Instance| {
        let read = instance::instance_from_proto(sent);
        if let Ok(record) = &read {
            let written = instance::instance_to_proto(record);
            assert_eq!(
                instance::instance_from_proto(written).expect("an encoded record is valid"),
                *record
            );
        }
        Verdict::of(&read)
    })
}

fn node_info(bytes: &[u8]) -> Verdict {
    message(bytes, |sent| {
        let read = initial_members_from_proto(vec![sent]);
        if let Ok(members) = &read {
            let again = members.iter().map(member_to_node_info).collect();
            let again = initial_members_from_proto(again).expect("an encoded member is valid");
            assert_eq!(again, *members);
        }
        Verdict::of(&read)
    })
}

/// Reads a position as the start of a watch.
fn position(bytes: &[u8]) -> Verdict {
    let start = |position| {
        let request = v1::WatchRequest {
            selector: Some(v1::Selector {
                scope: Some(v1::selector::Scope::AllServices(true)),
                ..Default::default()
            }),
            start: Some(v1::watch_request::Start::After(position)),
            ..Default::default()
        };
        request::watch(request, &Path::Root).map(|watch| watch.start)
    };
    message(bytes, |sent| {
        let read = start(sent);
        if let Ok(request::WatchStart::After(position)) = read {
            assert_eq!(start(position_to_proto(position)), read);
        }
        Verdict::of(&read)
    })
}

fn status(bytes: &[u8]) -> Verdict {
    let status = tonic::Status::with_details(tonic::Code::Aborted, "", bytes.to_vec().into());
    check_error(ApiError::from_status(&status))
}

fn proto_status(bytes: &[u8]) -> Verdict {
    message(bytes, |status| check_error(ApiError::from_proto(&status)))
}

fn check_error(detail: Option<ApiError>) -> Verdict {
    let Some(detail) = detail else {
        return Verdict::Rejected;
    };
    // The error of another server may exceed the limits of this one. It is truncated then, and must round-trip
    // afterwards.
    let once = ApiError::from_status(&detail.into_status()).expect("an encoded error is valid");
    assert_eq!(ApiError::from_status(&once.clone().into_status()), Some(once));
    Verdict::Accepted
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let renewed = RenewalOutcome::Renewed {
        ttl: Ttl::DEFAULT,
        instances: 3,
    };
    let renewals = reply::renewals_to_proto(&[renewed, RenewalOutcome::NotFound], Revision(7)).encode_to_vec();
    let member = Member {
        node_id: NodeId(2),
        name: NodeName::parse("n2").expect("valid name"),
        peer_address: "10.0.0.2:7500".into(),
        client_address: "10.0.0.2:7400".into(),
        voter: true,
    };
    let position = Position {
        cluster_id: ClusterId::new(9).expect("nonzero id"),
        revision: Revision(7),
    };
    let whole = vec![
        (1, renewals),
        (2, instance::encoded(&sample::record("web", "1", Some(7))).to_vec()),
        (3, member_to_node_info(&member).encode_to_vec()),
        (4, position_to_proto(position).encode_to_vec()),
        (5, detail().into_status().details().to_vec()),
        (6, detail().into_proto().encode_to_vec()),
    ];
    let replies = replies().into_iter().map(|bytes| (0, bytes));
    replies
        .chain(whole)
        .map(|(which, bytes)| [vec![which], bytes].concat())
        .collect()
}

fn detail() -> ApiError {
    ApiError {
        outcome: Some(WriteOutcome::Unknown),
        leader: Some("n1".into()),
        revision: Some(9),
        metadata: [("ttl_ms".to_owned(), "5".to_owned())].into(),
        violations: vec![("instance.key".into(), "must be set".into())],
        retry_after: Some(Duration::from_millis(250)),
        quota: Some(("node".into(), "renewals".into())),
        resource: Some(("lease".into(), "7".into())),
        ..ApiError::new(Reason::InvalidField, "a message")
    }
}

fn replies() -> Vec<Vec<u8>> {
    let key = || sample::key("web", "1");
    let results = vec![
        Ok(Outcome::Registered {
            instance: sample::record("web", "1", Some(7)),
            effect: RegisterEffect::TookOver,
        }),
        Ok(Outcome::BatchRegistered { changed: true }),
        Ok(Outcome::Updated {
            instance: Some(sample::record("web", "1", None)),
            changed: true,
        }),
        Ok(Outcome::Deregistered { existed: true }),
        Ok(Outcome::Revoked {
            existed: true,
            removed: 3,
        }),
        Err(Rejection::InstanceNotFound(key())),
        Err(Rejection::RevisionMismatch {
            key: key(),
            current: Revision(4),
        }),
        Err(Rejection::InvalidField {
            path: "a.b".into(),
            problem: FieldProblem::TooManyTags(65),
        }),
    ];
    results
        .into_iter()
        .map(|result| {
            let answer = CommandReply {
                revision: Revision(9),
                result,
            };
            reply::reply_to_proto(LogIndex(12), &answer).encode_to_vec()
        })
        .collect()
}
