//! The limits, pushes and pages of the timeline. `tests/registry` compares its other rules with a model.

use super::*;
use crate::{
    model::{KeyRange, LeaseMode, Member, Revision},
    registry::{
        Command, Format, KeyOrigin, KeyWrite, KeysPoint, MissingVersions, PutKey, Request, SettingsChange, Txn,
        fixture::{RegistryHarness, deregister, spec},
    },
};

fn upgraded() -> RegistryHarness {
    let mut harness = RegistryHarness::default();
    let format = Format::of_this_version(Format::FOURTH);
    harness.run(Command::SetFormat(format)).unwrap();
    harness
}

fn put_all(keys: &[&str], value: &[u8]) -> Command {
    let put = |key: &&str| {
        KeyWrite::Put(PutKey {
            key: format!("config/{key}").into_bytes().into(),
            value: Some(value.to_vec().into()),
            lease_id: Some(None),
            attributes: None,
            origin: None,
        })
    };
    Command::Txn(Txn {
        success: keys.iter().map(put).collect(),
        ..Txn::default()
    })
}

fn by(name: &str, command: Command) -> Request {
    let mut request = Request::from(command);
    request.author.token = name.parse().ok();
    request
}

fn timeline(harness: &RegistryHarness) -> &Timeline {
    harness.registry.state().timeline()
}

/// Returns the number of changes in each row, oldest first.
fn counts(harness: &RegistryHarness) -> Vec<u64> {
    let page = timeline(harness).page(&TimelineQuery::ALL, |_| true);
    let count = |row: &TimelineRow| row.iter().map(|entry| entry.count).sum();
    page.rows.iter().rev().map(count).collect()
}

#[test]
fn deregistrations_are_one_entry_in_format_4() {
    let mut harness = upgraded();
    for number in 0..40 {
        harness
            .register(spec(&format!("web/{number}")), LeaseMode::Permanent)
            .unwrap();
        if number >= 20 {
            harness.now_ms += 60_000;
            let old = deregister(&format!("web/{}", number - 20), 0);
            harness.run(Command::Deregister(old)).unwrap();
        }
    }
    let entries = Vec::from_iter(timeline(&harness).iter());
    let summary = |it: &&Arc<TimelineEntry>| (it.count, it.ids.len(), it.remaining, it.replaced);
    assert!(entries.iter().map(summary).eq([(20, 10, 20, true)]));
}

#[test]
fn push_ends_with_a_pause_an_author_a_repeated_key_or_a_transaction() {
    let mut harness = upgraded();
    for (pause_ms, author, keys, value) in [
        (0, "ci", &["a"][..], 1),
        (5_000, "ci", &["b"], 1),
        (0, "ci", &["a"], 2),
        (0, "ci", &["b"], 1),
        (0, "ci", &["c"], 2),
        (0, "ci", &["d"], 2),
        (5_001, "ci", &["e"], 3),
        (0, "ann", &["f"], 4),
        (0, "ann", &["g", "h"], 5),
        (0, "ann", &["i"], 6),
    ] {
        harness.now_ms += pause_ms;
        harness.request(by(author, put_all(keys, &[value])));
    }
    assert_eq!(counts(&harness), [2, 3, 1, 1, 2, 1]);
}

#[test]
fn restless_key_does_not_flood_the_timeline() {
    let mut harness = upgraded();
    harness.apply(&[], (0..200).map(|value| put_all(&["tick"], &[value])).collect());
    assert_eq!(counts(&harness), [vec![1; 19], vec![181]].concat());
}

#[test]
fn full_table_evicts_only_its_own_entries() {
    let mut harness = upgraded();
    let since = timeline(&harness).complete_since_ms(&TimelineTable::ALL).unwrap();
    harness.run(put_all(&["a"], b"1")).unwrap();
    harness.now_ms = 7;
    let change = |limit| {
        Command::ChangeSettings(SettingsChange {
            max_leases: Some(limit),
            ..SettingsChange::default()
        })
    };
    harness.apply(&[], (1..=2_001).map(change).collect());
    let timeline = timeline(&harness);
    assert_eq!(timeline.count(), 2_001);
    assert_eq!(timeline.complete_since_ms(&[TimelineTable::Keys]), Some(since));
    assert_eq!(timeline.complete_since_ms(&TimelineTable::ALL), Some(since + 7));

    let last_page = timeline.page(
        &TimelineQuery {
            ids: 1..=3,
            ..TimelineQuery::ALL
        },
        |_| true,
    );
    assert_eq!((last_page.rows.len(), last_page.next_id), (2, None));
}

