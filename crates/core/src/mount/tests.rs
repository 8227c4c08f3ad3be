//! Tests of mounts.

use std::sync::OnceLock;

use proptest::prelude::*;

use super::*;
use crate::model::{Revision, Status};

fn mounts(toml: &str) -> Result<Mounts, String> {
    let file: BTreeMap<String, Vec<MountConfig>> = toml::from_str(&format!("mounts = [{toml}]")).unwrap();
    Mounts::new(file.into_values().flatten().collect())
}

fn etcd_mount(path: &str, value: &str) -> Mount {
    let mounts = mounts(&format!("{{ adapter = 'etcd', path = '{path}', value = {value} }}")).unwrap();
    mounts.for_adapter(Adapter::Etcd).last().unwrap().clone()
}

fn record(spec: InstanceSpec, revision: u64) -> Arc<Instance> {
    Arc::new(Instance {
        spec,
        lease: None,
        create_revision: Revision(1),
        mod_revision: Revision(revision),
        registered_at_ms: 0,
        updated_at_ms: 7_900,
        marks: Default::default(),
        encoded: OnceLock::new(),
    })
}

#[test]
fn written_values_are_read_back() {
    for (template, format, path, value, id) in [
        (
            "/s/{service}/{host}:{port}",
            "{ port = '{port}', t = '{updated}', x = '{_}' }",
            "/s/web/[::1]:80",
            r#"{"port":80,"t":7,"x":null}"#,
            "0::1:80",
        ),
        ("{service}/{id}", "'{host}:{port}'", "user.rpc/75", "h:1", "75"),
        (
            "/m/{service}/{id}",
            "{ e = '{endpoints}', m = '{metadata}', n = 'tcp', t = '{tags}', w = '{weight}' }",
            "/m/web/a",
            r#"{"e":["http://a:1","grpc://b:2"],"m":{"k":"v"},"n":"tcp","t":["x"],"w":10}"#,
            "a",
        ),
    ] {
        let mount = etcd_mount(template, format);
        let instance = record(mount.parse_record(path, value.as_bytes()).unwrap(), 1);
        assert_eq!(instance.key().id.as_str(), id);
        assert_eq!(mount.path_of(&instance.spec).as_deref(), Some(path));
        assert_eq!(mount.value_of(&instance), value);
    }
}

