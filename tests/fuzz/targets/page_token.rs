//! Fuzzes page token decoding. Accepted tokens must round-trip.

use roster_core::{
    model::{ClusterId, InstanceKey, LeaseId, Namespace, NodeId, Revision, ServiceKey},
    wire::page_token::{Cursor, PageToken},
};

use super::{Verdict, sample};

/// If the input starts with this byte, the target appends a valid checksum. Most mutations would otherwise fail the
/// checksum and never reach the parser.
const ADD_CHECKSUM_MARKER: u8 = 0;

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let text = match bytes.split_first() {
        Some((&ADD_CHECKSUM_MARKER, payload)) => {
            let checksum = crc32c::crc32c(payload).to_be_bytes();
            payload
                .iter()
                .chain(&checksum)
                .map(|byte| format!("{byte:02x}"))
                .collect()
        }
        _ => String::from_utf8_lossy(bytes).into_owned(),
    };
    let cursors = [
        accepts::<InstanceKey>,
        accepts::<ServiceKey>,
        accepts::<Namespace>,
        accepts::<LeaseId>,
    ];
    if cursors.map(|accepts| accepts(&text)).contains(&true) {
        Verdict::Accepted
    } else {
        Verdict::Rejected
    }
}

fn accepts<C: Cursor + PartialEq + std::fmt::Debug>(text: &str) -> bool {
    let Ok(token) = PageToken::<C>::decode(text) else {
        return false;
    };
    assert_eq!(PageToken::decode(&token.encode()), Ok(token));
    true
}

fn token(after: impl Cursor) -> String {
    let token = PageToken {
        cluster_id: ClusterId::new(9).expect("nonzero id"),
        node_id: NodeId(3),
        pin_id: 77,
        revision: Revision(12),
        request_hash: 5,
        after,
    };
    token.encode()
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let key = sample::key("web", "10.0.0.7:80");
    [
        token((Namespace::default(), key.service.clone())),
        token(key),
        token(Namespace::default()),
        token(LeaseId(1 << 62)),
    ]
    .into_iter()
    .flat_map(|text| {
        let payload = (0..text.len() / 2 - 4)
            .map(|index| u8::from_str_radix(&text[index * 2..index * 2 + 2], 16).expect("valid hex"));
        let raw = std::iter::once(ADD_CHECKSUM_MARKER).chain(payload).collect();
        [text.clone().into_bytes(), raw]
    })
    .collect()
}
