//! Selectors, which determine the instances that a list returns or a watch reports.

use std::{collections::BTreeSet, sync::Arc};

use super::{Instance, InstanceKey, Namespace, ServiceName, ServicePattern, limits::TAGS_MAX};

/// The number of compared bytes that count as one unit of [`Selector::cost`].
const COMPARED_BYTES_PER_COST: usize = 512;
const COMPARISONS_PER_COST: usize = 4;
/// The approximate worst-case number of comparisons needed to look up a value in a condition's set of values.
const COMPARISONS_PER_LOOKUP: usize = 24;

/// The services that a selector covers.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Scope {
    Services(BTreeSet<ServiceName>),
    /// The services whose names start with this non-empty prefix.
    Prefix(String),
    All,
}

/// The instance field that a [`Match`] tests.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum MatchField {
    Zone,
    Region,
    Version,
    Status,
    /// Any of the instance's tags.
    Tag,
    /// The name of any of the instance's ports.
    Port,
    /// The canonical address of the instance or of any of its ports.
    Address,
    /// The metadata value with the given key (`metadata.KEY` in the API).
    Metadata(String),
    /// The service's name, if one of the patterns covers it. Only a node adds this condition, for its caller's grants.
    ServiceWithin(Arc<[ServicePattern]>),
}

/// The operator of a selector condition, applied to the values of one instance field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum MatchOp {
    /// At least one of the field's values is in the set.
    In(BTreeSet<String>),
    /// None of the field's values is in the set. Also matches if the field has no values.
    NotIn(BTreeSet<String>),
    /// The field has a value that isn't empty.
    Exists,
}

/// A condition on one field of an instance.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Match {
    pub field: MatchField,
    pub op: MatchOp,
}

/// The conditions that an instance must meet to be listed or watched.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Selector {
    /// The namespace to select, or `None` for all namespaces.
    pub namespace: Option<Namespace>,
    pub scope: Scope,
    /// True to select only instances that are up and have a weight above 0.
    pub serving: bool,
    /// Further conditions, all of which must hold.
    pub matches: Vec<Match>,
}

impl Selector {
    /// Estimates the memory used by the selector's service names and match values.
    pub fn estimated_bytes(&self) -> usize {
        const TEXT_OVERHEAD_BYTES: usize = 64;
        let services = match &self.scope {
            Scope::Services(names) => Some(names.iter().map(ServiceName::as_str)),
            Scope::Prefix(_) | Scope::All => None,
        };
        let values = self.matches.iter().filter_map(|condition| match &condition.op {
            MatchOp::In(values) | MatchOp::NotIn(values) => Some(values),
            MatchOp::Exists => None,
        });
        let texts = services
            .into_iter()
            .flatten()
            .chain(values.flatten().map(String::as_str));
        texts.map(|text| text.len() + TEXT_OVERHEAD_BYTES).sum()
    }

    /// Returns a selector for all instances in the namespace and scope.
    pub fn new(namespace: Option<Namespace>, scope: Scope) -> Self {
        Self {
            namespace,
            scope,
            serving: false,
            matches: Vec::new(),
        }
    }

    /// Returns true if the key is within the selector's namespace and scope. Unlike [`Self::selects`], this doesn't
    /// need the record.
    pub fn covers(&self, key: &InstanceKey) -> bool {
        self.namespace
            .as_ref()
            .is_none_or(|namespace| *namespace == key.namespace)
            && match &self.scope {
                Scope::Services(names) => names.contains(&key.service),
                Scope::Prefix(prefix) => key.service.as_str().starts_with(prefix.as_str()),
                Scope::All => true,
            }
    }

    /// Returns true if the selector has been narrowed to grants that don't cover the key.
    pub fn is_denied(&self, key: &InstanceKey) -> bool {
        let denies = |it: &Match| matches!(&it.field, MatchField::ServiceWithin(patterns) if !is_within(patterns, key));
        self.matches.iter().any(denies)
    }

    /// Returns true if the scope is empty.
    pub fn covers_nothing(&self) -> bool {
        matches!(&self.scope, Scope::Services(names) if names.is_empty())
    }

    /// Estimates the worst-case running time of [`Self::selects`], in units of about 50 ns.
    pub fn cost(&self) -> usize {
        self.match_cost().for_tag_count(TAGS_MAX)
    }

    /// Like [`Self::cost`], for records whose number of tags is known.
    pub fn match_cost(&self) -> MatchCost {
        let (mut fixed, mut comparisons_per_tag) = (1, 0);
        for Match { field, op } in &self.matches {
            match field {
                MatchField::ServiceWithin(patterns) => fixed += patterns.len(),
                MatchField::Tag => comparisons_per_tag += op.comparisons(),
                MatchField::Port | MatchField::Address => fixed += 4 * op.comparisons(),
                _ => {
                    let by_size = op.compared_bytes() / COMPARED_BYTES_PER_COST;
                    fixed += 1 + by_size.max(op.comparisons() / COMPARISONS_PER_COST);
                }
            }
        }
        MatchCost {
            fixed,
            comparisons_per_tag,
        }
    }

