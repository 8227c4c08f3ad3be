//! Fuzzes the decoding of responses (results, errors and records) from a leader to a follower or from a server to a
//! client. The first byte selects the response type.

use std::time::Duration;

use prost::Message;
use roster_core::{
    model::{ClusterId, LogIndex, Member, NodeId, NodeName, Position, Revision, Ttl},
    registry::{CommandReply, InvalidFieldReason, Outcome, RegisterEffect, Rejection, RenewalOutcome},
    wire::{
        ApiError, Path, Reason, WriteOutcome, instance, lease,
        member::{initial_members_from_proto, member_to_node_info, position_to_proto},
        reply, request, v1,
    },
};

use super::{Verdict, sample};

const DECODERS: &[fn(&[u8]) -> Verdict] = &[
    fuzz_reply,
    fuzz_renewals,
    fuzz_record,
    fuzz_node_info,
    fuzz_position,
    fuzz_status,
    fuzz_proto_status,
];

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    match bytes.split_first() {
        Some((&tag, bytes)) => DECODERS[usize::from(tag) % DECODERS.len()](bytes),
        None => Verdict::Rejected,
    }
}

fn with_decoded<M: Message + Default>(bytes: &[u8], check: impl FnOnce(M) -> Verdict) -> Verdict {
    M::decode(bytes).map_or(Verdict::Rejected, check)
}

fn fuzz_reply(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message| {
        let result = reply::reply_from_proto(message);
        if let Ok((index, command_reply)) = &result {
            let round_tripped = reply::reply_from_proto(reply::reply_to_proto(*index, command_reply))
                .expect("an encoded reply is valid");
            assert_eq!(round_tripped, (*index, command_reply.clone()));
        }
        Verdict::from_result(&result)
    })
}

fn fuzz_renewals(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message| {
        let result = lease::renewals_from_proto(&message);
        if let Ok((renewals, revision)) = &result {
            let round_tripped = lease::renewals_to_proto(renewals, *revision);
            assert_eq!(
                lease::renewals_from_proto(&round_tripped).expect("encoded renewals are valid"),
                (renewals.clone(), *revision)
            );
        }
        Verdict::from_result(&result)
    })
}

fn fuzz_record(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message: v1::Instance| {
        let result = instance::instance_from_proto(message);
        if let Ok(record) = &result {
            let encoded = instance::instance_to_proto(record);
            assert_eq!(
                instance::instance_from_proto(encoded).expect("an encoded record is valid"),
                *record
            );
        }
        Verdict::from_result(&result)
    })
}

fn fuzz_node_info(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |message| {
        let result = initial_members_from_proto(vec![message]);
        if let Ok(members) = &result {
            let round_tripped = members.iter().map(member_to_node_info).collect();
            let round_tripped = initial_members_from_proto(round_tripped).expect("an encoded member is valid");
            assert_eq!(round_tripped, *members);
        }
        Verdict::from_result(&result)
    })
}

/// Decodes a resume position by embedding it in a watch request.
fn fuzz_position(bytes: &[u8]) -> Verdict {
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
    with_decoded(bytes, |message| {
        let result = start(message);
        if let Ok(request::WatchStart::After(position)) = result {
            assert_eq!(start(position_to_proto(position)), result);
        }
        Verdict::from_result(&result)
    })
}

fn fuzz_status(bytes: &[u8]) -> Verdict {
    let status = tonic::Status::with_details(tonic::Code::Aborted, "", bytes.to_vec().into());
    check_error(ApiError::from_status(&status))
}

fn fuzz_proto_status(bytes: &[u8]) -> Verdict {
    with_decoded(bytes, |status| check_error(ApiError::from_proto(&status)))
}

fn check_error(error: Option<ApiError>) -> Verdict {
    let Some(error) = error else {
        return Verdict::Rejected;
    };
    // An error from another server may exceed our size limits, so the first encoding may truncate it. After that, the
    // error must round-trip unchanged.
    let truncated = ApiError::from_status(&error.into_status()).expect("an encoded error is valid");
    assert_eq!(ApiError::from_status(&truncated.clone().into_status()), Some(truncated));
    Verdict::Accepted
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let renewed = RenewalOutcome::Renewed {
        ttl: Ttl::DEFAULT,
        instances: 3,
    };
    let renewals = lease::renewals_to_proto(&[renewed, RenewalOutcome::NotFound], Revision(7)).encode_to_vec();
    let member = Member {
        node_id: NodeId(1),
        name: NodeName::parse("n2").expect("valid name"),
        peer_address: "10.0.0.2:7500".into(),
        client_address: "10.0.0.2:7400".into(),
        voter: true,
    };
    let position = Position {
        cluster_id: ClusterId::new(9).expect("nonzero id"),
        revision: Revision(7),
    };
    let other_seeds = vec![
        (1, renewals),
        (2, instance::encoded(&sample::record("web", "1", Some(7))).to_vec()),
        (3, member_to_node_info(&member).encode_to_vec()),
        (4, position_to_proto(position).encode_to_vec()),
        (5, sample_error().into_status().details().to_vec()),
        (6, sample_error().into_proto().encode_to_vec()),
    ];
    let replies = reply_seeds().into_iter().map(|bytes| (0, bytes));
    replies
        .chain(other_seeds)
        .map(|(tag, bytes)| [vec![tag], bytes].concat())
        .collect()
}

fn sample_error() -> ApiError {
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

fn reply_seeds() -> Vec<Vec<u8>> {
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
            reason: InvalidFieldReason::TooManyTags(65),
        }),
    ];
    results
        .into_iter()
        .map(|result| {
            let command_reply = CommandReply {
                revision: Revision(9),
                result,
            };
            reply::reply_to_proto(LogIndex(12), &command_reply).encode_to_vec()
        })
        .collect()
}
