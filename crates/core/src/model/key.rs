//! Instance and service keys.

use std::{cmp::Ordering, fmt, ops::Deref, sync::Arc};

use super::{InstanceId, Namespace, ServiceName};

pub type ServiceKey = (Namespace, ServiceName);

/// The key of an instance: namespace, service and id. Lists are sorted by key.
///
/// Keys are reference-counted, because each key appears in several copy-on-write maps and is cloned whenever a tree
/// node is copied.
#[derive(Clone, PartialEq, Eq, Hash)]
pub struct InstanceKey(Arc<KeyParts>);

#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct KeyParts {
    pub namespace: Namespace,
    pub service: ServiceName,
    pub id: InstanceId,
}

impl InstanceKey {
    pub fn new(namespace: Namespace, service: ServiceName, id: InstanceId) -> Self {
        Self(Arc::new(KeyParts { namespace, service, id }))
    }

    pub fn service_key(&self) -> ServiceKey {
        (self.namespace.clone(), self.service.clone())
    }
}

impl Deref for InstanceKey {
    type Target = KeyParts;

    fn deref(&self) -> &KeyParts {
        &self.0
    }
}

impl PartialOrd for InstanceKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for InstanceKey {
    fn cmp(&self, other: &Self) -> Ordering {
        if Arc::ptr_eq(&self.0, &other.0) {
            return Ordering::Equal;
        }
        self.0.cmp(&other.0)
    }
}

impl fmt::Debug for InstanceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

impl fmt::Display for InstanceKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}/{}", self.namespace, self.service, self.id)
    }
}