    /// Returns true if the instance meets all conditions.
    pub fn selects(&self, instance: &Instance) -> bool {
        self.covers(instance.key())
            && (!self.serving || instance.is_serving())
            && self.matches.iter().all(|m| m.matches(instance))
    }

    /// Like [`Self::selects`], but ignores `serving` and the conditions on the status.
    pub fn selects_with_any_status(&self, instance: &Instance) -> bool {
        let holds = |condition: &Match| condition.field == MatchField::Status || condition.matches(instance);
        self.covers(instance.key()) && self.matches.iter().all(holds)
    }
}

/// The [cost](Selector::cost) of matching a record, as a function of its number of tags.
#[derive(Clone, Copy, Debug)]
pub struct MatchCost {
    fixed: usize,
    comparisons_per_tag: usize,
}

impl MatchCost {
    pub fn for_tag_count(self, count: usize) -> usize {
        self.fixed + count.max(1) * self.comparisons_per_tag / COMPARISONS_PER_COST
    }
}

impl MatchOp {
    /// Estimates the number of comparisons needed to test one value.
    fn comparisons(&self) -> usize {
        match self {
            Self::In(values) | Self::NotIn(values) => values.len().clamp(1, COMPARISONS_PER_LOOKUP),
            Self::Exists => 1,
        }
    }

    /// Estimates the number of bytes that must be compared to test one value. Assumes the worst case, in which the
    /// values differ only in their last byte.
    fn compared_bytes(&self) -> usize {
        let (Self::In(values) | Self::NotIn(values)) = self else {
            return 0;
        };
        values.iter().map(String::len).max().unwrap_or(0) * self.comparisons()
    }
}

fn is_within(patterns: &[ServicePattern], key: &InstanceKey) -> bool {
    patterns
        .iter()
        .any(|it| it.covers_service(Some(&key.namespace), &key.service))
}

impl Match {
    fn matches(&self, instance: &Instance) -> bool {
        match &self.op {
            MatchOp::In(values) => self.any_value(instance, |v| values.contains(v)),
            MatchOp::NotIn(values) => !self.any_value(instance, |v| values.contains(v)),
            MatchOp::Exists => self.any_value(instance, |v| !v.is_empty()),
        }
    }

