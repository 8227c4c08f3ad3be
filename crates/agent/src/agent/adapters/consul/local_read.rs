//! Serves the reads of a host's own services and checks under `/v1/agent`. They don't need the cluster.

use std::sync::Arc;

use http::StatusCode;
use serde_json::{Value as Json, json};
use sha2::{Digest as _, Sha256};
use tokio::time::{Instant, timeout_at};

use super::{
    filter::{Filter, Shape},
    json_writer::JsonWriter,
    output::{self, JsonResponse, Service},
    params::Params,
    scheduling::LONG_READS,
    token::Access,
};
use crate::{
    agent::{
        backend::{Snapshot, Topic},
        consul_model::{CheckStatus, service_name},
        error::{Error, Result},
        local::{Host, LocalService, unknown_id_error},
        shared::context::Context,
    },
    model::{Role, Status, Text},
    wire::text::truncate,
};

const CONTENT_HASH_DIGITS: usize = 16;

/// The services that `/v1/agent/health/service` reports on.
#[derive(Clone, Copy)]
pub(super) enum HealthOf<'a> {
    Id(&'a str),
    Name(&'a str),
}

pub(super) struct LocalRead {
    pub(super) context: Arc<Context>,
    pub(super) host: String,
    pub(super) datacenter: Text,
    pub(super) access: Access,
}

impl LocalRead {
    pub(super) async fn services(self, params: &Params) -> Result<JsonResponse> {
        self.list(
            Filter::parse(params.first("filter"), Shape::SERVICE)?,
            Self::list_services,
        )
        .await
    }

    pub(super) async fn checks(self, params: &Params) -> Result<JsonResponse> {
        self.list(Filter::parse(params.first("filter"), Shape::CHECK)?, Self::list_checks)
            .await
    }

    async fn list(self, filter: Filter, render: fn(&Self, &Host, &Filter) -> Result<Vec<u8>>) -> Result<JsonResponse> {
        let is_slow = filter.is_slow;
        let respond = move || {
            // Render a copy, because renewals need the same lock.
            let host = self.context.local.with_host(&self.host, |host| host.clone());
            render(&self, &host, &filter)
        };
        let body = if is_slow {
            LONG_READS.run(respond).await?
        } else {
            respond()
        }?;
        Ok(JsonResponse {
            body: body.into(),
            ..JsonResponse::default()
        })
    }

    fn list_services(&self, host: &Host, filter: &Filter) -> Result<Vec<u8>> {
        let snapshot = self.snapshot();
        let mut object = JsonWriter::object();
        for service in self.readable(host) {
            let described = self.describe(service, &snapshot);
            if filter.accepts(&described) {
                object.insert(&service.definition.id, &described)?;
            }
        }
        Ok(object.finish())
    }

    fn list_checks(&self, host: &Host, filter: &Filter) -> Result<Vec<u8>> {
        let snapshot = self.snapshot();
        let services = Vec::from_iter(self.readable(host).map(|it| (it, self.describe(it, &snapshot))));
        let mut checks = Vec::from_iter(host.check_states().map(|check| output::check(check, &self.host, None)));
        for (service, described) in &services {
            checks.extend(
                service
                    .check_states()
                    .map(|check| output::check(check, &self.host, Some(described))),
            );
        }
        let mut object = JsonWriter::object();
        for check in checks.iter().filter(|check| filter.accepts(check)) {
            object.insert(&check.check_id, check)?;
        }
        Ok(object.finish())
    }

    /// Returns one service. With the parameter `hash`, waits until the service's content hash differs.
    pub(super) async fn service(self, id: &str, params: &Params) -> Result<JsonResponse> {
        let Some(seen) = params.first("hash") else {
            return self.current_service(id);
        };
        let deadline = Instant::now() + params.wait_limit()?;
        // Each change of a service is followed by a write of its record.
        let mut changes = self.context.backend.feeds().consul.reader();
        let name = self
            .context
            .local
            .read_host(&self.host, |host| Some(host?.services.get(id)?.definition.name.clone()));
        changes.subscribe(name.map_or(Topic::ALL, |name| Topic::service(&service_name(&name))));
        while self.current_service(id)?.content_hash.as_deref() == Some(seen) {
            if timeout_at(deadline, changes.receive()).await.is_err() {
                break;
            }
        }
        self.current_service(id)
    }

    fn current_service(&self, id: &str) -> Result<JsonResponse> {
        let service = self
            .context
            .local
            .with_host(&self.host, |host| host.services.get(id).cloned());
        let service = service.ok_or_else(|| unknown_id_error("service", id))?;
        self.access.require(Role::Read, &service.definition.name)?;
        let mut json = json!(self.describe(&service, &self.snapshot()));
        let mut hash = format!("{:x}", Sha256::digest(json.to_string()));
        hash.truncate(CONTENT_HASH_DIGITS);
        json["ContentHash"] = hash.clone().into();
        Ok(JsonResponse {
            content_hash: Some(hash),
            ..json.into()
        })
    }

    /// Reports the worst status of some services, also as the response's status, which load balancers read.
    pub(super) fn health(&self, subject: HealthOf<'_>, is_text: bool) -> Result<JsonResponse> {
        let is_selected = |service: &LocalService| match subject {
            HealthOf::Id(id) => service.definition.id == id,
            HealthOf::Name(name) => service.definition.name == name,
        };
        let host = self
            .context
            .local
            .with_host(&self.host, |host| host.with_services(is_selected));
        let mut array = JsonWriter::array(0);
        let mut worst: Option<(Aggregate, Json)> = None;
        for service in host.services.values() {
            self.access.require(Role::Read, &service.definition.name)?;
            let (aggregate, report) = self.report(&host, service);
            array.push(&report)?;
            if worst.as_ref().is_none_or(|worst| aggregate > worst.0) {
                worst = Some((aggregate, report));
            }
        }
        let (aggregate, report) = worst.ok_or_else(|| match subject {
            HealthOf::Id(id) => unknown_id_error("service", id),
            HealthOf::Name(name) => Error::NotFound(format!("ServiceName {:?} not found", truncate(name))),
        })?;
        let response = match subject {
            _ if is_text => JsonResponse::text(aggregate.name()),
            HealthOf::Id(_) => report.into(),
            HealthOf::Name(_) => JsonResponse {
                body: array.finish().into(),
                ..JsonResponse::default()
            },
        };
        Ok(JsonResponse {
            status: aggregate.http_status(),
            ..response
        })
    }

    fn report(&self, host: &Host, service: &LocalService) -> (Aggregate, Json) {
        let snapshot = self.snapshot();
        let described = self.describe(service, &snapshot);
        let checks = Vec::from_iter(
            host.states_for(service)
                .map(|it| output::check(it, &self.host, Some(&described))),
        );
        let record = snapshot.instance(&service.definition.key(&self.context.config.namespace, &self.host));
        let is_drained = record.is_some_and(|record| record.status() == Status::Draining);
        let aggregate = if is_drained || host.maintenance.is_some() || service.maintenance.is_some() {
            Aggregate::Maintenance
        } else {
            Aggregate::Checks(
                checks
                    .iter()
                    .map(|check| check.status)
                    .max()
                    .unwrap_or(CheckStatus::Passing),
            )
        };
        (
            aggregate,
            json!({ "AggregatedStatus": aggregate.name(), "Service": described, "Checks": checks }),
        )
    }

    /// Returns the agent's view, which is empty until it has been loaded.
    fn snapshot(&self) -> Arc<Snapshot> {
        self.context.backend.snapshot().unwrap_or_default()
    }

    fn readable<'h>(&self, host: &'h Host) -> impl Iterator<Item = &'h LocalService> {
        host.services
            .values()
            .filter(|service| self.access.allows(Role::Read, &service.definition.name))
    }

    fn describe<'a>(&'a self, service: &'a LocalService, snapshot: &'a Snapshot) -> Service<'a> {
        let (config, definition) = (&self.context.config, &service.definition);
        let record = || snapshot.consul_entry(&definition.key(&config.namespace, &self.host));
        let overridden = definition.extras.enable_tag_override.then(record).flatten();
        output::local_service(service, overridden, &self.datacenter)
    }
}

/// The overall status of a service, from best to worst.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
enum Aggregate {
    Checks(CheckStatus),
    Maintenance,
}

impl Aggregate {
    fn name(self) -> &'static str {
        match self {
            Self::Checks(status) => status.name(),
            Self::Maintenance => "maintenance",
        }
    }

    fn http_status(self) -> StatusCode {
        match self {
            Self::Checks(CheckStatus::Passing) => StatusCode::OK,
            Self::Checks(CheckStatus::Warning) => StatusCode::TOO_MANY_REQUESTS,
            Self::Checks(CheckStatus::Critical) | Self::Maintenance => StatusCode::SERVICE_UNAVAILABLE,
        }
    }
}
