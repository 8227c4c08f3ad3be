//! Applies the writes of ZooKeeper's sessions (docs/design/agent.md).

use bytes::Bytes;

use super::{
    Applier,
    znodes::{Draft, put},
};
use crate::{
    model::{
        LeaseId, LeaseOwner, Revision, Ttl,
        zookeeper::{NodeOperation, NodeResult, session_key},
    },
    registry::{KeyWrite, Outcome, Rejection, ZookeeperCommand, ZookeeperSession, txn::ScanLimit},
};

impl Applier<'_> {
    pub(super) fn zookeeper(&mut self, command: &ZookeeperCommand) -> Result<Outcome, Rejection> {
        let (earlier_changes, mut results) = (self.key_changes.len(), Vec::new());
        match command {
            ZookeeperCommand::Open { session, ttl, owner } => self.open_session(session, *ttl, *owner)?,
            ZookeeperCommand::Write {
                session,
                operations,
                is_atomic,
            } => {
                let lease_id = session.as_ref().map(|it| self.check_fence(it)).transpose()?;
                for write in operations.chunks(if *is_atomic { usize::MAX } else { 1 }) {
                    match self.write_nodes(write, lease_id) {
                        Ok(of_write) => results.extend(of_write),
                        Err(rejection) if results.is_empty() => return Err(rejection),
                        // The agent sends the rest again, and then gets the rejection.
                        Err(_) => break,
                    }
                }
            }
        }
        let changed = self.key_changes.len() > earlier_changes;
        Ok(Outcome::Zookeeper { changed, results })
    }

    fn open_session(
        &mut self,
        session: &ZookeeperSession,
        ttl: Ttl,
        owner: Option<LeaseOwner>,
    ) -> Result<(), Rejection> {
        let lease_id = session.lease_id;
        // Nobody has checked that the caller may use an existing lease.
        if let Some(lease) = self.state.lease(lease_id) {
            return Err(Rejection::LeaseExists {
                lease_id,
                ttl: lease.ttl,
            });
        }
        let before = self.state.clone();
        self.grant_lease(Some(lease_id), ttl)?;
        if let Some(owner) = owner {
            self.state.set_lease_owner(lease_id, owner);
        }
        let key = put(&session_key(lease_id), session.connection.clone(), Some(lease_id));
        self.write_keys(&[key]).inspect_err(|_| *self.state = before)
    }

    /// Returns the session's lease, unless the session has ended or moved to another connection.
    fn check_fence(&self, ZookeeperSession { lease_id, connection }: &ZookeeperSession) -> Result<LeaseId, Rejection> {
        let stored = self.state.keys.get(session_key(*lease_id).as_bytes());
        let is_current = stored.map_or_else(Bytes::new, |it| it.value.clone()) == *connection;
        let is_alive = self.state.lease(*lease_id).is_some() && self.state.leases.kept_until(*lease_id).is_none();
        if is_current && is_alive {
            Ok(*lease_id)
        } else {
            Err(Rejection::LeaseNotFound(*lease_id))
        }
    }

    /// Applies all operations in one revision, or none. The results end with the first failure.
    fn write_nodes(
        &mut self,
        operations: &[NodeOperation],
        lease_id: Option<LeaseId>,
    ) -> Result<Vec<NodeResult>, Rejection> {
        let mut draft = Draft::new(&self.state.keys, lease_id, self.next_revision(), self.wall_ms);
        let mut results = Vec::with_capacity(operations.len());
        for operation in operations {
            match draft.run(operation) {
                Ok(result) => results.push(result),
                Err(code) => {
                    results.push(NodeResult {
                        code: code.into(),
                        ..NodeResult::default()
                    });
                    return Ok(results);
                }
            }
        }
        let (only_deletes, mut writes) = (draft.only_deletes(), draft.into_writes());
        match self.write_keys(&writes) {
            // There is no room for the parents' stats. Like the end of a session, leave them alone.
            Err(_) if only_deletes => {
                writes.retain(|write| matches!(write, KeyWrite::Delete(_)));
                self.write_keys(&writes)?;
            }
            result => result?,
        }
        Ok(results)
    }

    fn write_keys(&mut self, writes: &[KeyWrite]) -> Result<(), Rejection> {
        self.run_step(
            &Vec::from_iter(writes),
            Revision(0),
            &mut ScanLimit::new(0),
            &mut Vec::new(),
        )
    }
}