#[test]
fn page_does_not_split_a_push() {
    let mut harness = upgraded();
    harness.register(spec("web/a"), LeaseMode::Permanent).unwrap();
    let removal = Command::Deregister(deregister("web/a", 0));
    harness.apply(
        &[],
        vec![
            put_all(&["a"], b"1"),
            put_all(&["b"], b"1"),
            removal,
            put_all(&["c"], b"1"),
        ],
    );
    let (mut next_id, mut sizes) = (Some(u64::MAX), Vec::new());
    while let Some(max_id) = next_id {
        let page = timeline(&harness).page(
            &TimelineQuery {
                ids: 1..=max_id,
                size: 1,
                ..TimelineQuery::ALL
            },
            |_| true,
        );
        sizes.extend(page.rows.iter().map(Vec::len));
        next_id = page.next_id;
    }
    assert_eq!(sizes, [3, 1]);
}

#[test]
fn evicted_version_of_a_rewritten_key_is_missed() {
    let (mut harness, large) = (upgraded(), vec![0; 1 << 20]);
    harness.apply(&[], vec![put_all(&["w/a"], b"good"), put_all(&["other"], b"")]);
    let revision = harness.revision();
    harness.run(put_all(&["w/a"], b"good")).unwrap();
    // This evicts the versions of the two small keys, and no other.
    let almost_full = (0..63).map(|key| put_all(&[&format!("{key:02}")], &large));
    let rest = put_all(&["63"], &large[64 * (512 + "config/00".len())..]);
    harness.apply(&[], almost_full.chain([rest]).collect());
    let state = harness.registry.state();
    assert_eq!(state.key_versions().iter().count(), 64);
    let result = state.revision_of_keys(b"config/w/", KeysPoint::Revision(revision));
    assert!(matches!(result, Err(MissingVersions::Before(_))));
}

#[test]
fn imported_key_did_not_exist_before_its_import() {
    let mut harness = upgraded();
    let Command::Txn(mut txn) = put_all(&["a"], b"1") else {
        unreachable!()
    };
    if let KeyWrite::Put(put) = &mut txn.success[0] {
        let create_revision = Some(Revision(1));
        put.origin = Some(KeyOrigin {
            create_revision,
            version: 1,
        });
    }
    harness.run(Command::Txn(txn)).unwrap();
    let range = KeyRange::with_prefix(b"config/");
    let keys = harness.registry.state().keys_at(&range, Revision(1));
    assert!(keys.map(|it| it.unwrap().earlier).eq([None]));
}

#[test]
fn change_of_members_gets_the_next_time_and_the_announced_author() {
    let member = |id, voter| Member {
        node_id: NodeId(id),
        name: format!("n{id}").parse().unwrap(),
        peer_address: "a:1".into(),
        client_address: "a:2".into(),
        voter,
    };
    let mut harness = upgraded();
    harness.request(by("ann", Command::AnnounceMemberChange(vec![NodeId(2)])));
    let (before, after) = ([member(1, true), member(2, false)], [member(2, true), member(3, false)]);
    harness.registry.record_members(&before, &after);
    assert!(counts(&harness).is_empty() && harness.registry.next_deadline().is_some());
    harness.advance_to(9);
    assert_eq!(harness.registry.next_deadline(), None);
    let summary = |it: &Arc<TimelineEntry>| (it.change.kind, it.change.author.token.is_some(), it.last.wall_ms % 10);
    assert!(timeline(&harness).iter().map(summary).eq([
        (TimelineKind::MemberPromoted, true, 9),
        (TimelineKind::MemberJoined, false, 9),
        (TimelineKind::MemberRemoved, false, 9),
    ]));
}

#[test]
fn keys_are_unknown_once_a_needed_version_is_gone() {
    let keys_at = |harness: &RegistryHarness, revision| {
        let (state, range) = (harness.registry.state(), KeyRange::with_prefix(b"config/"));
        let revision = state.revision_of_keys(&range.start, KeysPoint::Revision(Revision(revision)))?;
        state
            .keys_at(&range, revision)
            .try_fold(0, |count, key| key.map(|_| count + 1))
    };
    let mut harness = upgraded();
    harness.apply(&[], (0..100).map(|_| put_all(&["a"], b"same")).collect());
    harness.apply(&[], (0..19).map(|value| put_all(&["a"], &[value])).collect());
    assert_eq!(keys_at(&harness, 50), Ok(1));
    assert!(matches!(keys_at(&harness, 0), Err(MissingVersions::Before(_))));
    harness.run(put_all(&["a"], b"one too many")).unwrap();
    assert_eq!(
        keys_at(&harness, 50),
        Err(MissingVersions::OfKey(b"config/a"[..].into()))
    );

    let (revision, large) = (harness.revision().0, vec![0; 1 << 20]);
    harness.apply(&[], (0..65).map(|key| put_all(&[&key.to_string()], &large)).collect());
    assert!(matches!(keys_at(&harness, revision), Err(MissingVersions::Before(_))));
    assert_eq!(keys_at(&harness, harness.revision().0), Ok(66));
}
