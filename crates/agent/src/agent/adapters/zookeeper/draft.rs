//! Runs ZooKeeper's write operations on a private copy of the stored nodes.

use std::{
    collections::BTreeSet,
    time::{SystemTime, UNIX_EPOCH},
};

use bytes::Bytes;

use super::{
    path::{self, ROOT},
    reply::{ErrorCode, Event, Written},
    steps::Steps,
    stored::{PENDING, Stats, StoredNode, StoredNodes},
    tree::Tree,
    wire::{Action, Mode, Operation, check_version},
};
use crate::wire::etcd::Compare;

pub(super) struct Draft<'a> {
    pub(super) base: Tree<'a>,
    pub(super) nodes: StoredNodes,
    /// The nodes on which the results depend. That includes all changed ones.
    pub(super) read: BTreeSet<String>,
    pub(super) events: Vec<(Event, String)>,
    pub(super) steps: Steps,
    /// The lease of ephemeral nodes, with its id in etcd's API.
    pub(super) lease: i64,
    /// The conditions that tie the writes to their sessions.
    pub(super) fences: Vec<Compare>,
    now_ms: u64,
}

impl<'a> Draft<'a> {
    pub(super) fn new(base: Tree<'a>, lease: i64, now: SystemTime) -> Self {
        let now = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        Self {
            base,
            nodes: base.stored.clone(),
            read: BTreeSet::new(),
            events: Vec::new(),
            steps: Steps::default(),
            lease,
            fences: Vec::new(),
            now_ms: now.as_millis().try_into().unwrap_or(u64::MAX),
        }
    }

    /// Runs all operations, or none. A failure has the index of its operation.
    pub(super) fn run_all(&mut self, operations: &[Operation]) -> Result<Vec<Written>, (usize, ErrorCode)> {
        let run = |(index, operation)| self.run(operation).map_err(|code| (index, code));
        let results: Result<Vec<_>, _> = operations.iter().enumerate().map(run).collect();
        if results.is_err() {
            (self.nodes, self.events, self.steps) = (self.base.stored.clone(), Vec::new(), Steps::default());
        }
        results
    }

    /// Only a `setACL` can change the nodes and then fail.
    pub(super) fn run(&mut self, Operation { path, action }: &Operation) -> Result<Written, ErrorCode> {
        let mut path = path.clone();
        match action {
            Action::Rejected(code) => return Err(*code),
            Action::Create { data, mode, .. } => path = self.create(path, data.clone(), *mode)?,
            Action::Delete { version } => self.delete(&path, *version)?,
            _ if !path::is_valid(&path) => return Err(ErrorCode::BadArguments),
            Action::Check { version } => self.check(&path, *version)?,
            Action::SetData { data, version } => {
                self.check(&path, *version)?;
                self.store_directory(&path);
                let stats = &mut self.set_data(&path, data.clone()).stats;
                stats.version = stats.version.wrapping_add(1);
                self.events.push((Event::DataChanged, path.clone()));
            }
            Action::SetAcl { version, .. } => {
                self.check(&path, None)?;
                self.store_directory(&path);
                let stats = &mut self.edit(&path).stats;
                check_version(*version, stats.aversion)?;
                stats.aversion = stats.aversion.wrapping_add(1);
            }
        }
        let stat = self.tree().node(&path).unwrap_or_default().stat;
        Ok(Written { path, stat })
    }