    fn any_value(&self, instance: &Instance, predicate: impl Fn(&str) -> bool) -> bool {
        let spec = &instance.spec;
        match &self.field {
            MatchField::ServiceWithin(patterns) => {
                is_within(patterns, &spec.key) && predicate(spec.key.service.as_str())
            }
            MatchField::Zone => predicate(&spec.zone),
            MatchField::Region => predicate(&spec.region),
            MatchField::Version => predicate(&spec.version),
            MatchField::Status => predicate(instance.status().name()),
            MatchField::Tag => spec.tags.iter().any(|tag| predicate(tag)),
            MatchField::Port => spec.ports.iter().any(|port| predicate(&port.name)),
            MatchField::Address => spec.hosts().any(|host| predicate(&host)),
            MatchField::Metadata(key) => spec.metadata.get(key).is_some_and(|value| predicate(value)),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::OnceLock;

    use super::*;
    use crate::model::{Incarnation, InstanceId, InstanceSpec, Port, Revision, Status};

    fn instance() -> Instance {
        let port = |name: &str| Port {
            name: name.into(),
            number: 8080,
            protocol: Default::default(),
            address: Default::default(),
        };
        Instance {
            spec: InstanceSpec {
                key: InstanceKey::new(
                    Namespace::default(),
                    ServiceName::parse("api-v2").unwrap(),
                    InstanceId::parse("1").unwrap(),
                ),
                address: "10.0.0.7".into(),
                ports: [port("http"), port("grpc"), port("")].into(),
                weight: 100,
                region: "eu".into(),
                zone: "a".into(),
                version: Default::default(),
                tags: ["blue", "canary"].into_iter().collect(),
                metadata: [("team", "x"), ("empty", "")].into_iter().collect(),
                status: Status::Up,
                incarnation: Incarnation(0),
                annotations: Default::default(),
            },
            lease: None,
            create_revision: Revision(1),
            mod_revision: Revision(1),
            registered_at_ms: 0,
            updated_at_ms: 0,
            marks: Default::default(),
            encoded: OnceLock::new(),
        }
    }

    fn select_all() -> Selector {
        Selector {
            namespace: None,
            scope: Scope::All,
            serving: false,
            matches: Vec::new(),
        }
    }

    fn set(values: &[&str]) -> BTreeSet<String> {
        values.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn selector_filters_by_namespace_and_scope() {
        let instance = instance();
        let names = |names: &[&str]| {
            let names = names.iter().map(|name| ServiceName::parse(name).unwrap());
            Scope::Services(names.collect())
        };
        let cases = [
            (None, Scope::All, true),
            (Some("default"), Scope::All, true),
            (Some("other"), Scope::All, false),
            (None, names(&["web", "api-v2"]), true),
            (None, names(&["api"]), false),
            (None, Scope::Prefix("api-".into()), true),
            (None, Scope::Prefix("api.".into()), false),
            (Some("other"), Scope::Prefix("api-".into()), false),
        ];
        for (namespace, scope, covered) in cases {
            let selector = Selector {
                namespace: namespace.map(|name| Namespace::parse(name).unwrap()),
                scope,
                ..select_all()
            };
            assert_eq!(selector.covers(instance.key()), covered, "{selector:?}");
            assert_eq!(selector.selects(&instance), covered, "{selector:?}");
        }
    }

    #[test]
    fn serving_requires_status_up_and_nonzero_weight() {
        let selector = Selector {
            serving: true,
            ..select_all()
        };
        let mut instance = instance();
        assert!(selector.selects(&instance));
        instance.spec.weight = 0;
        assert!(!selector.selects(&instance));
        instance.spec.weight = 1;
        for status in [Status::Starting, Status::Draining, Status::Down] {
            instance.spec.status = status;
            assert!(!selector.selects(&instance), "{status:?}");
            assert!(select_all().selects(&instance), "{status:?}");
        }
    }

    #[test]
    fn match_operators_apply_to_each_field() {
        use MatchField::{Metadata, Port, Region, Status, Tag, Version, Zone};
        use MatchOp::{Exists, In, NotIn};
        let team = || Metadata("team".into());
        let cases = [
            (Zone, In(set(&["b", "a"])), true),
            (Zone, In(set(&["b"])), false),
            (Zone, NotIn(set(&["b"])), true),
            (Region, In(set(&["eu"])), true),
            (Region, NotIn(set(&["eu", "us"])), false),
            (Version, Exists, false),
            (Version, NotIn(set(&["1"])), true),
            (Version, In(set(&[""])), true),
            (Status, In(set(&["UP"])), true),
            (Status, In(set(&["DOWN", "DRAINING"])), false),
            (Tag, In(set(&["blue"])), true),
            (Tag, In(set(&["red", "canary"])), true),
            (Tag, NotIn(set(&["red"])), true),
            (Tag, NotIn(set(&["red", "blue"])), false),
            (Tag, Exists, true),
            (Port, In(set(&["grpc"])), true),
            (Port, NotIn(set(&["grpc"])), false),
            (Port, In(set(&["admin"])), false),
            (Port, Exists, true),
            (team(), In(set(&["x"])), true),
            (team(), NotIn(set(&["x"])), false),
            (team(), Exists, true),
            (Metadata("empty".into()), Exists, false),
            (Metadata("empty".into()), In(set(&[""])), true),
            (Metadata("none".into()), Exists, false),
            (Metadata("none".into()), In(set(&[""])), false),
            (Metadata("none".into()), NotIn(set(&["x"])), true),
        ];
        for (field, op, selected) in cases {
            let selector = Selector {
                matches: vec![Match { field, op }],
                ..select_all()
            };
            assert_eq!(selector.selects(&instance()), selected, "{selector:?}");
        }
    }

    #[test]
    fn instance_must_satisfy_all_matches() {
        let zone = Match {
            field: MatchField::Zone,
            op: MatchOp::In(set(&["a"])),
        };
        let tag = Match {
            field: MatchField::Tag,
            op: MatchOp::In(set(&["red"])),
        };
        let selector = |matches| Selector {
            matches,
            ..select_all()
        };
        assert!(selector(vec![zone.clone()]).selects(&instance()));
        assert!(!selector(vec![zone, tag]).selects(&instance()));
    }

    #[test]
    fn long_values_cost_more() {
        let cost = |count: usize, len: usize| {
            let field = MatchField::Metadata("team".into());
            let op = MatchOp::NotIn((0..count).map(|number| format!("{number:0len$}")).collect());
            let matches = vec![Match { field, op }];
            Selector {
                matches,
                ..select_all()
            }
            .cost()
        };
        assert_eq!([cost(3, 20), cost(1, 4_096), cost(256, 4_096)], [2, 10, 194]);
    }

    #[test]
    fn each_tag_is_compared_with_many_values() {
        let cost = |count: usize| {
            let op = MatchOp::NotIn((0..count).map(|number| number.to_string()).collect());
            Selector {
                matches: vec![Match {
                    field: MatchField::Tag,
                    op,
                }],
                ..select_all()
            }
            .cost()
        };
        assert_eq!([cost(1), cost(256)], [17, 385]);
    }
}
