//! Fuzzes the decoder of the responses that `roster import zookeeper` reads. An input holds the responses for one node:
//! its children, its data and its ACL.

use std::io;

use bytes::Bytes;

use self::wire::Response;
use super::Verdict;

#[path = "../../../crates/cli/src/cli/import/source/zookeeper/wire.rs"]
#[allow(dead_code, reason = "included from src/")]
mod wire;

const HEADER_BYTES: usize = 16;
const LENGTH_BYTES: usize = 4;
const STAT_BYTES: usize = 68;

pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let result = decode_node(bytes);
    if let Ok(length) = result {
        assert!(
            decode_node(&bytes[..length - 1]).is_err(),
            "a truncated response was accepted"
        );
    }
    Verdict::from_result(&result)
}

/// Returns the number of bytes that the responses take.
fn decode_node(bytes: &[u8]) -> io::Result<usize> {
    let mut response = Response(Bytes::copy_from_slice(bytes));
    response.error_code()?;
    let children = response.strings()?;
    assert!(
        children.len() * LENGTH_BYTES <= bytes.len(),
        "a count alone must not allocate"
    );
    response.error_code()?;
    response.buffer()?;
    response.stat()?;
    response.error_code()?;
    response.acl()?;
    Ok(bytes.len() - response.0.len())
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let null = int(-1);
    let children = [int(2), sized("a"), sized("lock-0000000001")].concat();
    let open = [int(1), int(31), sized("world"), sized("anyone")].concat();
    let restricted = [int(1), int(1), sized("digest"), sized("user:hash")].concat();
    vec![
        encode_node(&children, &sized("value"), &open),
        encode_node(&int(0), &sized(""), &restricted),
        encode_node(&null, &null, &null),
    ]
}

fn encode_node(children: &[u8], data: &[u8], acl: &[u8]) -> Vec<u8> {
    let header = [0; HEADER_BYTES].as_slice();
    [header, children, header, data, &[1; STAT_BYTES], header, acl].concat()
}

fn int(number: i32) -> Vec<u8> {
    number.to_be_bytes().into()
}

fn sized(text: &str) -> Vec<u8> {
    [int(text.len().try_into().expect("short seed")), text.into()].concat()
}