    fn tree(&self) -> Tree<'_> {
        Tree {
            stored: &self.nodes,
            ..self.base
        }
    }

    pub(super) fn stored(&mut self, path: &str) -> Option<&StoredNode> {
        self.read.insert(path.into());
        self.nodes.get(path)
    }

    /// Fails unless the node exists with this version, and isn't an instance, which a transaction on keys can't cover.
    fn check(&mut self, path: &str, version: Option<i32>) -> Result<(), ErrorCode> {
        match self.stored(path).map(StoredNode::version) {
            Some(actual) => check_version(version, actual),
            None if self.base.instance(path).is_some() => Err(ErrorCode::Unimplemented),
            None if self.base.is_implied(path) => check_version(version, 0),
            None => Err(ErrorCode::NoNode),
        }
    }

    fn create(&mut self, mut path: String, data: Option<Bytes>, mode: Mode) -> Result<String, ErrorCode> {
        let parent = path::split(&path).0.to_owned();
        self.check(&parent, None)?;
        let (number, owner) = self
            .stored(&parent)
            .map_or((0, 0), |it| (it.stats.created.max(it.sequence_floor), it.lease));
        if mode.is_sequential {
            path = format!("{path}{number:010}");
        }
        if !path::is_valid(&path) {
            return Err(ErrorCode::BadArguments);
        }
        if self.stored(&path).is_some() || self.base.is_implied(&path) {
            return Err(ErrorCode::NodeExists);
        }
        if owner != 0 {
            return Err(ErrorCode::NoChildrenForEphemerals);
        }
        self.store_directory(&parent);
        if mode.is_sequential {
            self.edit(&parent).stats.created = number;
        }
        self.insert(&path, data, mode);
        Ok(path)
    }

    /// Stores a node and its ancestors as persistent nodes, unless they are stored already.
    pub(super) fn store_directory(&mut self, path: &str) {
        if self.stored(path).is_none() && path != ROOT {
            self.store_directory(path::split(path).0);
            self.insert(path, Some(Bytes::new()), Mode::default());
        }
    }

    /// Stores a container that has had a child, unless the node is stored already.
    pub(super) fn store_used_container(&mut self, path: &str) {
        if self.stored(path).is_none() {
            self.store_directory(path);
            let stats = &mut self.edit(path).stats;
            (stats.container, stats.created) = (true, 1);
        }
    }

    fn insert(&mut self, path: &str, data: Option<Bytes>, mode: Mode) {
        let parent = &mut self.edit(path::split(path).0).stats;
        (parent.created, parent.pzxid) = (parent.created.wrapping_add(1), PENDING);
        self.edit(path).stats = Stats {
            ctime: self.now_ms,
            container: mode.is_container,
            ..Stats::default()
        };
        self.nodes.insert(path, PENDING).lease = if mode.is_ephemeral { self.lease } else { 0 };
        self.set_data(path, data);
        self.events.push((Event::Created, path.into()));
    }

    fn set_data(&mut self, path: &str, data: Option<Bytes>) -> &mut StoredNode {
        let now_ms = self.now_ms;
        let node = self.edit(path);
        (node.stats.mtime, node.stats.null) = (now_ms, data.is_none());
        (node.data, node.data_revision) = (data.unwrap_or_default(), PENDING);
        node
    }

    pub(super) fn delete(&mut self, path: &str, version: Option<i32>) -> Result<(), ErrorCode> {
        if path == ROOT || !path.contains('/') || path.contains('\0') {
            return Err(ErrorCode::BadArguments);
        }
        self.check(path, version)?;
        let child = self
            .tree()
            .unsorted_children(path)
            .next()
            .map(|name| format!("{path}/{name}"));
        if let Some(child) = child {
            self.read.insert(child);
            return Err(ErrorCode::NotEmpty);
        }
        if self.stored(path).is_some() {
            self.edit(path::split(path).0).stats.pzxid = PENDING;
            self.edit(path);
            self.nodes.remove(path);
            self.events.push((Event::Deleted, path.into()));
        }
        Ok(())
    }

    /// Marks a node's stats as changed.
    fn edit(&mut self, path: &str) -> &mut StoredNode {
        self.read.insert(path.into());
        self.steps.note_edit(path);
        let node = self.nodes.entry(path);
        (node.stats.version, node.stats_revision) = (node.version(), PENDING);
        node
    }
}

