//! Mounts expose instances as etcd, ZooKeeper or Redis keys and values, in the format that a client application
//! expects.
//!
//! A [`Mount`] translates between records and (path, value) pairs. It stores nothing and does no I/O.
//! `docs/use/mounts.md` is the user guide, and docs/design/agent.md gives the rationale.

mod config;
pub mod etcd;
mod fields;
mod irregular;
mod kept;
mod mounts;
mod presets;
mod properties;
pub mod requests;
mod shape;
mod shared;
mod template;
#[cfg(test)]
mod tests;
mod url;
mod validate;
mod value;

use std::{collections::BTreeMap, sync::Arc};

pub use self::{
    config::{Adapter, Expire, MountConfig, PublishConfig, ScoreKind, ValueConfig},
    irregular::is_visible,
    kept::annotate,
    mounts::Mounts,
    presets::fitting_presets,
};
use self::{
    fields::Fields,
    irregular::stand_in_value,
    template::{Placeholder, Template, Timestamps},
    value::ValueFormat,
};
use crate::{
    model::{
        Instance, InstanceKey, InstanceSpec, NODES_SERVICE, Namespace, Scope, Selector, Text, Ttl,
        annotations::{DUBBO_URL, SPELLING},
    },
    wire::text::{parse_duration, truncate},
};

pub const PATH_MAX_BYTES: usize = 1 << 10;
/// The maximum length of a path with `{url}`, which lists all methods of an interface.
const URL_PATH_MAX_BYTES: usize = 16 << 10;
const HEARTBEAT_TTL_DEFAULT: &str = "90s";

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mount {
    config: MountConfig,
    adapter: Adapter,
    heartbeat_ttl: Ttl,
    /// The parts of the path between slashes.
    segments: Vec<Template>,
    value: ValueFormat,
    /// The namespace of this mount's instances, or `None` if the path template has a `{namespace}` placeholder.
    namespace: Option<Namespace>,
    /// True if the providers of Dubbo's interfaces have no path here.
    hides_interfaces: bool,
    /// The literal prefixes of the adapter's mounts whose paths have more segments.
    deeper_prefixes: Vec<String>,
}

impl Mount {
    fn new(config: MountConfig) -> Result<Self, String> {
        let adapter = config.adapter.ok_or("`adapter` or `preset` is missing")?;
        let ttl = parse_duration(config.ttl.as_deref().unwrap_or(HEARTBEAT_TTL_DEFAULT));
        let ttl_ms = u64::try_from(ttl.map_err(|error| format!("`ttl`: {error}"))?.as_millis());
        let mut mount = Self {
            adapter,
            heartbeat_ttl: Ttl::from_ms(ttl_ms.unwrap_or(u64::MAX)).map_err(|_| "`ttl` must be from 1s to 24h")?,
            segments: config.path.split('/').map(Template::parse).collect::<Result<_, _>>()?,
            value: ValueFormat::new(adapter, &config)?,
            namespace: None,
            hides_interfaces: false,
            deeper_prefixes: Vec::new(),
            config,
        };
        mount.namespace = match (&mount.config.namespace, mount.path_has(Placeholder::Namespace)) {
            (Some(_), true) => return Err("`namespace` must not be set if the path has {namespace}".into()),
            (Some(name), false) => Some(name.parse().map_err(|error| format!("`namespace` {error}"))?),
            (None, is_in_path) => (!is_in_path).then(Namespace::default),
        };
        mount.validate()?;
        Ok(mount)
    }

    pub fn adapter(&self) -> Adapter {
        self.adapter
    }

    /// Returns the configuration as JSON. Mounts with the same text show the same keys and values.
    pub fn config_text(&self) -> String {
        serde_json::json!(self.config).to_string()
    }

    pub fn is_preset(&self) -> bool {
        self.config.framework.is_some()
    }

    pub fn expire(&self) -> Expire {
        self.config.expire.unwrap_or(Expire::Key)
    }

    /// Returns true if the mount's framework creates the parents of its instances as ZooKeeper's containers.
    pub fn has_container_parents(&self) -> bool {
        self.config.container_parents
    }

    pub fn publishes(&self) -> bool {
        self.config.publish.is_some()
    }

