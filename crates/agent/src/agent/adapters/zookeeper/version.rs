//! The version of a node that is an instance. `setData` raises it by 1, and a write through another protocol by at
//! least 1.

use prost::Message as _;
use sha2::{Digest as _, Sha256};

use crate::{
    model::{Instance, InstanceSpec, zookeeper::to_version},
    mount::annotate,
    wire::instance::spec_to_proto,
};

/// Holds a digest of the record that `setData` wrote, followed by the version.
const ANNOTATION: &str = "zookeeper.version";

pub(super) fn of(instance: &Instance) -> i32 {
    let annotation = instance.spec.annotations.get(ANNOTATION);
    let recorded = annotation.and_then(|text| text.strip_prefix(&digest(&instance.spec))?.parse().ok());
    // Each change takes a revision, so this exceeds any version that was recorded before the last change.
    recorded.unwrap_or_else(|| to_version(instance.mod_revision.as_i64() - instance.create_revision.as_i64()))
}

pub(super) fn set(spec: &mut InstanceSpec, version: i32) {
    annotate(spec, ANNOTATION, &format!("{}{version}", digest(spec)));
}

fn digest(spec: &InstanceSpec) -> String {
    let mut record = spec_to_proto(spec);
    record.annotations.remove(ANNOTATION);
    record.incarnation = 0;
    format!("{:.8x} ", Sha256::digest(record.encode_to_vec()))
}