impl Written {
    /// Puts the revision of the commit in the place of [`PENDING`].
    pub(super) fn resolve_zxids(&mut self, revision: i64) {
        let stat = &mut self.stat;
        let zxids = [&mut stat.created_zxid, &mut stat.modified_zxid, &mut stat.children_zxid];
        zxids
            .into_iter()
            .filter(|zxid| **zxid == PENDING)
            .for_each(|zxid| *zxid = revision);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::{super::wire::Acl, *};
    use crate::{agent::backend::Snapshot, mount::Mounts};

    /// Runs `test` on a draft of an empty tree, with the lease 7.
    pub(in super::super) fn with_draft<T>(test: impl FnOnce(&mut Draft<'_>) -> T) -> T {
        with_draft_of(&StoredNodes::default(), test)
    }

    pub(in super::super) fn with_draft_of<T>(stored: &StoredNodes, test: impl FnOnce(&mut Draft<'_>) -> T) -> T {
        let base = Tree {
            mounts: &Mounts::new(Vec::new()).unwrap(),
            snapshot: &Snapshot::default(),
            stored,
            stores_nodes: true,
            session: None,
        };
        test(&mut Draft::new(base, 7, UNIX_EPOCH))
    }

    /// Parses the commands of zkCli, separated by commas: `create [-e] [-s] PATH`, and `set` or `delete PATH [VERSION]`.
    pub(in super::super) fn operations(script: &str) -> Vec<Operation> {
        script.split(", ").map(operation).collect()
    }

    fn operation(command: &str) -> Operation {
        let words = Vec::from_iter(command.split(' '));
        let (data, version) = (None, words.last().unwrap().parse().ok());
        let mode = Mode {
            is_ephemeral: words.contains(&"-e"),
            is_sequential: words.contains(&"-s"),
            is_container: false,
        };
        let action = match words[0] {
            "create" => Action::Create {
                data,
                mode,
                with_stat: false,
                acl: Acl::Open,
            },
            "set" => Action::SetData { data, version },
            _ => Action::Delete { version },
        };
        let path = words.iter().find(|word| word.starts_with('/')).unwrap().to_string();
        Operation { path, action }
    }

    fn last_result(script: &str) -> Result<Written, ErrorCode> {
        let operations = operations(script);
        match with_draft(|draft| draft.run_all(&operations)) {
            Ok(mut results) => Ok(results.pop().unwrap()),
            Err((index, code)) => {
                assert_eq!(index, operations.len() - 1, "{script}");
                Err(code)
            }
        }
    }

    #[test]
    fn errors_are_those_of_zookeeper() {
        for (script, code) in [
            ("create /a/b", ErrorCode::NoNode),
            ("create /a, create /a", ErrorCode::NodeExists),
            ("create -e /a, create /a/b", ErrorCode::NoChildrenForEphemerals),
            ("create /a, create /a/", ErrorCode::BadArguments),
            ("create /a, create /a/b, delete /a", ErrorCode::NotEmpty),
            ("create /a, set /a 0, set /a 0", ErrorCode::BadVersion),
            ("create /a, delete /a 1", ErrorCode::BadVersion),
            ("create /a, delete /a 0, set /a", ErrorCode::NoNode),
            ("delete /", ErrorCode::BadArguments),
        ] {
            assert_eq!(last_result(script).err(), Some(code), "{script}");
        }
    }

    #[test]
    fn sequence_numbers_count_all_created_children() {
        let written = last_result("create /q, create /q/a, delete /q/a, create -s /q/n, create -s /q/");
        assert_eq!(written.unwrap().path, "/q/0000000002");
    }

    #[test]
    fn stats_count_versions_and_children() {
        let stat = last_result("create /a, create /a/b, create /a/c, delete /a/b, set /a")
            .unwrap()
            .stat;
        assert_eq!((stat.version, stat.children_version, stat.child_count), (1, 3, 1));
    }

    #[test]
    fn failed_multi_changes_nothing_but_keeps_its_reads() {
        with_draft(|draft| {
            draft.run_all(&operations("create /a, delete /b")).unwrap_err();
            assert!(draft.nodes.get("/a").is_none() && draft.events.is_empty());
            assert!(draft.read.contains("/a") && draft.read.contains("/b"));
        });
    }
}