    /// Returns true if the mount generates the messages of this channel.
    pub fn generates(&self, channel: &str) -> bool {
        let matches = |text: String| Template::parse(&text).is_ok_and(|it| it.capture(channel).is_some());
        self.config.publish.as_ref().is_some_and(|publish| {
            let texts = ["register", "deregister"].map(|event| publish.channel.replace("{event}", event));
            texts.into_iter().any(matches)
        })
    }

    /// Returns what scores stand for, or `None` if each score tells by lying in the past or in the future.
    pub fn score_kind(&self) -> Option<ScoreKind> {
        self.config.score
    }

    /// Returns the time for which a member outlives a score that is a heartbeat.
    pub fn heartbeat_ttl(&self) -> Ttl {
        self.heartbeat_ttl
    }

    /// Returns true if the mount has no addresses, and so can only refer to instances that exist.
    pub fn is_index(&self) -> bool {
        use Placeholder::{Endpoints, Host, Instance, Url};
        ![Host, Endpoints, Instance, Url]
            .into_iter()
            .any(|placeholder| self.has(placeholder))
    }

    /// Returns true if the mount only shows the instances that were written through it.
    pub fn is_only_own(&self) -> bool {
        self.config.only_own
    }

    /// Returns true if the mount is a set of the names of services.
    pub fn lists_services(&self) -> bool {
        self.is_index() && !self.has(Placeholder::Id)
    }

    /// Returns true if readers get the very bytes that were written for this record.
    pub fn is_as_written(&self, instance: &Instance) -> bool {
        self.value.as_written(&instance.spec).is_some()
    }

    /// Returns true if a record is serving, or if its value tells this mount's readers that it isn't.
    pub fn shows(&self, instance: &Instance) -> bool {
        instance.is_serving() || instance.spec.annotations.get(&self.value.annotations.down).is_some()
    }

    /// Returns the name of the annotation in which the adapter can keep data for this mount.
    pub fn adapter_annotation(&self) -> &str {
        &self.value.annotations.adapter
    }

    pub fn annotations_of_others<'a>(&'a self, spec: &'a InstanceSpec) -> impl Iterator<Item = &'a (Text, Text)> {
        spec.annotations
            .iter()
            .filter(|(name, _)| self.value.annotations.is_of_other_mount(name))
    }

    fn path_max_bytes(&self) -> usize {
        if self.path_has(Placeholder::Url) {
            URL_PATH_MAX_BYTES
        } else {
            PATH_MAX_BYTES
        }
    }

    fn path_has(&self, wanted: Placeholder) -> bool {
        let mut placeholders = self.segments.iter().flat_map(Template::placeholders);
        placeholders.any(|placeholder| placeholder == wanted)
    }

    fn has(&self, placeholder: Placeholder) -> bool {
        self.path_has(placeholder) || self.value.has(placeholder)
    }

    /// Returns true if all writes to a path affect the same record, whatever their values.
    pub fn path_determines_id(&self) -> bool {
        use Placeholder::{Endpoints, Host, Id, Instance, Port, Service};
        let is_only_in_value = |placeholder| self.has(placeholder) && !self.path_has(placeholder);
        let has_address = self.path_has(Host) && (self.path_has(Port) || !self.has(Endpoints));
        let has_id = self.path_has(Id) || (has_address && ![Id, Instance, Port].into_iter().any(is_only_in_value));
        has_id && self.path_has(Service)
    }

    /// Returns the path segments that make up the key. For a Redis hash, this excludes the last segment, which is the
    /// hash field.
    fn key_segments(&self) -> &[Template] {
        &self.segments[..self.segments.len() - usize::from(self.adapter() == Adapter::RedisHash)]
    }

    /// Returns true if `key` matches this mount's path template. For a Redis hash, the key excludes the last path
    /// segment, which is the hash field.
    pub fn matches_key(&self, key: &str) -> bool {
        let extra = key.split('/').count().checked_sub(self.key_segments().len());
        extra.is_some_and(|extra| extra == 0 || self.takes_deeper(key)) && self.selector_below(key).is_some()
    }

