//! Keeps the data of a node that was created as an instance, but no longer describes one (docs/design/agent.md).

use base64::{Engine as _, engine::general_purpose::STANDARD};

use crate::{
    model::{InstanceSpec, Scope, Status},
    mount::{Mount, annotate},
};

/// Returns a record that has the data for this mount's readers, and gets no traffic through other protocols.
pub(super) fn keep(mount: &Mount, current: &InstanceSpec, data: &[u8]) -> Option<InstanceSpec> {
    let mut spec = InstanceSpec {
        status: Status::Down,
        ..current.clone()
    };
    annotate(&mut spec, mount.adapter_annotation(), &STANDARD.encode(data));
    path_names_service(mount, current).then_some(spec)
}

pub(super) fn of(mount: &Mount, spec: &InstanceSpec) -> Option<Vec<u8>> {
    let encoded = spec.annotations.get(mount.adapter_annotation())?;
    let data = STANDARD.decode(encoded.as_bytes()).ok();
    data.filter(|_| path_names_service(mount, spec))
}

/// If only the data names the service, whoever may write one service could pose as another.
fn path_names_service(mount: &Mount, spec: &InstanceSpec) -> bool {
    let selector = mount.path_of(spec).and_then(|path| mount.selector_below(&path));
    selector.is_some_and(|it| matches!(it.scope, Scope::Services(_)))
}
