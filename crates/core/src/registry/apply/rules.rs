//! Sets and clears an operator's rules, and keeps the records' marks in step with them (docs/design/leases.md).

use std::{collections::BTreeSet, sync::Arc};

use super::Applier;
use crate::{
    model::{
        Instance, NODES_SERVICE, Revision, Rule, RuleKind, RuleSpec, RuleTarget, Scope, Selector, Text,
        limits::TIMELINE_NAMES_MAX,
    },
    registry::{Change, ForceReason, Format, InvalidFieldReason, Outcome, Rejection, State, TimelineKind},
};

impl State {
    /// Returns the rules that were set after a revision, oldest first.
    pub fn rules(&self, after: Revision) -> impl Iterator<Item = &Arc<Rule>> {
        self.rules.after(after)
    }

    /// Returns the records in the namespaces and services of a target.
    fn records_around(&self, target: &RuleTarget) -> Vec<Arc<Instance>> {
        let service = target.service.clone();
        let scope = service.map_or(Scope::All, |service| Scope::Services([service].into()));
        let selector = Selector::new(target.namespace.clone(), scope);
        self.select(&selector, None).cloned().collect()
    }
}

impl Applier<'_> {
    pub(super) fn set_rule(
        &mut self,
        spec: &RuleSpec,
        is_forced: bool,
        expected: Option<Revision>,
    ) -> Result<Outcome, Rejection> {
        let (rules, target) = (&self.state.rules, &spec.target);
        let before = rules.get(target).cloned();
        if self.state.format.number < Format::FIFTH || before.as_ref().is_some_and(|before| before.spec == *spec) {
            return Ok(Outcome::DrainChanged { changed: false });
        }
        check_revision(before.as_deref(), expected)?;
        if let Some(limit) = rules.exceeded_limit(target).filter(|_| before.is_none()) {
            let reason = InvalidFieldReason::TooManyRules(limit as u64);
            return Err(Rejection::invalid_field("rule", reason));
        }
        let records = self.state.records_around(target);
        let objection = match target.kind {
            _ if is_forced => None,
            RuleKind::Split => objection_to_split(spec, &records),
            _ if before.is_some() => None,
            _ => objection_to_drain(target, &records),
        };
        if let Some(reason) = objection {
            return Err(Rejection::NeedsForce(Box::new(reason)));
        }
        let takes_share = |record: &Arc<Instance>| record.could_serve() && spec.share_of(&record.spec.version) > 0;
        self.state.revision = self.next_revision();
        Arc::make_mut(&mut self.state.rules).insert(Arc::new(Rule {
            spec: spec.clone(),
            author: self.author.clone(),
            revision: self.state.revision,
            wall_ms: self.wall_ms,
            is_ignored: target.kind == RuleKind::Split && !records.iter().any(takes_share),
        }));
        self.mark_again(records);
        self.note_rule(TimelineKind::RuleSet, spec, before.as_ref().map(|it| &it.spec));
        Ok(Outcome::DrainChanged { changed: true })
    }

    pub(super) fn clear_rule(&mut self, target: &RuleTarget, expected: Option<Revision>) -> Result<Outcome, Rejection> {
        let Some(rule) = self.state.rules.get(target).cloned() else {
            return Ok(Outcome::DrainChanged { changed: false });
        };
        check_revision(Some(&*rule), expected)?;
        self.state.revision = self.next_revision();
        Arc::make_mut(&mut self.state.rules).remove(target);
        self.mark_again(self.state.records_around(target));
        self.note_rule(TimelineKind::RuleCleared, &rule.spec, None);
        Ok(Outcome::DrainChanged { changed: true })
    }

    /// Ignores each split that has lost its last serving instance in this entry, and applies each that has gained its
    /// first. Only this rewrites a service's other records.
    pub(super) fn settle_splits(&mut self) {
        if self.state.rules.is_empty() {
            return;
        }
        let serves = |record: &Option<Arc<Instance>>| record.as_ref().is_some_and(|it| it.serves_share());
        let rules = &self.state.rules;
        let matters = |change: &&Change| match (serves(&change.before), serves(&change.after)) {
            (false, true) => rules.split(&change.key().service_key()).is_some_and(|it| it.is_ignored),
            (before, after) => before != after,
        };
        let services = self
            .changes
            .iter()
            .filter(matters)
            .map(|change| change.key().service_key());
        for service in BTreeSet::from_iter(services) {
            let counts = self.state.summaries.services.get(&service);
            let is_ignored = counts.is_none_or(|counts| counts.serving_shares == 0);
            let Some(split) = self
                .state
                .rules
                .split(&service)
                .filter(|it| it.is_ignored != is_ignored)
            else {
                continue;
            };
            let split = Rule {
                is_ignored,
                ..Rule::clone(split)
            };
            let records = self.state.records_around(&split.spec.target);
            Arc::make_mut(&mut self.state.rules).insert(Arc::new(split));
            self.state.revision = self.next_revision();
            self.mark_again(records);
        }
    }

    /// Rewrites those of the records whose marks the rules have changed, at the current revision.
    fn mark_again(&mut self, records: Vec<Arc<Instance>>) {
        for record in records {
            if self.state.rules.mark(&record.spec, record.marks) != record.marks {
                let spec = record.spec.clone();
                self.put(self.state.revision, spec, record.lease, record.marks, Some(&record));
            }
        }
    }
}

fn check_revision(rule: Option<&Rule>, expected: Option<Revision>) -> Result<(), Rejection> {
    let current = rule.map(|it| it.revision).unwrap_or_default();
    if expected.is_some_and(|expected| expected != current) {
        return Err(Rejection::invalid_field(
            "expected_revision",
            InvalidFieldReason::OtherRule,
        ));
    }
    Ok(())
}

/// A version that nobody has registered is probably a typo.
fn objection_to_split(spec: &RuleSpec, records: &[Arc<Instance>]) -> Option<ForceReason> {
    let is_unknown =
        |version: &&Text| spec.share_of(version) > 0 && records.iter().all(|it| it.spec.version != **version);
    let versions = Vec::from_iter(spec.shares.keys().filter(is_unknown).map(Text::to_string));
    (!versions.is_empty()).then_some(ForceReason::UnknownVersions(versions))
}

fn objection_to_drain(target: &RuleTarget, records: &[Arc<Instance>]) -> Option<ForceReason> {
    if !records.iter().any(|record| target.covers(&record.spec)) {
        return Some(ForceReason::CoversNothing);
    }
    let services =
        records.chunk_by(|a, b| (&a.key().service, &a.key().namespace) == (&b.key().service, &b.key().namespace));
    let emptied = Vec::from_iter(services.filter(|service| {
        // A version without a share would take over, but it may be one that was rolled back.
        let mut serving = service.iter().filter(|record| record.is_serving()).peekable();
        let is_called = serving
            .peek()
            .is_some_and(|it| it.key().service.as_str() != NODES_SERVICE);
        is_called && serving.all(|record| target.covers(&record.spec))
    }));
    let name = |service: &&[Arc<Instance>]| format!("{}/{}", service[0].key().namespace, service[0].key().service);
    (!emptied.is_empty()).then(|| ForceReason::Empties {
        services: emptied.iter().take(TIMELINE_NAMES_MAX).map(name).collect(),
        count: emptied.len() as u64,
    })
}
