//! Checks that a mount makes sense, alone and beside others.

use super::{
    Mount,
    config::{Adapter, ScoreKind},
    message_pieces,
    template::{Placeholder, Template},
};

const PATH_PLACEHOLDERS: [Placeholder; 8] = [
    Placeholder::Namespace,
    Placeholder::Service,
    Placeholder::Id,
    Placeholder::Host,
    Placeholder::Port,
    Placeholder::Version,
    Placeholder::Zone,
    Placeholder::Url,
];

impl Mount {
    pub(super) fn validate(&self) -> Result<(), String> {
        let (adapter, path) = (self.adapter, &self.config.path);
        require(!path.is_empty(), "`path` or `preset` is missing")?;
        let mut in_path = self.segments.iter().flat_map(Template::placeholders);
        if let Some(placeholder) = in_path.find(|placeholder| !PATH_PLACEHOLDERS.contains(placeholder)) {
            return Err(format!("{{{}}} is not allowed in a path", placeholder.name()));
        }
        require(
            self.has(Placeholder::Service),
            "the path or the value must contain {service}",
        )?;
        require(
            !self.key_segments().is_empty(),
            "a redis-hash path has the form KEY/FIELD",
        )?;
        require(
            !self.is_index() || adapter.has_members(),
            "the path or the value must contain {host}",
        )?;
        require(
            !self.is_index()
                || self.value.has(Placeholder::Id)
                || (adapter == Adapter::RedisSet && self.value.has(Placeholder::Service)),
            "a member must contain {host} or {id}; that of a redis-set may also be {service}",
        )?;
        require(
            adapter == Adapter::Zookeeper || !self.has(Placeholder::Url),
            "{url} is only allowed for zookeeper",
        )?;
        require(
            adapter != Adapter::Etcd || self.path_has(Placeholder::Id) || self.path_has(Placeholder::Host),
            "an etcd path must contain {id} or {host}",
        )?;
        require(
            adapter != Adapter::Zookeeper || (path.starts_with('/') && !path.ends_with('/') && !path.contains("//")),
            "a ZooKeeper path must start with a slash, and have no empty segments",
        )?;
        let has_time = [Placeholder::Updated, Placeholder::Now].map(|it| self.has(it) || self.value.defaults_have(it));
        require(
            !adapter.has_members() || !has_time.contains(&true),
            "the member of a set must not contain {updated} or {now}",
        )?;
        self.validate_options()
    }

    fn validate_options(&self) -> Result<(), String> {
        let (adapter, config) = (self.adapter, &self.config);
        require(config.root.is_none(), "`root` is only allowed with `preset`")?;
        require(
            self.value.is_object()
                || (adapter != Adapter::RedisObject && config.defaults.is_none() && config.down_if.is_empty()),
            "redis-object, `defaults` and `down-if` need a table as `value`",
        )?;
        require(
            config.defaults.as_ref().is_none_or(serde_json::Value::is_object),
            "`defaults` must be a table",
        )?;
        require(
            adapter == Adapter::Zookeeper || config.down_if.is_empty(),
            "`down-if` is only allowed for zookeeper",
        )?;
        require(
            config.down_if.keys().all(|pointer| pointer.starts_with('/')),
            "the keys of `down-if` must be JSON pointers, such as \"/status\"",
        )?;
        let has_exact_port = self.value.is_exact && self.value.is_object() && self.value.has(Placeholder::Port);
        require(
            config
                .fallback_port
                .iter()
                .all(|pointer| has_exact_port && pointer.starts_with('/')),
            "`fallback-port` must be a JSON pointer, and needs `exact` and a table with {port} as `value`",
        )?;
        let is_in_defaults =
            |pointer: &String| config.defaults.as_ref().is_some_and(|it| it.pointer(pointer).is_some());
        require(
            config.secure_port.iter().all(is_in_defaults),
            "`secure-port` must be a JSON pointer to a member of `defaults`",
        )?;
        require(
            adapter == Adapter::Zookeeper || !config.container_parents,
            "`container-parents` is only allowed for zookeeper",
        )?;
        require(
            config.default_weight.is_none() || self.has(Placeholder::Weight),
            "`default-weight` needs {weight}",
        )?;
        require(
            !(self.value.is_exact && self.has(Placeholder::Instance)),
            "`exact` is not allowed with {instance}",
        )?;
        require(
            !config.only_own || (adapter.is_redis() && self.value.is_exact && !self.is_index()),
            "`only-own` needs a Redis adapter, `exact` and {host}",
        )?;
        require(
            adapter == Adapter::RedisZset || (config.score.is_none() && config.ttl.is_none()),
            "`score` and `ttl` are only allowed for redis-zset",
        )?;
        require(
            config.score != Some(ScoreKind::Expiry) || config.ttl.is_none(),
            "`ttl` only applies to scores that are heartbeats",
        )?;
        require(
            adapter == Adapter::RedisHash || (self.config.publish.is_none() && self.config.expire.is_none()),
            "`publish` and `expire` are only allowed for redis-hash",
        )?;
        let publish = self.config.publish.iter();
        let mut texts = publish.flat_map(|publish| [&publish.channel, &publish.message]);
        texts.try_for_each(|text| message_pieces(text, "").try_for_each(|piece| piece.map(drop)))
    }

    pub(super) fn overlaps(&self, other: &Self) -> bool {
        let (own, others) = (self.key_segments(), other.key_segments());
        let may_collide = match (self.adapter(), other.adapter()) {
            // A znode can't both represent an instance and have children, so paths of different depths can collide too.
            (Adapter::Zookeeper, Adapter::Zookeeper) => true,
            (a, b) => (a == b || (a.is_redis() && b.is_redis())) && own.len() == others.len(),
        };
        may_collide && own.iter().zip(others).all(|(own, other)| own.may_overlap(other))
    }
}

fn require(condition: bool, reason: &str) -> Result<(), String> {
    condition.then_some(()).ok_or_else(|| reason.to_owned())
}
