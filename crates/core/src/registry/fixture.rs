//! Helpers for the unit tests of the state machine.

use std::collections::{BTreeMap, BTreeSet};

use super::{
    ApplyResult, Change, Command, CommandReply, Deregister, Entry, Outcome, Register, RegisterEffect, Registry,
    Rejection, RenewalOutcome, Request, Update,
};
use crate::model::{
    Incarnation, Instance, InstanceId, InstanceKey, InstanceSpec, LeaseId, LeaseMode, LeaseTime, Metadata, Namespace,
    Port, Revision, ServiceName, Status, Tags, Ttl, limits::WEIGHT_DEFAULT,
};
use crate::registry::invariants::assert_invariants;

/// Parses `namespace/service/id`, or `service/id` for the default namespace.
pub fn key(text: &str) -> InstanceKey {
    let parts: Vec<&str> = text.split('/').collect();
    let (namespace, service, id) = match parts[..] {
        [service, id] => ("default", service, id),
        [namespace, service, id] => (namespace, service, id),
        _ => panic!("invalid key {text:?}"),
    };
    InstanceKey::new(
        Namespace::parse(namespace).unwrap(),
        ServiceName::parse(service).unwrap(),
        InstanceId::parse(id).unwrap(),
    )
}

/// Returns an instance with only the required fields.
pub fn minimal_spec(key: InstanceKey) -> InstanceSpec {
    InstanceSpec {
        key,
        address: "10.0.0.7".into(),
        ports: Box::default(),
        weight: 100,
        region: Default::default(),
        zone: Default::default(),
        version: Default::default(),
        tags: Tags::default(),
        metadata: Metadata::default(),
        status: Status::Up,
        incarnation: Incarnation(0),
        annotations: Default::default(),
    }
}

pub fn spec(text: &str) -> InstanceSpec {
    InstanceSpec {
        key: key(text),
        address: "10.0.0.7".into(),
        ports: [Port {
            name: "http".into(),
            number: 8080,
            protocol: "tcp".into(),
            address: Default::default(),
        }]
        .into(),
        weight: WEIGHT_DEFAULT,
        region: Default::default(),
        zone: "a".into(),
        version: "1".into(),
        tags: Tags::default(),
        metadata: Metadata::default(),
        status: Status::Up,
        incarnation: Incarnation(0),
        annotations: Default::default(),
    }
}

pub fn spec_with_incarnation(text: &str, incarnation: u64) -> InstanceSpec {
    InstanceSpec {
        incarnation: Incarnation(incarnation),
        ..spec(text)
    }
}

pub fn ttl(seconds: u64) -> Ttl {
    Ttl::from_ms(seconds * 1_000).unwrap()
}

pub fn dedicated_lease(seconds: u64) -> LeaseMode {
    LeaseMode::Dedicated { ttl: ttl(seconds) }
}

pub fn shared_lease(lease_id: LeaseId) -> LeaseMode {
    LeaseMode::Shared { lease_id }
}

/// Returns an update that changes nothing.
pub fn update(text: &str) -> Update {
    Update {
        key: key(text),
        status: None,
        weight: None,
        version: None,
        add_tags: BTreeSet::new(),
        remove_tags: BTreeSet::new(),
        set_metadata: BTreeMap::new(),
        remove_metadata: BTreeSet::new(),
        expected_mod_revision: None,
        incarnation: Incarnation(0),
    }
}

/// Returns an unconditional deregistration.
pub fn deregister(text: &str, incarnation: u64) -> Deregister {
    Deregister {
        key: key(text),
        expected_mod_revision: None,
        incarnation: Incarnation(incarnation),
        lease_id: None,
        failure: None,
    }
}

/// A registry that checks its invariants after each entry, and keeps the last entry's changes.
#[derive(Default)]
pub struct RegistryHarness {
    pub registry: Registry,
    pub changes: Vec<Change>,
    /// The replicated clock's reading for the next entry, in milliseconds.
    pub now_ms: u64,
}

impl RegistryHarness {
    pub fn apply(&mut self, renewals: &[LeaseId], commands: Vec<Command>) -> ApplyResult {
        self.apply_requests(renewals, commands.into_iter().map(Request::from).collect())
    }

    pub fn request(&mut self, request: Request) -> CommandReply {
        self.apply_requests(&[], vec![request]).replies.remove(0)
    }

    pub fn apply_requests(&mut self, renewals: &[LeaseId], requests: Vec<Request>) -> ApplyResult {
        let applied = self.registry.apply(&Entry {
            stamp: LeaseTime(self.now_ms * 1_000_000),
            wall_ms: 1_700_000_000_000 + self.now_ms,
            renewals: renewals.to_vec(),
            requests,
        });
        assert_invariants(self.registry.state());
        self.changes.clone_from(&applied.changes);
        applied
    }

    pub fn run(&mut self, command: Command) -> Result<Outcome, Rejection> {
        let mut applied = self.apply(&[], vec![command]);
        assert_eq!(applied.replies.len(), 1);
        assert_eq!(applied.replies[0].revision, applied.revision);
        applied.replies.remove(0).result
    }

    pub fn register(&mut self, instance: InstanceSpec, lease_mode: LeaseMode) -> Result<RegisterEffect, Rejection> {
        let command = Register {
            instance,
            lease_mode,
            expected_mod_revision: None,
        };
        match self.run(Command::Register(command))? {
            Outcome::Registered { effect, .. } => Ok(effect),
            other => panic!("unexpected result of Register: {other:?}"),
        }
    }

    pub fn grant(&mut self, seconds: u64) -> LeaseId {
        let ttl = ttl(seconds);
        match self.run(Command::GrantLease { lease_id: None, ttl }) {
            Ok(Outcome::Granted(lease)) => lease.lease_id,
            other => panic!("unexpected result of GrantLease: {other:?}"),
        }
    }

    pub fn renew(&mut self, id: LeaseId) -> RenewalOutcome {
        self.apply(&[id], Vec::new()).renewals[0]
    }

    /// Applies an empty entry that advances lease time to `ms`. Returns the keys of the expired instances.
    pub fn advance_to(&mut self, ms: u64) -> Vec<InstanceKey> {
        self.now_ms = ms;
        let applied = self.apply(&[], Vec::new());
        applied.changes.iter().map(|change| change.key().clone()).collect()
    }

    pub fn revision(&self) -> Revision {
        self.registry.state().revision()
    }

    pub fn instance(&self, text: &str) -> Option<&Instance> {
        self.registry.state().instance(&key(text)).map(AsRef::as_ref)
    }

    pub fn lease_of(&self, text: &str) -> LeaseId {
        self.instance(text)
            .and_then(Instance::lease_id)
            .expect("the instance has a lease")
    }
}
