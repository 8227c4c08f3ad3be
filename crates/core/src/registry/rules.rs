//! The table of an operator's rules, and the marks that they give a record (docs/design/leases.md).

use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
};

use foldhash::fast::RandomState;

use crate::model::{
    InstanceSpec, Marks, Revision, Rule, RuleKind, RuleTarget, ServiceKey, Text,
    limits::{RULES_MAX, RULES_PER_SERVICE_MAX},
};

/// A registration only looks up its own service, addresses and zone, however many rules there are. Nothing iterates
/// over the hash maps.
#[derive(Clone, Debug, Default)]
pub(super) struct Rules {
    by_revision: BTreeMap<Revision, Arc<Rule>>,
    by_service: HashMap<ServiceKey, Vec<Arc<Rule>>, RandomState>,
    /// The rules that name no service.
    by_value: HashMap<Text, Vec<Arc<Rule>>, RandomState>,
    /// The number of rules for all namespaces. They have a limit of their own, so that no team can block a host's drain.
    cluster_wide: usize,
}

impl RuleTarget {
    pub(super) fn service_key(&self) -> Option<ServiceKey> {
        self.namespace.clone().zip(self.service.clone())
    }
}

impl Rules {
    pub(super) fn is_empty(&self) -> bool {
        self.by_revision.is_empty()
    }

    pub(super) fn last_revision(&self) -> Revision {
        self.by_revision.keys().next_back().copied().unwrap_or_default()
    }

    pub(super) fn after(&self, revision: Revision) -> impl Iterator<Item = &Arc<Rule>> {
        self.by_revision.range(revision.next()..).map(|(_, rule)| rule)
    }

    fn of_service(&self, service: &ServiceKey) -> &[Arc<Rule>] {
        self.by_service.get(service).map_or(&[], Vec::as_slice)
    }

    fn with_value(&self, value: &str) -> &[Arc<Rule>] {
        self.by_value.get(value).map_or(&[], Vec::as_slice)
    }

    pub(super) fn get(&self, target: &RuleTarget) -> Option<&Arc<Rule>> {
        let candidates = match target.service_key() {
            Some(service) => self.of_service(&service),
            None => self.with_value(target.value_without_port()),
        };
        candidates.iter().find(|rule| rule.spec.target == *target)
    }

    pub(super) fn split(&self, service: &ServiceKey) -> Option<&Arc<Rule>> {
        let mut rules = self.of_service(service).iter();
        rules.find(|rule| rule.spec.target.kind == RuleKind::Split)
    }

    /// Returns the limit that one more rule with this target would exceed.
    pub(super) fn exceeded_limit(&self, target: &RuleTarget) -> Option<usize> {
        let of_service = target.service_key().map_or(0, |it| self.of_service(&it).len());
        let of_kind = match target.namespace {
            Some(_) => self.by_revision.len() - self.cluster_wide,
            None => self.cluster_wide,
        };
        let counts = [(of_kind, RULES_MAX), (of_service, RULES_PER_SERVICE_MAX)];
        counts
            .into_iter()
            .find(|(count, limit)| count >= limit)
            .map(|(_, limit)| limit)
    }

    /// Adds a rule, or replaces the one with the same target.
    pub(super) fn insert(&mut self, rule: Arc<Rule>) {
        let target = &rule.spec.target;
        self.remove(target);
        let group = match target.service_key() {
            Some(service) => self.by_service.entry(service).or_default(),
            None => self.by_value.entry(target.value_without_port().into()).or_default(),
        };
        group.push(Arc::clone(&rule));
        self.cluster_wide += usize::from(target.namespace.is_none());
        self.by_revision.insert(rule.revision, rule);
    }

    pub(super) fn remove(&mut self, target: &RuleTarget) {
        let Some(revision) = self.get(target).map(|rule| rule.revision) else {
            return;
        };
        self.by_revision.remove(&revision);
        self.cluster_wide -= usize::from(target.namespace.is_none());
        let is_emptied = |group: &mut Vec<Arc<Rule>>| {
            group.retain(|rule| rule.revision != revision);
            group.is_empty()
        };
        if let Some(service) = target.service_key() {
            if self.by_service.get_mut(&service).is_some_and(is_emptied) {
                self.by_service.remove(&service);
            }
        } else if self
            .by_value
            .get_mut(target.value_without_port())
            .is_some_and(is_emptied)
        {
            self.by_value.remove(target.value_without_port());
        }
    }

    /// Returns `marks` with the effects of the present rules in place of earlier ones.
    pub(super) fn mark(&self, spec: &InstanceSpec, marks: Marks) -> Marks {
        let (mut kind, mut share) = (None::<RuleKind>, 0);
        let mut apply = |rules: &[Arc<Rule>]| {
            for rule in rules.iter().filter(|rule| rule.spec.target.covers(spec)) {
                let (own_kind, own_share) = (rule.spec.target.kind, rule.spec.share_of(&spec.version));
                share += own_share;
                if own_share == 0 && !rule.is_ignored && kind.is_none_or(|kind| own_kind < kind) {
                    kind = Some(own_kind);
                }
            }
        };
        if !self.by_service.is_empty() {
            apply(self.of_service(&spec.key.service_key()));
        }
        if !self.by_value.is_empty() {
            apply(self.with_value(&spec.zone));
            spec.hosts().for_each(|host| apply(self.with_value(&host)));
        }
        Marks {
            drained: marks.has_own_drain() || kind.is_some(),
            rule: kind.filter(|_| !marks.has_own_drain()),
            share,
            ..marks
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::{Author, Namespace, RuleSpec};

    #[test]
    fn rules_of_teams_cannot_block_the_drain_of_a_host() {
        let target = |namespace, number: usize| RuleTarget {
            namespace,
            service: None,
            kind: RuleKind::Zone,
            value: number.to_string().into(),
        };
        let mut rules = Rules::default();
        for number in 0..RULES_MAX {
            let spec = RuleSpec {
                target: target(Some(Namespace::default()), number),
                shares: BTreeMap::new(),
                reason: Text::new(),
            };
            rules.insert(Arc::new(Rule {
                spec,
                author: Author::NONE.clone(),
                revision: rules.last_revision().next(),
                wall_ms: 0,
                is_ignored: false,
            }));
        }
        let of_team = target(Some(Namespace::default()), RULES_MAX);
        assert_eq!(rules.exceeded_limit(&of_team), Some(RULES_MAX));
        assert_eq!(rules.exceeded_limit(&target(None, RULES_MAX)), None);
    }
}