    /// Returns true if `path` matches the path template, whether or not its names are valid.
    pub fn resembles(&self, path: &str) -> bool {
        let mut pairs = self.segments.iter().zip(path.split('/'));
        path.split('/').count() == self.segments.len() && pairs.all(|(segment, text)| segment.capture(text).is_some())
    }

    /// Returns the text before the first placeholder of the path.
    fn literal_prefix(&self) -> &str {
        self.config.path.split('{').next().unwrap_or_default()
    }

    /// Returns the prefix that stored keys must not use: the text before the first placeholder of the path. Returns
    /// `None` if that text is empty or consists of slashes.
    pub fn reserved_prefix(&self) -> Option<&str> {
        Some(self.literal_prefix()).filter(|prefix| prefix.contains(|character| character != '/'))
    }

    /// Returns true if this mount reserves every key that starts with `text`, including keys that don't match the
    /// mount's path template.
    fn reserves(&self, text: &str) -> bool {
        if self.is_shared() {
            return false;
        }
        if let Some(prefix) = self.reserved_prefix() {
            return text.starts_with(prefix);
        }
        let prefix = self.literal_prefix();
        // If the path template has no reserved prefix (for example, `{service}/{id}`), `text` must match the template
        // up to and including the first segment that contains a placeholder.
        let end = text.strip_prefix(prefix).and_then(|rest| rest.find('/'));
        end.is_some_and(|end| self.selector_below(&text[..prefix.len() + end]).is_some())
    }

