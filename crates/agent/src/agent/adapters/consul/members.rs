//! Serves `/v1/agent/members` and `/v1/agent/force-leave`, from the records of the agents' nodes.

use serde_json::{Value as Json, json};

use super::{
    filter::{Filter, Shape},
    params::Params,
    token::Access,
};
use crate::{
    agent::{
        consul_model::{NODES_SERVICE, NodeRef},
        error::{Error, Result},
        shared::context::Context,
    },
    model::Role,
    wire::text::truncate,
};

pub(super) const ALIVE: u8 = 1;
const FAILED: u8 = 4;

pub(super) fn describe(context: &Context, node: NodeRef<'_>, status: u8) -> Json {
    let mut tags = json!({ "dc": context.backend.topology().local.as_str() });
    if !node.id.is_empty() {
        (tags["id"], tags["role"]) = (node.id.into(), "node".into());
    }
    json!({ "Name": node.name, "Addr": node.address, "Port": 0, "Status": status, "Tags": tags })
}

/// Lists the caller's node, and the other agents that have a record.
pub(super) fn list(context: &Context, access: &Access, own: NodeRef<'_>, params: &Params) -> Result<Json> {
    let filter = Filter::parse(params.first("filter"), Shape::MEMBER)?;
    let mut members = vec![describe(context, own, ALIVE)];
    if params.flag("wan")? {
        members[0]["Name"] = format!("{}.{}", own.name, context.backend.topology().local).into();
    } else if let Ok(snapshot) = context.backend.snapshot() {
        let service = (
            context.config.namespace.clone(),
            NODES_SERVICE.parse().expect("the name is valid"),
        );
        let agents = snapshot
            .consul_entries(&service)
            .filter(|it| it.is_node() && !it.is_external());
        let others = agents.filter(|it| access.may_read(*it) && it.node().name != own.name);
        members.extend(others.map(|it| describe(context, it.node(), if it.is_expired() { FAILED } else { ALIVE })));
    }
    Ok(members.into_iter().filter(|member| filter.accepts(member)).collect())
}

/// Removes a dead agent's records. It registers them again if it returns.
pub(super) async fn force_leave(context: &Context, access: &Access, name: &str) -> Result<()> {
    access.require(Role::Write, NODES_SERVICE)?;
    let snapshot = context.backend.sync().await?;
    let expired = Vec::from_iter(
        snapshot
            .on_node(&context.config.namespace, name)
            .filter(|it| it.is_expired()),
    );
    if expired.is_empty() {
        return Err(Error::Invalid(format!(
            "no failed agent is named {:?}; to remove a server, use `roster cluster`",
            truncate(name)
        )));
    }
    expired
        .iter()
        .try_for_each(|it| access.require(Role::Write, it.name()))?;
    for lease_id in Vec::from_iter(expired.iter().filter_map(|it| it.instance.lease_id())) {
        context.backend.revoke_for(access.token_name(), lease_id).await?;
    }
    Ok(())
}