#[test]
fn built_in_mount_reads_its_own_values() {
    let mounts = Mounts::new(Vec::new()).expect("the built-in mount is valid");
    let mount = mounts.find(Adapter::Etcd, "/roster/prod/web/a").unwrap();
    let spec = mount
        .parse_record("/roster/prod/web/a", br#"{"address":"h","zone":"z"}"#)
        .unwrap();
    let value = mount.value_of(&record(spec.clone(), 1));
    assert_eq!(mount.parse_record("/roster/prod/web/a", value.as_bytes()), Ok(spec));
    assert!(mount.parse_record("/roster/prod/web/b", value.as_bytes()).is_err());
}

#[test]
fn nothing_is_dropped_silently() {
    let mount = etcd_mount("/s/{service}/{host}:{port}", "{ port = '{port}', net = 'tcp' }");
    for (path, value, error) in [
        (
            "/s/web/h:1",
            &*format!(r#"{{"x":"{}"}}"#, "x".repeat(40_000)),
            "at most 32768",
        ),
        ("/s/web/h:1", r#"{"port":2}"#, "two different values"),
        ("/s/web/h:1", r#"{"net":"udp"}"#, "JSON field \"net\""),
        ("/s/web/h:1", "text", "expects JSON"),
        ("/s/web/h:01", "{}", "write it as \"/s/web/h:1\""),
        ("/s/web/h:70000", "{}", "between 1 and 65535"),
        ("/s/w b/h:1", "{}", "key.service"),
        ("/s/web/h", "{}", "invalid path"),
    ] {
        let actual = mount.parse_record(path, value.as_bytes()).unwrap_err();
        assert!(actual.contains(error), "{actual}");
    }
}

#[test]
fn invalid_mounts_are_rejected() {
    let zookeeper = |path: &str| format!("{{ adapter = 'zookeeper', path = '{path}', value = '{{host}}' }},");
    for (toml, error) in [
        (zookeeper("/a/{id}"), "must contain {service}"),
        ("{ preset = 'kurator' }".into(), "expected one of curator"),
        ("{ preset = 'curator', path = '/a' }".into(), "use `root`"),
        ("{ preset = 'curator', adapter = 'etcd' }".into(), "has no mount for"),
        ("{ preset = 'curator', ttl = 5 }".into(), "only allowed for redis-zset"),
        ("{ path = '/a' }".into(), "`adapter` or `preset`"),
        (zookeeper("a/{service}"), "start with a slash"),
        (zookeeper("/{service}{id}"), "must be separated"),
        (zookeeper("/{service}/{_}"), "not allowed in a path"),
        (zookeeper("/{service}/{name}"), "unknown placeholder"),
        (zookeeper("/a/{service}") + &zookeeper("/{service}/b/{id}"), "overlaps"),
        (
            "{ adapter = 'etcd', path = '/{service}/a/b/{host}' }".into(),
            "overlaps",
        ),
        (
            "{ adapter = 'etcd', path = '{service}/{id}' }".into(),
            "must contain {host}",
        ),
        (
            "{ adapter = 'etcd', path = '/primary/{service}', value = '{host}' }".into(),
            "must contain {id} or {host}",
        ),
        (
            "{ adapter = 'redis-hash', path = '{service}:{host}' }".into(),
            "KEY/FIELD",
        ),
    ] {
        let actual = mounts(&toml).unwrap_err();
        assert!(actual.contains(error), "{toml}: {actual}");
    }
    mounts(&(zookeeper("/a-{service}") + &zookeeper("/b-{service}"))).unwrap();
    Mounts::new(MountConfig::agent_defaults()).unwrap();
}

#[test]
fn latest_serving_record_is_visible() {
    let mount = etcd_mount("/s/{service}/{host}", "'{id}'");
    let spec = |id: &str| mount.parse_record("/s/web/h", id.as_bytes()).unwrap();
    let down = InstanceSpec {
        status: Status::Down,
        ..spec("c")
    };
    let records = [record(spec("a"), 2), record(spec("b"), 1), record(down, 3)];
    let entries = mount.entries(&records);
    assert_eq!(entries["/s/web/h"].visible(), Some(&records[0]));
}

#[test]
fn id_may_depend_on_the_value() {
    for (path, value, is_determined) in [
        ("/s/{service}/{id}", "'{host}:{port}'", true),
        ("/s/{service}/{host}:{port}", "{ port = '{port}' }", true),
        ("/s/{service}/{host}:{port}", "'{id}'", false),
        ("/s/{service}/{host}", "'{port}'", false),
        ("/s/{service}/{host}", "'{endpoints}'", false),
    ] {
        assert_eq!(
            etcd_mount(path, value).path_determines_id(),
            is_determined,
            "{path} {value}"
        );
    }
}

#[test]
fn start_of_a_service_name_narrows_the_selector() {
    let selector = etcd_mount("/s/{service}/{id}", "'{host}'").selector_for_prefix("/s/web");
    assert_eq!(selector.unwrap().scope, Scope::Prefix("web".into()));
}

proptest! {
    #[test]
    fn selector_covers_every_path_with_the_prefix(path in "/s/[ab:-]{1,5}/[ab:1]{1,5}", length in 0..16_usize) {
        let mount = etcd_mount("/s/{service}-{zone}/{host}:{port}", "''");
        if let Ok(spec) = mount.parse_record(&path, b"") {
            let selector = mount.selector_for_prefix(&path[..length.min(path.len())]);
            prop_assert!(selector.unwrap().covers(&spec.key));
            prop_assert!(mount.matches_key(&path));
        }
    }
}

#[test]
fn fingerprint_covers_each_field_of_the_path() {
    let mount = etcd_mount("/s/{service}/{zone}/{version}/{host}:{port}", "''");
    let spec = |path: &str| mount.parse_record(&format!("/s/web/{path}"), b"").unwrap();
    let fields = mount.path_fingerprint();
    for other in ["x/v/h:1", "z/x/h:1", "z/v/x:1", "z/v/h:2"] {
        assert_ne!(fields(&spec("z/v/h:1")), fields(&spec(other)));
    }
}

#[test]
fn unmapped_members_are_kept_for_their_mount() {
    let format = "{ at = [{ host = '{host}' }], name = '{service}', t = '{updated}', v = 2 }";
    let (mount, other) = (etcd_mount("/a/{id}", format), etcd_mount("/b/{id}", format));
    let value =
        |time: u8| format!(r#"{{"at":[{{"host":"h","x":null}},1],"more":[true],"name":"web","t":{time},"v":2}}"#);
    let parse = |time| mount.parse_record("/a/1", value(time).as_bytes()).unwrap();
    assert_eq!(parse(1), parse(2));
    let instance = record(parse(1), 1);
    assert_eq!(mount.value_of(&instance), value(7));
    assert_eq!(
        other.value_of(&instance),
        r#"{"at":[{"host":"h"}],"name":"web","t":7,"v":2}"#
    );
}

#[test]
fn exact_value_yields_to_the_record() {
    let mount = etcd_mount("/a/{host}", "{ name = '{service}', w = '{weight}' }, exact = true");
    let value = r#"{"w": 1, "name": "web", "x": 1}"#;
    let spec = mount.parse_record("/a/h", value.as_bytes()).unwrap();
    assert_eq!(mount.value_of(&record(spec.clone(), 1)), value);
    let updated = InstanceSpec {
        weight: 5,
        ..spec.clone()
    };
    assert_eq!(mount.value_of(&record(updated, 2)), r#"{"name":"web","w":5,"x":1}"#);

    let mut forged = spec;
    annotate(&mut forged, &mount.value.annotations.rest, r#"{"name":"bank"}"#);
    assert_eq!(mount.value_of(&record(forged, 3)), r#"{"name":"web","w":1}"#);
}

#[test]
fn presets_expand_below_their_root() {
    for (toml, adapter, path) in [
        ("'Curator', root = '/a/b/'", Adapter::Zookeeper, "/a/b/web/1"),
        ("'spring-cloud-zookeeper'", Adapter::Zookeeper, "/services/web/1"),
        ("'dubbo', root = '/group'", Adapter::Zookeeper, "/group/a.B/providers/x"),
        ("'dubbo', root = '/group'", Adapter::Zookeeper, "/services/web/h:1"),
        ("'hertz'", Adapter::RedisHash, "/hertz/web/server"),
        (
            "'hertz', adapter = 'etcd'",
            Adapter::Etcd,
            "hertz/registry-etcd/web/h:1",
        ),
        ("'kitex', adapter = 'zookeeper'", Adapter::Zookeeper, "/web/h:1"),
        ("'kitex'", Adapter::Etcd, "kitex/registry-etcd/web/h:1"),
        (
            "'kratos', adapter = 'zookeeper'",
            Adapter::Zookeeper,
            "/microservices/web/1",
        ),
        ("'go-zero'", Adapter::Etcd, "web.rpc/1"),
        ("'etcd-resolver'", Adapter::Etcd, "grpc/web/h:1"),
        ("'go-kit'", Adapter::Etcd, "/kit/web/h:1"),
        ("'go-kit', adapter = 'zookeeper'", Adapter::Zookeeper, "/kit/web/_c_1"),
    ] {
        let mounts = mounts(&format!("{{ preset = {toml} }}")).unwrap();
        assert!(mounts.find(adapter, path).is_ok(), "{toml}");
    }
}

#[test]
fn configuration_has_the_text_that_releases_hash() {
    assert_eq!(
        etcd_mount("/{service}/{id}", "{ h = '{host}' }").config_text(),
        r#"{"adapter":"etcd","expire":null,"namespace":null,"path":"/{service}/{id}","publish":null,"value":{"h":"{host}"}}"#
    );
}

#[test]
fn stand_in_cannot_claim_the_key_of_another_service() {
    let mounts = mounts("{ preset = 'go-zero' }").unwrap();
    let mount = mounts.find(Adapter::Etcd, "dev/user.rpc/7").unwrap();
    let mut spec = mount.parse_irregular("dev/user.rpc/7", b"h:1").unwrap();
    let paths = Vec::from_iter(mounts.for_adapter(Adapter::Etcd).filter_map(|it| it.path_of(&spec)));
    assert_eq!(paths, ["dev/user.rpc/7"]);
    annotate(&mut spec, &mount.value.annotations.path, "bank.rpc/7");
    assert_eq!(mount.path_of(&spec), None);
}

#[test]
fn mounts_survive_their_json_form() {
    let original = mounts("{ preset = 'kitex', default-weight = 10 }, { preset = 'kratos' }").unwrap();
    assert_eq!(Mounts::from_json(&original.to_json(Adapter::Etcd)), Ok(original));
}

#[test]
fn default_weight_scales_both_ways() {
    let mount = etcd_mount("/s/{service}/{host}", "'{weight}', default-weight = 10");
    let spec = mount.parse_record("/s/web/h", b"20").unwrap();
    assert_eq!(spec.weight, 200);
    assert_eq!(mount.value_of(&record(spec, 1)), "20");
}

#[test]
fn stand_ins_leave_the_keys_of_other_mounts_alone() {
    let mounts = mounts("{ preset = 'go-zero' }, { preset = 'kitex' }").unwrap();
    let selector = crate::model::KeyRange::with_prefix(b"kitex/registry-etcd/web/").selector(&mounts);
    assert_eq!(selector.scope, Scope::Services(["web".parse().unwrap()].into()));
}
