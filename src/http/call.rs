//! An HTTP request to a REST endpoint (under `/v1/`), with shared helpers that convert its parameters to gRPC request
//! fields.

use std::sync::LazyLock;

use axum::response::Response;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use http::HeaderMap;
use prost::{Message, Name};
use prost_reflect::{DescriptorPool, MessageDescriptor};

use super::{
    error::{Error, Result},
    grpc,
    json::json_response,
    params::{self, Param, Query},
};
use crate::{
    budget::Budget,
    mount::Mounts,
    service::Api,
    wire::{
        message_descriptor,
        text::{matches_from_filters, parse_lease_id, parse_metadata_match, parse_status, truncate},
        v1::{self, read_options::Consistency, selector::Scope},
    },
};

pub(super) const HTTP_PACKAGE: &str = "roster.http";
/// The descriptors of the `roster.v1` and `roster.http` packages, including their source comments.
pub(super) static DESCRIPTORS: LazyLock<DescriptorPool> = LazyLock::new(|| {
    let encoded: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/http/descriptors.bin"));
    DescriptorPool::decode(encoded).expect("the build generates a valid descriptor set")
});

pub(super) const REQUEST_ID_HEADER: &str = "Idempotency-Key";

pub(super) struct Call {
    pub(super) api: Api,
    pub(super) event_streams: Budget,
    pub(super) mounts: Mounts,
    pub(super) action: &'static Action,
    /// The values of the placeholders in the URL's path, in order.
    pub(super) path_values: Vec<String>,
    pub(super) query: Query,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

impl Call {
    /// Calls the URL's gRPC method, and returns its response as JSON.
    pub(super) async fn respond(&self, request: &impl Message) -> Result<Response> {
        let response = grpc::call_encoded(&self.api, self.action.rpc, request.encode_to_vec().into()).await?;
        let json = grpc::to_json(grpc::method(self.action.rpc).output(), response).await?;
        Ok(json_response(json))
    }

    pub(super) async fn body<M: Name + Default>(&self) -> Result<M> {
        let encoded = grpc::from_json(message_descriptor::<M>(), self.body.clone()).await?;
        M::decode(encoded).map_err(|error| Error::invalid("body", error))
    }

    pub(super) fn header(&self, name: &str) -> Result<Option<&str>> {
        let value = self.headers.get(name).map(|value| value.to_str()).transpose();
        value.map_err(|_| Error::invalid(name, "must be ASCII"))
    }

    pub(super) fn request_id(&self) -> Result<String> {
        Ok(self.header(REQUEST_ID_HEADER)?.unwrap_or_default().to_owned())
    }

    /// Returns the key in a path of the form `/v1/services/{service}[/{id}]`.
    pub(super) fn key(&self) -> v1::InstanceKey {
        let path_value = |index: usize| self.path_values.get(index).cloned().unwrap_or_default();
        v1::InstanceKey {
            namespace: self.query.text(params::NAMESPACE),
            service: path_value(0),
            id: path_value(1),
        }
    }

    /// Returns the id in a path of the form `/v1/leases/{lease}`.
    pub(super) fn lease_id(&self) -> Result<i64> {
        let text = self.path_values.first().map_or("", String::as_str);
        parse_lease_id(text).map_err(|error| Error::invalid("lease", truncate(&error)))
    }

    pub(super) fn read_options(&self) -> Result<Option<v1::ReadOptions>> {
        let (is_stale, max_age) = (self.query.flag(params::STALE)?, self.query.duration(params::MAX_AGE)?);
        let is_stale = is_stale || self.query.get(params::DC).is_some();
        if max_age.is_some() && !is_stale {
            return Err(Error::invalid(
                "max-age",
                "requires the stale parameter; other reads are always up to date",
            ));
        }
        Ok(Some(v1::ReadOptions {
            consistency: if is_stale {
                Consistency::Stale
            } else {
                Consistency::Linearizable
            }
            .into(),
            max_age,
            min_revision: self.query.integer(params::MIN_REVISION)?.unwrap_or_default(),
        }))
    }

    pub(super) fn page_size(&self) -> Result<i32> {
        Ok(self.query.integer(params::PAGE_SIZE)?.unwrap_or_default())
    }

    /// Builds the request's selector. It selects the service named in the URL path, if any, and otherwise the services
    /// specified by the query parameters.
    pub(super) fn selector(&self) -> Result<Option<v1::Selector>> {
        let query = &self.query;
        let names = [self.path_values.clone(), query.list(params::SERVICE)].concat();
        let scope = match query.get(params::PREFIX) {
            Some(_) if !names.is_empty() => return Err(Error::invalid("prefix", "cannot be used with service")),
            Some(prefix) => Scope::ServicePrefix(prefix.into()),
            None if names.is_empty() => Scope::AllServices(true),
            None => Scope::Services(v1::Services { names }),
        };
        let statuses = query.parse_all(params::STATUS, parse_status)?;
        let fields = [params::ZONE, params::REGION, params::VERSION, params::ADDRESS];
        let values = fields.map(|param| (param.name, query.list(param)));
        let values = values.each_ref().map(|(name, values)| (*name, values.as_slice()));
        let mut matches = matches_from_filters(&statuses, &values, &query.list(params::TAG));
        matches.extend(query.parse_all(params::META, parse_meta)?);
        let selector = v1::Selector {
            namespace: query.text(params::NAMESPACE),
            all_namespaces: query.flag(params::ALL_NAMESPACES)?,
            scope: Some(scope),
            serving: query.flag(params::SERVING)?,
            matches,
            only_readable: query.flag(params::ONLY_READABLE)?,
        };
        Ok(Some(match query.get(params::DC) {
            Some(name) => selector.in_datacenter(name),
            None => selector,
        }))
    }
}

/// Parses `KEY:VALUE` or `KEY`. Also accepts `KEY=VALUE`, as on the command line. Splits at the first separator.
fn parse_meta(text: &str) -> Result<v1::Match, String> {
    parse_metadata_match(&text.replacen([':', '='], "=", 1))
}

/// A gRPC method, the handler that calls it, and the parameters that the handler reads.
pub(super) struct Action {
    /// The name of the method, such as `Registry/List`. etcd's methods include the package: `etcdserverpb.KV/Range`.
    pub(super) rpc: &'static str,
    /// The name of the response message in `roster.http`, or `None` if the URL returns the gRPC method's response.
    pub(super) response: Option<&'static str>,
    pub(super) handler: fn(Call) -> BoxFuture<'static, Result<Response>>,
    pub(super) params: &'static [&'static [Param]],
}

/// Returns the message that an action responds with.
pub(super) fn response_message(action: &Action) -> MessageDescriptor {
    let Some(name) = action.response else {
        return grpc::method(action.rpc).output();
    };
    let message = DESCRIPTORS.get_message_by_name(&format!("{HTTP_PACKAGE}.{name}"));
    message.expect("the package defines the message")
}
