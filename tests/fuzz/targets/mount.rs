//! Fuzzes mounts: their settings, the paths and values that clients write, and etcd's ranges and events.

use std::{collections::BTreeMap, sync::LazyLock};

use roster_core::{
    model::{Instance, KeyRange},
    mount::{
        Adapter, MountConfig, Mounts,
        etcd::{key_value, revision_of},
    },
    registry::{Change, Registry, State},
    wire::etcd::event::EventType,
};

use super::{Verdict, apply::generate_entries, input::FuzzInput, sample};

fn parse_mounts(text: &str) -> Option<Mounts> {
    let file: BTreeMap<String, Vec<MountConfig>> = toml::from_str(text).ok()?;
    Mounts::new(file.into_values().flatten().collect()).ok()
}

/// Runs the target on a path, a value and a TOML file, separated by newlines. If a mount parses the path and value as a
/// record, the mount's selectors for that path and for each of its prefixes must cover the record.
pub(crate) fn run(bytes: &[u8]) -> Verdict {
    let text = String::from_utf8_lossy(bytes);
    let [path, value, toml] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else {
        return Verdict::Rejected;
    };
    let Some(mounts) = parse_mounts(toml) else {
        return Verdict::Rejected;
    };
    let others = [Adapter::Etcd, Adapter::Zookeeper].map(|adapter| mounts.for_adapter(adapter));
    let mut verdict = Verdict::Rejected;
    for mount in others.into_iter().flatten().chain(mounts.for_redis()) {
        let Ok(spec) = mount.parse_record(path, value.as_bytes()) else {
            continue;
        };
        for (end, _) in path.char_indices() {
            assert!(
                mount
                    .selector_for_prefix(&path[..end])
                    .is_some_and(|selector| selector.covers(&spec.key))
            );
        }
        assert!(
            mount
                .selector_below(path)
                .is_some_and(|selector| selector.covers(&spec.key))
        );
        let sample = sample::record("a", "a", None);
        let record = Instance {
            spec,
            encoded: Default::default(),
            ..*sample
        };
        let _message = mount.message("register", &record);
        assert!(mount.value_of(&record) == value || !mount.is_as_written(&record));
        assert_eq!(mount.entry(path, [record.into()].iter()).all().len(), 1);
        verdict = Verdict::Accepted;
    }
    verdict
}

pub(crate) fn seeds() -> Vec<Vec<u8>> {
    let seeds = [
        r#"/roster/prod/web/a
{"address":"h","ports":[{"number":1}],"status":"UP","ttl":"1.5s","updatedAt":"2026-01-01T00:00:00Z","leaseId":"7"}
"#,
        r#"s:web/[::1]:80
{"w":10,"t":["a"],"m":{"k":"v"},"u":1.5,"n":"tcp"}
[[mounts]]
adapter = "redis-hash"
path = "s:{service}/{host}:{port}"
value = { w = "{weight}", t = "{tags}", m = "{metadata}", u = "{updated}", n = "tcp" }
publish = { channel = "{event}:{service}", message = "{value}" }"#,
        r#"/prod/web-v1/a
["grpc://h:1","http://[::1]:2"]
mounts = [{ adapter = "zookeeper", path = "/{namespace}/{service}-{version}/{id}", value = "{endpoints}" }]"#,
        r#"/services/web/a
{"name":"web","address":"h","port":1,"enabled":false,"payload":{"metadata":{"k":1}},"uriSpec":[{}]}
mounts = [{ preset = "spring-cloud-zookeeper" }]"#,
        r#"/d/a.B/providers/tri%3A%2F%2Fh%3A1%2Fa.B%3Fversion%3D1%26side%3Dprovider
h
mounts = [{ preset = "dubbo", root = "/d" }]"#,
        r#"all
{"n": "web", "at": [{"h": "h", "x": 1}, true, 2]}
mounts = [{ adapter = "redis-set", path = "all", value = { n = "{service}", at = [{ h = "{host}" }, true] } }]"#,
        r#"s:web
h:1|z|x
mounts = [{ adapter = "redis-zset", path = "s:{service}", value = "{host}:{port}|{zone}|{_}", namespace = "a" }]"#,
    ];
    seeds.map(Vec::from).into()
}

/// Checks that applying a key range's watch events to its earlier contents yields its current contents. The input has
/// three parts, separated by newlines: the start of the range, its end, and the bytes for the entry generator.
pub(crate) fn run_etcd(bytes: &[u8]) -> Verdict {
    static MOUNTS: LazyLock<Mounts> = LazyLock::new(|| {
        let mounts = r#"mounts = [{ adapter = "etcd", path = "/s/{service}/{host}:{port}", value = "{id} {weight}" }]"#;
        parse_mounts(mounts).expect("valid mounts")
    });
    let [start, end, rest] = bytes.splitn(3, |byte| *byte == b'\n').collect::<Vec<_>>()[..] else {
        return Verdict::Rejected;
    };
    let (range, entries) = (KeyRange::new(start, end), generate_entries(FuzzInput::new(rest)));
    let keys = |state: &State, later: &[Change]| -> BTreeMap<_, _> {
        let entries = range.entries(&MOUNTS, state, later).into_iter();
        let kvs = entries.filter_map(|(key, (mount, entry))| Some(key_value(mount, &key, entry.visible()?)));
        kvs.map(|kv| (kv.key, kv.value)).collect()
    };
    let (mut registry, (earlier, later)) = (Registry::new(), entries.split_at(entries.len() / 3));
    earlier.iter().for_each(|entry| drop(registry.apply(entry)));
    let mut view = keys(registry.state(), &[]);
    let selector = range.selector(&MOUNTS);
    let changes = later.iter().flat_map(|entry| registry.apply(entry).changes);
    let changes: Vec<_> = changes.filter(|change| selector.covers(change.key())).collect();
    assert_eq!(keys(registry.state(), &changes), view);
    // Build the events in two batches.
    let half = changes.partition_point(|change| change.revision < changes[changes.len() / 2].revision);
    let mut events = Vec::from_iter(
        range
            .events(&MOUNTS, registry.state(), &changes, half, true)
            .map(|render| render()),
    );
    events.extend(
        range
            .events(&MOUNTS, registry.state(), &changes[half..], changes.len() - half, true)
            .map(|render| render()),
    );
    assert!(events.is_sorted_by_key(revision_of));
    for event in events {
        let (kind, kv) = (event.r#type(), event.kv.expect("an event has a key"));
        let previous = if kind == EventType::Put {
            view.insert(kv.key, kv.value)
        } else {
            view.remove(&kv.key)
        };
        assert_eq!(previous, event.prev_kv.map(|kv| kv.value));
    }
    assert_eq!(keys(registry.state(), &[]), view);
    Verdict::from_bool(!view.is_empty())
}

pub(crate) fn etcd_seeds() -> Vec<Vec<u8>> {
    let generated = |seed: u32| {
        (0..600_u32).map(move |index| (index + seed).wrapping_pow(2).wrapping_mul(2_654_435_761).to_be_bytes()[0])
    };
    let seed = |(range, number): (&[u8], u32)| range.iter().copied().chain(generated(number)).collect::<Vec<u8>>();
    let ranges = [&b"\0\n\0\n"[..], b"/s/\n/s0\n", b"/roster/\n/roster0\n"];
    let candidates = (0..30).map(|number| seed((ranges[number as usize % 3], 1_000 * number)));
    let seeds: Vec<_> = candidates.filter(|seed| run_etcd(seed) == Verdict::Accepted).collect();
    assert!(!seeds.is_empty(), "the generator should register serving instances");
    seeds
}
