//! Restores an operator's rules and weights.

use std::sync::Arc;

use super::{InvalidSnapshot, StateBuilder, ValidationResult};
use crate::{
    model::{InstanceKey, LeaseTime, Rule},
    registry::{
        Format,
        drains::{DRAIN_RETENTION, REMEMBERED_DRAINS_MAX},
    },
};

impl StateBuilder {
    pub(super) fn add_rule(&mut self, rule: Arc<Rule>) -> ValidationResult {
        let (state, target) = (&mut self.state, &rule.spec.target);
        ensure!(state.format.number >= Format::FIFTH, "a rule needs log format 5");
        let in_order = state.rules.last_revision() < rule.revision && rule.revision <= state.revision;
        let is_new = state.rules.get(target).is_none() && state.rules.exceeded_limit(target).is_none();
        ensure!(
            in_order && is_new,
            "the rule `{}` is out of order, or exceeds a limit",
            rule.spec
        );
        Arc::make_mut(&mut state.rules).insert(rule);
        Ok(())
    }

    pub(super) fn add_weight(&mut self, key: InstanceKey, weight: u32, expires_at: LeaseTime) -> ValidationResult {
        let state = &mut self.state;
        let in_order = self.last_weight_key.as_ref().is_none_or(|last| *last < key);
        let fits = state.weights.remembered_count() < REMEMBERED_DRAINS_MAX;
        ensure!(
            in_order && fits,
            "the weight of {key} is out of order, or exceeds a limit"
        );
        let is_valid = state.instance(&key).is_none() && expires_at <= state.clock.after(DRAIN_RETENTION);
        ensure!(
            is_valid,
            "the remembered weight of {key} has a record, or expires too late"
        );
        state.weights.insert(&key, weight, Some(expires_at));
        self.last_weight_key = Some(key);
        Ok(())
    }

    pub(super) fn check_marks(&self) -> ValidationResult {
        for record in self.state.instances() {
            let agrees = self.state.rules.mark(&record.spec, record.marks) == record.marks;
            ensure!(agrees, "instance {} contradicts the rules", record.key());
        }
        Ok(())
    }
}