    /// Returns the prefix of a record's path that stays the same regardless of how the record is updated.
    fn immutable_prefix<'a>(&self, path: &'a str) -> &'a str {
        use Placeholder::{Id, Namespace, Service};
        let is_fixed = |segment: &&Template| segment.placeholders().all(|it| matches!(it, Namespace | Service | Id));
        let count = self.segments.iter().take_while(is_fixed).count();
        &path[..path.split_inclusive('/').take(count).map(str::len).sum()]
    }

    /// Returns true if `path` is an ancestor of this mount's instance paths. For example, `/services` and
    /// `/services/web` are ancestors of `/services/web/1`.
    pub fn is_ancestor_path(&self, path: &str) -> bool {
        path.split('/').count() < self.segments.len() && self.selector_below(path).is_some()
    }

    /// Returns the path template's next segment after `parent`, if that segment is a literal and isn't the last one.
    /// Such a segment names a child of `parent` that exists even when no instances are registered.
    pub fn literal_child(&self, parent: &str) -> Option<&str> {
        let depth = parent.split('/').count();
        let child = self.segments.get(depth).filter(|_| depth + 1 < self.segments.len())?;
        child.as_literal().filter(|_| self.is_ancestor_path(parent))
    }

    /// Returns a selector that covers the instances at `path` and below it, or `None` if there can't be any.
    pub fn selector_below(&self, path: &str) -> Option<Selector> {
        self.selector_for_prefix(&format!("{path}/"))
    }

    /// Returns a selector that covers the instances whose paths start with `prefix`, or `None` if there can't be any.
    pub fn selector_for_prefix(&self, prefix: &str) -> Option<Selector> {
        // Allow one extra byte, because the prefix may be a complete path followed by a slash.
        if prefix.len() > self.path_max_bytes() + 1 {
            return None;
        }
        let mut selector = Selector::new(self.namespace.clone(), Scope::All);
        let (mut texts, mut segments) = (prefix.split('/'), self.segments.iter());
        let incomplete = texts.next_back()?;
        for text in texts {
            let Some(segment) = segments.next() else {
                return self.takes_deeper(prefix).then_some(selector);
            };
            for (placeholder, text) in segment.capture(text)? {
                match placeholder {
                    Placeholder::Namespace => selector.namespace = Some(text.parse().ok()?),
                    Placeholder::Service => selector.scope = Scope::Services([text.parse().ok()?].into()),
                    _ => {}
                }
            }
        }
        let next = segments.next();
        let is_in_service = next.and_then(Template::as_placeholder) == Some(Placeholder::Service);
        if is_in_service && !incomplete.is_empty() && selector.scope == Scope::All {
            selector.scope = Scope::Prefix(incomplete.into());
        }
        let is_possible = next.map_or(incomplete.is_empty() || self.takes_deeper(prefix), |segment| {
            segment.may_start_with(incomplete)
        });
        is_possible.then_some(selector)
    }

    fn render_path(&self, spec: &InstanceSpec) -> Option<String> {
        let is_in_namespace = self.namespace.as_ref().is_none_or(|name| *name == spec.key.namespace);
        let is_excluded = (spec.key.service.as_str() == NODES_SERVICE
            && self.config.path != MountConfig::BUILT_IN_PATH)
            || (self.config.only_own && self.value.annotations.kept_value(spec).is_none())
            || (self.hides_interfaces && spec.annotations.get(DUBBO_URL).is_some());
        if !is_in_namespace || is_excluded || (spec.ports.is_empty() && self.has(Placeholder::Port)) {
            return None;
        }
        let render = |segment: &Template| {
            let text = segment.render(spec, Timestamps::default());
            // Reject a rendered segment if parsing it doesn't yield the original field values, because a lookup by path
            // wouldn't find the record.
            let is_same =
                |(placeholder, text): (Placeholder, &str)| placeholder.text(spec, Timestamps::default()) == text;
            let is_valid = || !text.is_empty() && !text.contains('/');
            let is_plain = segment.as_placeholder().is_some();
            let is_readable = || is_plain || segment.capture(&text).is_some_and(|all| all.into_iter().all(is_same));
            (segment.as_literal().is_some() || (is_valid() && is_readable())).then_some(text)
        };
        let segments: Option<Vec<String>> = self.segments.iter().map(render).collect();
        Some(segments?.join("/")).filter(|path| path.len() <= self.path_max_bytes())
    }

    /// Returns a function that extracts the fields used in a record's path, except for the namespace and the service.
    /// Comparing these fields is a cheap way to tell that two records have different paths.
    pub fn path_fingerprint(&self) -> impl Fn(&InstanceSpec) -> (Option<u16>, [Option<&str>; 4]) + use<> {
        use Placeholder::{Host, Id, Port, Version, Zone};
        let [port, id, host, version, zone] = [Port, Id, Host, Version, Zone].map(|field| self.path_has(field));
        move |spec| {
            let texts = [
                id.then(|| spec.key.id.as_str()),
                host.then(|| spec.host()),
                version.then(|| spec.version.as_str()),
                zone.then(|| spec.zone.as_str()),
            ];
            (spec.ports.first().filter(|_| port).map(|port| port.number), texts)
        }
    }

    /// Returns the records among `instances` that have this path.
    pub fn entry<'a>(&self, path: &str, instances: impl Iterator<Item = &'a Arc<Instance>>) -> PathRecords {
        let fields = self.path_fingerprint();
        let candidates = instances.filter(|instance| {
            let (port, texts) = fields(&instance.spec);
            let has_fields = texts.iter().flatten().all(|text| path.contains(text))
                && port.is_none_or(|port| path.contains(&port.to_string()));
            has_fields || stand_in_value(&instance.spec).is_some()
        });
        self.entries(candidates).remove(path).unwrap_or_default()
    }

    /// Returns a record's path, and the one under which ZooKeeper's callers look for it if Eureka has lowered its name.
    pub fn all_paths_of(&self, spec: &InstanceSpec) -> impl Iterator<Item = String> + use<> {
        [self.path_of(spec), self.spelled_path_of(spec)].into_iter().flatten()
    }

    fn spelled_path_of(&self, spec: &InstanceSpec) -> Option<String> {
        let spelling = spec
            .annotations
            .get(SPELLING)
            .filter(|_| self.adapter == Adapter::Zookeeper)?;
        let mut spec = Some(spec.clone()).filter(|it| spelling.eq_ignore_ascii_case(it.key.service.as_str()))?;
        let path = self.path_of(&spec);
        spec.key = InstanceKey::new(spec.key.namespace.clone(), spelling.parse().ok()?, spec.key.id.clone());
        self.path_of(&spec).filter(|spelled| Some(spelled) != path.as_ref())
    }

    pub fn value_of(&self, instance: &Instance) -> String {
        let written = stand_in_value(&instance.spec).or_else(|| self.value.as_written(&instance.spec));
        written.map_or_else(|| self.value.render(instance, Timestamps::of(instance)), String::from)
    }

    /// Returns true if two records render to the same value, ignoring timestamps.
    pub fn has_same_value(&self, a: &Instance, b: &Instance) -> bool {
        self.value.render(a, Timestamps::default()) == self.value.render(b, Timestamps::default())
    }

    /// Groups records by path. Omits records that can't be mapped to a path in this mount.
    pub fn entries<'a>(&self, instances: impl IntoIterator<Item = &'a Arc<Instance>>) -> BTreeMap<String, PathRecords> {
        let mut entries: BTreeMap<String, PathRecords> = BTreeMap::new();
        for instance in instances {
            if let Some(path) = self.path_of(&instance.spec) {
                entries.entry(path).or_default().0.push(Arc::clone(instance));
            }
        }
        entries
    }

    /// Builds an instance record from the path and value that a client wrote.
    pub fn parse_record(&self, path: &str, value: &[u8]) -> Result<InstanceSpec, String> {
        let spec = self.parse_fields(path, value)?;
        let invalid = |reason: String| self.invalid_path(path, &reason);
        match self.path_of(&spec) {
            Some(canonical) if canonical == path => Ok(spec),
            Some(canonical) => Err(invalid(format!("write it as {canonical:?}"))),
            None => Err(invalid(
                "the instance doesn't fit the mount's path: its port is missing, its namespace differs, or one of \
                 its fields can't be used in a path"
                    .into(),
            )),
        }
    }

    fn parse_fields(&self, path: &str, value: &[u8]) -> Result<InstanceSpec, String> {
        let shown = truncate(path);
        let invalid = |reason: String| self.invalid_path(path, &reason);
        if path.len() > self.path_max_bytes() || path.split('/').count() != self.segments.len() {
            return Err(invalid("it is too long, or has the wrong number of segments".into()));
        }
        let mut fields = Fields::new(self.value.is_exact);
        for (segment, text) in self.segments.iter().zip(path.split('/')) {
            fields.capture(segment, text).map_err(invalid)?;
        }
        let invalid_value = |reason| format!("invalid value for {shown:?}: {reason}");
        let unmapped = self.value.parse(value, &mut fields).map_err(invalid_value)?;
        let spec = fields.into_spec(&self.namespace.clone().unwrap_or_default());
        let mut spec = spec.map_err(|reason| format!("invalid instance at {shown:?}: {reason}"))?;
        self.value.keep(value, unmapped, &mut spec).map_err(invalid_value)?;
        Ok(spec)
    }

    fn invalid_path(&self, path: &str, reason: &str) -> String {
        format!(
            "invalid path {:?} for the mount {}: {reason}",
            truncate(path),
            self.config.path
        )
    }

    /// Returns the pub/sub channel and message to publish for an event, or `None` if the mount doesn't publish
    /// messages.
    pub fn message(&self, event: &str, instance: &Instance) -> Option<(String, String)> {
        let render = |text: &str| {
            let pieces = message_pieces(text, event).flatten();
            let pieces: Vec<_> = pieces
                .map(|piece| piece.render(&instance.spec, Timestamps::of(instance)))
                .collect();
            pieces.join(&self.value_of(instance))
        };
        let PublishConfig { channel, message } = self.config.publish.as_ref()?;
        Some((render(channel), render(message)))
    }
}

/// Splits a channel or message template at each `{value}`, and parses the pieces.
fn message_pieces(text: &str, event: &str) -> impl Iterator<Item = Result<Template, String>> {
    (text.split("{value}")).map(move |piece| Template::parse(&piece.replace("{event}", event)))
}

/// The records that have the same path, including those that aren't serving.
#[derive(Clone, Debug, Default)]
pub struct PathRecords(Vec<Arc<Instance>>);

impl PathRecords {
    /// Returns all records, including those that clients don't see. Deletes must use this method, or a drained instance
    /// could never be deregistered.
    pub fn all(&self) -> &[Arc<Instance>] {
        &self.0
    }

    /// Returns the record that clients see, which is the most recently modified serving record.
    pub fn visible(&self) -> Option<&Arc<Instance>> {
        let serving = self.0.iter().filter(|instance| is_visible(instance));
        serving.max_by_key(|instance| (instance.recency(), instance.key()))
    }
}
