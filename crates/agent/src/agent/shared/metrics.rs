//! The agent's metrics.

use serde_json::{Value as Json, json};

use super::context::Context;
use crate::{
    agent::{consul_model::CheckStatus, limits::budgets, protocol::Protocol},
    metrics::{Page, add_process_metrics},
};

/// Returns the name, the description and the value of each gauge without labels.
fn gauges(context: &Context) -> Vec<(&'static str, &'static str, u64)> {
    let backend = &context.backend;
    let (services, statuses) = context.local.census();
    let checks = |status| statuses.iter().filter(|it| **it == status).count() as u64;
    let mut gauges = vec![
        (
            "agent_ready",
            "1 if the agent's copy of the registry is recent",
            context.ensure_ready().is_ok().into(),
        ),
        (
            "agent_cluster_full",
            "1 while the cluster lacks the disk space or the key quota for new data",
            context.backend.is_full().into(),
        ),
        (
            "agent_services",
            "Services that this agent keeps registered",
            services as u64,
        ),
        (
            "agent_checks_passing",
            "Local checks that pass",
            checks(CheckStatus::Passing),
        ),
        (
            "agent_checks_warning",
            "Local checks with a warning",
            checks(CheckStatus::Warning),
        ),
        (
            "agent_checks_critical",
            "Local checks that fail",
            checks(CheckStatus::Critical),
        ),
    ];
    if let Ok(snapshot) = backend.snapshot() {
        gauges.push(("agent_revision", "Revision of the agent's copy", snapshot.revision.0));
        gauges.push((
            "agent_instances",
            "Instances in the agent's copy",
            snapshot.instance_count as u64,
        ));
    }
    gauges
}

pub(in crate::agent) fn page(context: &Context) -> Page {
    let (mut page, counts) = (Page::default(), &context.counts);
    for (name, help, value) in gauges(context) {
        page.gauge(name, help, value);
    }
    if let Some(age) = context.backend.snapshot().ok().and_then(|snapshot| snapshot.age()) {
        page.gauge(
            "agent_age_seconds",
            "Time since the agent's copy was last known to be current",
            age.as_secs_f64(),
        );
    }
    let protocols = context
        .config
        .protocols()
        .map(|protocol| ([("protocol", protocol.name())], protocol));
    let with_tokens = protocols.clone().filter(|(_, protocol)| *protocol != Protocol::Dns);
    let anonymous = with_tokens.map(|(labels, protocol)| (labels, counts.anonymous_calls[protocol as usize].value()));
    page.counters(
        "agent_anonymous_calls",
        "Calls without a token, including rejected ones",
        anonymous,
    );
    let open = protocols
        .clone()
        .map(|(labels, protocol)| (labels, counts.open_connections(protocol)));
    page.gauges("agent_connections", "Open TCP connections", open);
    let accepted = protocols.map(|(labels, protocol)| (labels, counts.accepted_connections(protocol)));
    page.counters("agent_accepted_connections", "Accepted TCP connections", accepted);
    page.counters(
        "agent_consul_responses",
        "Responses on Consul's port, by status class",
        counts.consul_responses.samples(),
    );
    page.counters(
        "agent_eureka_responses",
        "Responses on Eureka's port, by status class",
        counts.eureka_responses.samples(),
    );
    page.counter("agent_dns_queries", "DNS queries", counts.dns_queries.value());
    page.gauge("agent_tasks", "Asynchronous tasks that have not ended", counts.tasks());
    if let Some(count) = counts.task_wakeups() {
        page.counter("agent_task_wakeups", "Times that an asynchronous task has run", count);
    }
    let budgets = budgets::usage().map(|(name, used)| ([("budget", name)], used as u64));
    page.gauges(
        "agent_budget_used",
        "The amount of a limited resource that clients hold",
        budgets,
    );
    if let Some(tls) = &context.tls {
        tls.add_metrics(&mut page, context.config.protocols());
    }
    add_process_metrics(&mut page, counts.started_at);
    page
}

/// Returns the gauges in the form of Consul's `agent/metrics`.
pub(in crate::agent) fn consul_summary(context: &Context) -> Json {
    let gauge = |(name, _, value)| json!({ "Name": format!("roster_{name}"), "Value": value, "Labels": {} });
    let now = jiff::Timestamp::now().strftime("%Y-%m-%d %H:%M:%S +0000 UTC");
    json!({
        "Timestamp": now.to_string(),
        "Gauges": Json::from_iter(gauges(context).into_iter().map(gauge)),
        "Points": [], "Counters": [], "Samples": [],
    })
}
