//! The model of an operator's rules. After each change, it computes the marks of all records again.

use std::collections::{BTreeMap, BTreeSet};

use roster_core::{
    model::{Author, InstanceKey, InstanceSpec, LeaseTime, Marks, RuleKind, RuleSpec, RuleTarget},
    registry::{ForceReason, Outcome, Rejection, TimelineKind},
};

use super::NaiveModel;

#[derive(Clone, Default)]
pub(super) struct NaiveRules {
    /// Each rule, and whether it is ignored.
    all: Vec<(RuleSpec, bool)>,
    pub(super) remembered_weights: BTreeMap<InstanceKey, (u32, LeaseTime)>,
}

impl NaiveRules {
    pub(super) fn marks(&self, spec: &InstanceSpec, marks: Marks) -> Marks {
        let covering = || self.all.iter().filter(|(rule, _)| rule.target.covers(spec));
        let draining = covering().filter(|(rule, is_ignored)| !is_ignored && rule.share_of(&spec.version) == 0);
        let rule = draining.map(|(rule, _)| rule.target.kind).min();
        Marks {
            drained: marks.has_own_drain() || rule.is_some(),
            rule: rule.filter(|_| !marks.has_own_drain()),
            share: covering().map(|(rule, _)| rule.share_of(&spec.version)).sum(),
            ..marks
        }
    }
}

impl NaiveModel {
    pub(super) fn set_rule(&mut self, spec: &RuleSpec, force: bool, author: &Author) -> Result<Outcome, Rejection> {
        if self.format < 5 || self.rules.all.iter().any(|(rule, _)| rule == spec) {
            return Ok(Outcome::DrainChanged { changed: false });
        }
        if let Some(reason) = self.objection(spec).filter(|_| !force) {
            return Err(Rejection::NeedsForce(reason.into()));
        }
        self.rules.all.retain(|(rule, _)| rule.target != spec.target);
        self.rules.all.push((spec.clone(), self.is_ignored(spec)));
        self.mark_all();
        self.record_rule(TimelineKind::RuleSet, spec, author);
        Ok(Outcome::DrainChanged { changed: true })
    }

    pub(super) fn clear_rule(&mut self, target: &RuleTarget, author: &Author) -> Outcome {
        let index = self.rules.all.iter().position(|(rule, _)| rule.target == *target);
        if let Some(index) = index {
            let (rule, _) = self.rules.all.remove(index);
            self.mark_all();
            self.record_rule(TimelineKind::RuleCleared, &rule, author);
        }
        Outcome::DrainChanged {
            changed: index.is_some(),
        }
    }

    pub(super) fn settle_splits(&mut self) {
        self.rules
            .all
            .sort_by_key(|(rule, _)| (rule.target.namespace.clone(), rule.target.service.clone()));
        for index in 0..self.rules.all.len() {
            let is_ignored = self.is_ignored(&self.rules.all[index].0);
            if std::mem::replace(&mut self.rules.all[index].1, is_ignored) != is_ignored {
                self.mark_all();
            }
        }
    }

    fn is_ignored(&self, rule: &RuleSpec) -> bool {
        let mut covered = self.records.values().filter(|it| rule.target.covers(&it.spec));
        rule.target.kind == RuleKind::Split
            && !covered.any(|it| it.could_serve() && rule.share_of(&it.spec.version) > 0)
    }

    fn mark_all(&mut self) {
        let outdated = self
            .records
            .values()
            .filter(|it| self.rules.marks(&it.spec, it.marks) != it.marks);
        self.update_marks(&Vec::from_iter(outdated.map(|it| it.key().clone())), |_| {});
    }

    fn objection(&self, rule: &RuleSpec) -> Option<ForceReason> {
        let (covered, others): (Vec<_>, Vec<_>) = self.records.values().partition(|it| rule.target.covers(&it.spec));
        if rule.target.kind == RuleKind::Split {
            let unknown = rule
                .shares
                .iter()
                .filter(|(version, share)| **share > 0 && covered.iter().all(|it| it.spec.version != **version));
            let unknown = Vec::from_iter(unknown.map(|(version, _)| version.to_string()));
            return (!unknown.is_empty()).then_some(ForceReason::UnknownVersions(unknown));
        }
        if covered.is_empty() {
            return Some(ForceReason::CoversNothing);
        }
        let [lose, keep] = [covered, others].map(|records| {
            let serving = records.into_iter().filter(|it| it.is_serving());
            BTreeSet::from_iter(serving.map(|it| format!("{}/{}", it.key().namespace, it.key().service)))
        });
        let services = Vec::from_iter(&lose - &keep);
        let count = services.len() as u64;
        (count > 0).then_some(ForceReason::Empties { services, count })
    }
}
