//! Limits the number of nested messages in a request before the request is decoded.
//!
//! An empty message occupies 2 bytes on the wire, but hundreds of bytes in memory. Validation would reject a request
//! with a million such messages, but only after they had all been decoded.

use std::iter;

use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};
use prost_reflect::{Kind, MessageDescriptor};

use super::{FieldErrors, Path};

/// Requests up to this size aren't checked, because they can't take much memory when decoded.
pub(super) const UNCHECKED_MAX_BYTES: usize = 32 << 10;
/// These limits are far above the API limits, so that most oversized requests reach validation, which reports more
/// precise errors.
const MESSAGES_PER_PARENT_MAX: usize = 16_000;
const MESSAGES_MAX: usize = 200_000;
pub(super) const XDS_METADATA_MAX_BYTES: usize = 128 << 10;
/// prost's recursion limit for nested messages.
const DEPTH_MAX: usize = 100;

/// Returns the field number and contents of each length-delimited field. Stops at the first malformed field.
fn delimited_fields(mut bytes: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    iter::from_fn(move || {
        loop {
            let (number, wire_type) = decode_key(&mut bytes).ok()?;
            if wire_type == WireType::LengthDelimited {
                let length = usize::try_from(decode_varint(&mut bytes).ok()?).ok()?;
                return Some((number, bytes.split_off(..length)?));
            }
            skip_field(wire_type, number, &mut bytes, DecodeContext::default()).ok()?;
        }
    })
}

/// Rejects a request to Roster's own API if it has too many nested messages.
pub(super) fn check(message: &MessageDescriptor, bytes: &[u8]) -> Result<(), FieldErrors> {
    count_messages(message, bytes, &Path::Root, &mut 0)
}

fn count_messages(
    message: &MessageDescriptor,
    bytes: &[u8],
    path: &Path<'_>,
    total: &mut usize,
) -> Result<(), FieldErrors> {
    let mut count = 0;
    for (number, contents) in delimited_fields(bytes) {
        let Some(field) = message.get_field(number) else {
            continue;
        };
        let Kind::Message(nested) = field.kind() else { continue };
        let path = path.field(field.name());
        (count, *total) = (count + 1, *total + 1);
        if count > MESSAGES_PER_PARENT_MAX || *total > MESSAGES_MAX {
            return Err(FieldErrors::single(&path, "has too many elements to decode"));
        }
        count_messages(&nested, contents, &path, total)?;
    }
    Ok(())
}

/// Returns true if the client's metadata in an xDS request is too large. The size is limited because each metadata
/// value is decoded into a separate protobuf message.
pub(super) fn has_excessive_xds_metadata(request: &[u8]) -> bool {
    const NODE: u32 = 2;
    const METADATA: u32 = 3;
    let nodes = delimited_fields(request).filter(|field| field.0 == NODE);
    let metadata = nodes
        .flat_map(|(_, node)| delimited_fields(node))
        .filter(|field| field.0 == METADATA);
    metadata.map(|(_, bytes)| bytes.len()).sum::<usize>() > XDS_METADATA_MAX_BYTES
}

/// Returns true if an encoded etcd transaction is nested too deeply, or has far too many comparisons and operations,
/// including nested ones.
pub(super) fn exceeds_txn_limits(bytes: &[u8]) -> bool {
    const BRANCHES: [u32; 2] = [2, 3];
    const NESTED_TXN: u32 = 4;
    const ZOOKEEPER: u32 = 1_003;
    let (mut pending, mut count) = (vec![(bytes, 0)], 0);
    while let Some((txn, depth)) = pending.pop() {
        for (number, element) in delimited_fields(txn) {
            let fields = delimited_fields(element).filter(|_| BRANCHES.contains(&number));
            pending.extend(
                fields
                    .filter(|field| field.0 == NESTED_TXN)
                    .map(|(_, txn)| (txn, depth + 1)),
            );
            count += 1 + delimited_fields(element).take_while(|_| number == ZOOKEEPER).count();
            if count + pending.len() > MESSAGES_PER_PARENT_MAX || depth > DEPTH_MAX {
                return true;
            }
        }
    }
    false
}

#[cfg(test)]
mod tests {
    use prost::Message as _;

    use super::*;
    use crate::wire::{
        etcd::{RequestOp, TxnRequest, request_op::Request},
        message_descriptor, v1, xds,
    };

    #[test]
    fn largest_valid_batch_passes_and_oversized_requests_fail() {
        let batch = |instances, ports| {
            let instance = v1::Instance {
                ports: vec![v1::Port::default(); ports],
                metadata: (0..64).map(|key| (key.to_string(), String::new())).collect(),
                ..Default::default()
            };
            let request = v1::BatchRegisterRequest {
                instances: vec![instance; instances],
                ..Default::default()
            };
            check(
                &message_descriptor::<v1::BatchRegisterRequest>(),
                &request.encode_to_vec(),
            )
        };
        assert!(batch(1_000, 16).is_ok());
        assert!(batch(1, 20_000).is_err() && batch(30, 10_000).is_err());
        let empty_instances = b"\x0a\x00".repeat(20_000);
        assert!(check(&message_descriptor::<v1::BatchRegisterRequest>(), &empty_instances).is_err());
    }

    #[test]
    fn xds_metadata_has_a_size_limit() {
        for (bytes, is_excessive) in [(1_000, false), (XDS_METADATA_MAX_BYTES, true)] {
            let fields = [("x".repeat(bytes), prost_types::Value::default())].into();
            let node = Some(xds::Node {
                id: "x".repeat(XDS_METADATA_MAX_BYTES),
                metadata: Some(prost_types::Struct { fields }),
                locality: None,
            });
            let request = xds::DiscoveryRequest {
                node,
                ..Default::default()
            };
            assert_eq!(has_excessive_xds_metadata(&request.encode_to_vec()), is_excessive);
        }
    }

    #[test]
    fn nested_operations_count_too() {
        let txn = |operations, request| TxnRequest {
            failure: vec![RequestOp { request }; operations],
            ..Default::default()
        };
        let nested = |count| txn(count, Some(Request::RequestTxn(txn(count, None)))).encode_to_vec();
        assert!(!exceeds_txn_limits(&nested(100)) && exceeds_txn_limits(&nested(200)));
    }
}
