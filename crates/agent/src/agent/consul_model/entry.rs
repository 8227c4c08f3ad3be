//! An instance as Consul's clients see it. The record takes precedence over its annotation, so that an operator's
//! changes show.

use std::{collections::BTreeMap, net::IpAddr};

use super::{
    annotation::{Annotation, CheckState, CheckStatus, Extras, Node, Weights},
    names::{AGENT_NODE_ID, NODES_SERVICE},
};
use crate::{
    health_check::REASON_KEY,
    model::{Instance, Load, Status, Text, annotations::EXPIRED},
};

/// A borrowed [`Node`].
#[derive(Clone, Copy, Debug)]
pub(in crate::agent) struct NodeRef<'a> {
    pub(in crate::agent) name: &'a str,
    pub(in crate::agent) address: &'a str,
    pub(in crate::agent) id: &'a str,
    pub(in crate::agent) tagged_addresses: &'a BTreeMap<String, String>,
    pub(in crate::agent) metadata: &'a BTreeMap<String, String>,
}

impl<'a> NodeRef<'a> {
    pub(in crate::agent) fn new(name: &'a str, address: &'a str) -> Self {
        static EMPTY: BTreeMap<String, String> = BTreeMap::new();
        Self {
            name,
            address,
            id: "",
            tagged_addresses: &EMPTY,
            metadata: &EMPTY,
        }
    }
}

impl<'a> From<&'a Node> for NodeRef<'a> {
    fn from(
        Node {
            name,
            address,
            id,
            tagged_addresses,
            metadata,
        }: &'a Node,
    ) -> Self {
        Self {
            name,
            address,
            id,
            tagged_addresses,
            metadata,
        }
    }
}

/// A record with its annotation. Instances of other protocols have none.
#[derive(Clone, Copy, Debug)]
pub(in crate::agent) struct Entry<'a> {
    pub(in crate::agent) instance: &'a Instance,
    pub(in crate::agent) annotation: Option<&'a Annotation>,
}

impl<'a> Entry<'a> {
    /// Returns the node's name and the service's id. Without an annotation, they come from an id of the form `ID:HOST`.
    /// For any other id, such as `10.0.0.7:8080`, the node is named after the address that clients see. Changing that
    /// address then moves the instance to another node, instead of changing the address of an existing node.
    pub(in crate::agent) fn node_and_id(self) -> (&'a str, &'a str) {
        if let Some(annotation) = self.annotation {
            return (&annotation.node.name, &annotation.id);
        }
        let id = self.instance.key().id.as_str();
        let is_number = |text: &str| text.parse::<u16>().is_ok();
        // The further workers of a server have ids such as `10.0.0.7:8080-2`.
        let is_port = |text: &str| {
            is_number(text)
                || text
                    .split_once('-')
                    .is_some_and(|(a, b)| is_number(a) && b.parse::<u32>().is_ok())
        };
        match id.rsplit_once(':') {
            Some((id, host)) if !is_port(host) => (host, id),
            _ => (self.instance.spec.host(), id),
        }
    }

