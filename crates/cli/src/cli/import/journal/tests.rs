//! Tests the journal with real files.

use super::*;

const CLUSTER: u64 = 0xa_0000_0001;
const RESTORED: u64 = 0xa_0000_0002;

fn open(directory: &Path, cluster_id: u64, urls: &str) -> Result<Journal, Failure> {
    let subject = Subject::new("etcd 1", b"", cluster_id);
    Journal::open(Location::within(directory, &subject, urls), subject, false)
}

fn copy(revision: i64, lease: i64) -> Entry {
    let version = Version {
        lease,
        ..Version::default()
    };
    Entry::confirmed(version, revision)
}

fn names(journal: &Journal) -> Vec<String> {
    let entries = journal.entries(Kind::Key);
    Vec::from_iter(entries.map(|(name, _)| String::from_utf8_lossy(name).into()))
}

#[test]
fn file_that_ends_anywhere_has_a_prefix_of_the_writes() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path(), CLUSTER, "a").unwrap();
    let start = fs::read(journal.path()).unwrap().len();
    for name in ["a", "b", "c"] {
        journal.set(Kind::Key, name.as_bytes(), Some(copy(5, 0)));
    }
    journal.flush().unwrap();
    let (path, bytes) = (journal.path().to_owned(), fs::read(journal.path()).unwrap());
    drop(journal);
    let mut seen = Vec::from_iter((start..=bytes.len()).map(|length| {
        fs::write(&path, &bytes[..length]).unwrap();
        let subject = Subject::new("etcd 1", b"", CLUSTER);
        names(&Journal::open(Location::at(path.clone()), subject, true).unwrap()).concat()
    }));
    seen.dedup();
    assert_eq!(seen, ["", "a", "ab", "abc"]);
}

#[test]
fn one_import_at_a_time_uses_a_journal() {
    let directory = tempfile::tempdir().unwrap();
    let _first = open(directory.path(), CLUSTER, "a").unwrap();
    let second = open(directory.path(), CLUSTER, "a").map(drop);
    assert!(second.unwrap_err().to_string().contains("another import is using it"));
}

#[test]
fn only_a_restored_cluster_continues_a_journal() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path(), CLUSTER, "a").unwrap();
    journal.set(Kind::Key, b"key", Some(copy(5, 0)));
    journal.set(Kind::Lease, b"revoked", Some(Entry::default()));
    journal.set_deadlines([(1, 2)].into());
    journal.save_position(9).unwrap();
    for (cluster_id, urls) in [(0xb_0000_0001, "a"), (RESTORED, "b")] {
        let other = open(directory.path(), cluster_id, urls).unwrap();
        assert_eq!((other.position(), other.is_restored()), (0, false));
    }
    for is_restored in [true, true, false] {
        let mut restored = open(directory.path(), RESTORED, "a").unwrap();
        assert_eq!((names(&restored), restored.position()), (vec!["key".into()], 9));
        assert_eq!(restored.earlier_clusters(), [CLUSTER]);
        assert!(restored.deadlines().is_empty() && restored.entries(Kind::Lease).next().is_none());
        assert!(restored.is_restored());
        if !is_restored {
            restored.finish_restore(1).unwrap();
        }
    }
    assert!(!open(directory.path(), RESTORED, "a").unwrap().is_restored());
}

#[test]
fn removals_are_kept_unless_a_key_has_expired_or_is_copied_again() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path(), CLUSTER, "a").unwrap();
    for (name, lease) in [("gone", 0), ("expired", 1), ("again", 0)] {
        journal.set(Kind::Key, name.as_bytes(), Some(copy(5, lease)));
        journal.set(Kind::Key, name.as_bytes(), None);
    }
    journal.set(Kind::Key, b"revoked", Some(copy(7, 1)));
    journal.announce(Kind::Key, b"revoked", Version::DELETED);
    journal.set(Kind::Key, b"revoked", None);
    journal.set(Kind::Key, b"again", Some(copy(6, 0)));
    journal.announce(Kind::Key, b"gone", Version::default());
    journal.flush().unwrap();
    for _ in 0..2 {
        drop(journal);
        journal = open(directory.path(), CLUSTER, "a").unwrap();
        assert_eq!(
            Vec::from_iter(journal.removals(Kind::Key)),
            [(&b"gone".to_vec(), 5), (&b"revoked".to_vec(), 7)]
        );
        assert_eq!(names(&journal), ["again", "gone"]);
    }
}

#[test]
fn added_deadlines_outlast_a_crash() {
    let directory = tempfile::tempdir().unwrap();
    let mut journal = open(directory.path(), CLUSTER, "a").unwrap();
    journal.set_deadlines([(1, 2)].into());
    journal.add_deadlines([(3, 4)].into());
    journal.flush().unwrap();
    drop(journal);
    let journal = open(directory.path(), CLUSTER, "a").unwrap();
    assert_eq!(*journal.deadlines(), [(1, 2), (3, 4)].into());
}