    pub(in crate::agent) fn id(self) -> &'a str {
        self.node_and_id().1
    }

    pub(in crate::agent) fn name(self) -> &'a str {
        self.annotation
            .map_or(self.instance.key().service.as_str(), |it| &it.name)
    }

    pub(in crate::agent) fn node(self) -> NodeRef<'a> {
        match self.annotation {
            Some(annotation) => (&annotation.node).into(),
            None => NodeRef::new(self.node_and_id().0, self.instance.spec.host()),
        }
    }

    pub(in crate::agent) fn is_external(self) -> bool {
        self.annotation.is_some_and(|it| it.is_external)
    }

    /// Returns true for a copy that `roster import` has made. The catalog's own records are permanent.
    pub(in crate::agent) fn is_imported(self) -> bool {
        self.is_external() && self.instance.lease.is_some()
    }

    /// Returns true if the record stands for a node, and not for a service.
    pub(in crate::agent) fn is_node(self) -> bool {
        self.annotation
            .is_some_and(|it| it.name == NODES_SERVICE && (it.is_external || it.id == AGENT_NODE_ID))
    }

    /// Returns true if the record has outlived its agent.
    pub(in crate::agent) fn is_expired(self) -> bool {
        self.instance.spec.annotations.get(EXPIRED).is_some()
    }

    /// Returns true if two versions of a record differ at most in their health.
    pub(in crate::agent) fn is_same_in_catalog(self, other: Self) -> bool {
        let fields = |entry: Self| {
            let spec = &entry.instance.spec;
            let annotation = entry
                .annotation
                .map(|it| (&it.name, &it.node, &it.extras, it.uses_node_address));
            (
                &spec.address,
                &spec.ports,
                (spec.weight, &spec.version, &spec.zone, entry.instance.marks.share),
                entry.tags(),
                entry.metadata(),
                annotation,
            )
        };
        fields(self) == fields(other)
    }

    pub(in crate::agent) fn extras(self) -> Option<&'a Extras> {
        self.annotation.map(|it| &it.extras)
    }

    /// Returns the registered tags in their order, except those that were removed, followed by those that were added.
    pub(in crate::agent) fn tags(self) -> Vec<&'a str> {
        let recorded = &self.instance.spec.tags;
        let mut tags = Vec::with_capacity(recorded.len());
        if let Some(annotation) = self.annotation {
            for (position, tag) in annotation.tags.iter().enumerate() {
                let is_recorded = recorded.binary_search_by_key(&tag.as_str(), Text::as_str).is_ok();
                if is_recorded || annotation.unrecorded_tags.contains(&position) {
                    tags.push(tag.as_str());
                }
            }
        }
        let registered = tags.len();
        for tag in recorded.iter().map(Text::as_str) {
            if !tags[..registered].contains(&tag) {
                tags.push(tag);
            }
        }
        tags
    }

    /// Returns true if the entry has the tag, ignoring case.
    pub(in crate::agent) fn has_tag(self, tag: &str) -> bool {
        if self.instance.spec.tags.iter().any(|own| own.eq_ignore_ascii_case(tag)) {
            return true;
        }
        let Some(annotation) = self.annotation else {
            return false;
        };
        let mut unrecorded = (annotation.unrecorded_tags.iter()).filter_map(|position| annotation.tags.get(*position));
        unrecorded.any(|own| own.eq_ignore_ascii_case(tag))
    }

    pub(in crate::agent) fn metadata(self) -> Vec<(&'a str, &'a str)> {
        let recorded = &self.instance.spec.metadata;
        let visible = recorded.iter().filter(|(key, _)| key != REASON_KEY);
        let mut entries: Vec<_> = visible.map(|(key, value)| (key.as_str(), value.as_str())).collect();
        for (key, value) in self.annotation.into_iter().flat_map(|it| &it.metadata) {
            if key == REASON_KEY || recorded.get(key).is_none() {
                entries.push((key, value));
            }
        }
        entries
    }

    pub(in crate::agent) fn weights(self) -> Weights {
        Weights::of_record(self.instance.spec.weight, self.extras().and_then(|it| it.weights))
    }

    /// Returns the weight during a warning, on Roster's scale. Consul's lowest one must not raise a weight below it.
    pub(in crate::agent) fn warning_weight(self) -> u32 {
        let weight = self.instance.spec.weight;
        if weight < Weights::FACTOR {
            return weight;
        }
        self.weights().warning.saturating_mul(Weights::FACTOR)
    }

    /// Returns the weight for the current health, on Roster's scale but without its limit.
    fn effective_weight(self) -> u32 {
        match self.weights() {
            _ if self.status() == CheckStatus::Warning => self.warning_weight(),
            weights if weights.exceeds_record() => weights.passing.saturating_mul(Weights::FACTOR),
            _ => self.instance.spec.weight,
        }
    }

    pub(in crate::agent) fn load(self) -> Load<'a> {
        Load {
            weight: self.effective_weight(),
            ..self.instance.load()
        }
    }

    /// Returns the worst status of [`Self::checks`].
    pub(in crate::agent) fn status(self) -> CheckStatus {
        if !self.instance.is_serving() {
            CheckStatus::Critical
        } else if self.stored_checks().any(|check| check.status == CheckStatus::Warning) {
            CheckStatus::Warning
        } else {
            CheckStatus::Passing
        }
    }

    pub(in crate::agent) fn stored_checks(self) -> impl Iterator<Item = &'a CheckState<'static>> {
        self.annotation.into_iter().flat_map(|it| &it.checks)
    }

    /// Returns the checks of the node and of the service. One is critical exactly if the instance isn't serving.
    pub(in crate::agent) fn checks(self) -> Vec<CheckState<'a>> {
        let mut checks = Vec::new();
        checks.extend((!self.is_external()).then(|| CheckState::serf_health(self.is_expired())));
        for mut check in self.stored_checks().map(CheckState::borrowed) {
            if check.status == CheckStatus::Critical && self.instance.is_serving() {
                check.status = CheckStatus::Passing;
            }
            checks.push(check);
        }
        let is_explained = match self.instance.status() {
            _ if self.instance.is_serving() => self.annotation.is_some(),
            Status::Draining => checks.iter().any(|check| check.kind == CheckState::MAINTENANCE_KIND),
            _ => checks.iter().any(|check| check.status == CheckStatus::Critical),
        };
        checks.extend((!is_explained).then(|| self.status_check()));
        checks
    }

    /// Describes the status of the record as a check.
    fn status_check(self) -> CheckState<'a> {
        let output = match self.instance.status() {
            _ if self.instance.is_serving() => "",
            Status::Up => "the weight is 0",
            status => (self.instance.spec.metadata.get(REASON_KEY)).map_or(status.name(), Text::as_str),
        };
        if self.instance.status() == Status::Draining {
            return CheckState {
                output: output.into(),
                ..CheckState::maintenance(Some(self.id()), "")
            };
        }
        // The service's own check may already have the usual id.
        let prefix = if self.annotation.is_some() {
            "_roster_status"
        } else {
            "service"
        };
        CheckState {
            id: format!("{prefix}:{}", self.id()).into(),
            name: format!("Service '{}' check", self.name()).into(),
            status: self.status(),
            output: output.into(),
            ..CheckState::default()
        }
    }
}

/// Returns the node that the entries are on, or `None` if they disagree about its address.
///
/// An instance can claim to be on any node, but must not be able to divert that node's traffic. The node's own record
/// therefore decides, and then its name if that is an IP address.
pub(in crate::agent) fn agreed_node<'a>(entries: &[Entry<'a>]) -> Option<NodeRef<'a>> {
    if let Some(entry) = entries.iter().find(|entry| entry.is_node()) {
        return Some(entry.node());
    }
    let node = entries.first()?.node();
    if node.name.parse::<IpAddr>().is_ok() {
        return Some(NodeRef {
            address: node.name,
            ..node
        });
    }
    entries
        .iter()
        .all(|entry| entry.node().address == node.address)
        .then_some(node)
}

/// Returns true if the agent of the entries' node is dead.
pub(in crate::agent) fn has_failed(entries: &[Entry<'_>]) -> bool {
    let of_agent = entries.iter().filter(|it| it.annotation.is_some() && !it.is_external());
    of_agent.map(|it| it.is_expired()).min() == Some(true)
}
