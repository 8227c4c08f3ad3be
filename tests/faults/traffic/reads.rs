//! Sends reads, and combines all pages of a list (of instances, leases, services or namespaces) into one response.

use std::{future::Future, time::Duration};

use roster_core::wire::{
    time::{duration_from_proto, duration_to_proto},
    v1::{self, leases_client::LeasesClient, read_options::Consistency, registry_client::RegistryClient},
};
use tonic::{Status, transport::Channel};

use super::{
    send::{ApiResponse, INVALID_REVISION, api_response, into_message, with_timeout},
    session::LogicalCall,
    test_data::{key_from_wire, key_to_wire, record_from_wire, selector_to_wire},
};
use crate::history::{Overview, Record, Reply, Request, Row};

/// The maximum number of pages to fetch for a list of instances.
const LIST_PAGES_MAX: usize = 10_000;
/// The maximum number of pages to fetch for a list of leases, services or namespaces. A run can have 100,000 leases,
/// and checking the first pages is enough.
const OVERVIEW_PAGES_MAX: usize = 20;

/// A page of a response.
struct Page {
    header: Option<v1::Header>,
    /// The lease's own details, which are repeated on every page of a GetLease response.
    lease_row: Option<Row>,
    records: Vec<Record>,
    rows: Vec<Row>,
    /// The token for the next page. Empty on the last page.
    next: String,
}

impl Page {
    fn from_instances(header: Option<v1::Header>, instances: Vec<v1::Instance>, next: String) -> Self {
        Self {
            header,
            lease_row: None,
            records: instances.into_iter().map(record_from_wire).collect(),
            rows: Vec::new(),
            next,
        }
    }

    fn from_rows(header: Option<v1::Header>, rows: impl IntoIterator<Item = Row>, next: String) -> Self {
        Self {
            header,
            lease_row: None,
            records: Vec::new(),
            rows: rows.into_iter().collect(),
            next,
        }
    }

    fn into_response(self) -> ApiResponse {
        let header = self.header.as_ref();
        let reply = Reply::Read {
            stale: header.is_some_and(|header| header.stale),
            age_ns: header.and_then(age_ns),
            records: self.records,
            rows: self.lease_row.into_iter().chain(self.rows).collect(),
            partial: !self.next.is_empty(),
        };
        api_response(self.header, reply)
    }
}

/// Sends a read and receives all of its pages.
pub(super) async fn read(
    registry: RegistryClient<Channel>,
    leases: LeasesClient<Channel>,
    call: &LogicalCall,
    timeout: Duration,
) -> Result<ApiResponse, Status> {
    let page_size = call.page_size;
    match &call.request {
        Request::Get {
            key,
            stale,
            max_age_ns,
            min_revision,
        } => {
            let mut registry = registry;
            let get = v1::GetRequest {
                key: Some(key_to_wire(key)),
                read: Some(read_options(*stale, *max_age_ns, *min_revision)),
            };
            let response = into_message(registry.get(with_timeout(get, timeout))).await?;
            let found = response.instance.into_iter().collect();
            Ok(Page::from_instances(response.header, found, String::new()).into_response())
        }
        Request::List {
            selector,
            stale,
            max_age_ns,
            min_revision,
        } => {
            let list = v1::ListRequest {
                selector: Some(selector_to_wire(selector)),
                read: Some(read_options(*stale, *max_age_ns, *min_revision)),
                page_size,
                page_token: String::new(),
            };
            let page = |page_token| {
                let list = v1::ListRequest {
                    page_token,
                    ..list.clone()
                };
                list_page(registry.clone(), list, timeout)
            };
            read_all_pages(page, LIST_PAGES_MAX).await
        }
        Request::Overview {
            kind,
            stale,
            max_age_ns,
            min_revision,
        } => {
            let page = |page_token| {
                let (registry, leases) = (registry.clone(), leases.clone());
                let read = Some(read_options(*stale, *max_age_ns, *min_revision));
                overview_page(registry, leases, *kind, read, page_size, page_token, timeout)
            };
            read_all_pages(page, OVERVIEW_PAGES_MAX).await
        }
        _ => Err(Status::internal("expected a read request")),
    }
}

/// Fetches and merges up to `pages_max` pages. If the pages disagree on the revision or the lease's details, the
/// result's revision is set to [`INVALID_REVISION`].
async fn read_all_pages<F>(mut page: impl FnMut(String) -> F, pages_max: usize) -> Result<ApiResponse, Status>
where
    F: Future<Output = Result<Page, Status>>,
{
    let mut merged = page(String::new()).await?;
    for _ in 1..pages_max {
        if merged.next.is_empty() {
            break;
        }
        let next = page(std::mem::take(&mut merged.next)).await?;
        let revision = |header: &Option<v1::Header>| header.as_ref().map(|header| header.revision);
        let is_consistent = revision(&next.header) == revision(&merged.header) && next.lease_row == merged.lease_row;
        if !is_consistent && let Some(header) = &mut merged.header {
            header.revision = INVALID_REVISION;
        }
        merged.records.extend(next.records);
        merged.rows.extend(next.rows);
        merged.next = next.next;
    }
    Ok(merged.into_response())
}

async fn list_page(
    mut registry: RegistryClient<Channel>,
    list: v1::ListRequest,
    timeout: Duration,
) -> Result<Page, Status> {
    let response = into_message(registry.list(with_timeout(list, timeout))).await?;
    Ok(Page::from_instances(
        response.header,
        response.instances,
        response.next_page_token,
    ))
}

/// Requests one page of a lease's instances, or of the list of leases, services or namespaces.
async fn overview_page(
    mut registry: RegistryClient<Channel>,
    mut leases: LeasesClient<Channel>,
    kind: Overview,
    read: Option<v1::ReadOptions>,
    page_size: i32,
    page_token: String,
    timeout: Duration,
) -> Result<Page, Status> {
    match kind {
        Overview::Lease(lease_id) => {
            let get = v1::GetLeaseRequest {
                lease_id,
                read,
                page_size,
                page_token,
            };
            let response = into_message(leases.get_lease(with_timeout(get, timeout))).await?;
            let rows = response.instances.iter().map(|key| Row::Instance(key_from_wire(key)));
            Ok(Page {
                lease_row: response.lease.as_ref().map(lease_row),
                ..Page::from_rows(response.header, rows, response.next_page_token)
            })
        }
        Overview::Leases => {
            let list = v1::ListLeasesRequest {
                read,
                page_size,
                page_token,
                late: false,
            };
            let response = into_message(leases.list_leases(with_timeout(list, timeout))).await?;
            let rows = response.leases.iter().map(lease_row);
            Ok(Page::from_rows(response.header, rows, response.next_page_token))
        }
        Overview::Services => {
            let list = v1::ListServicesRequest {
                namespace: String::new(),
                all_namespaces: true,
                read,
                page_size,
                page_token,
                only_readable: false,
            };
            let response = into_message(registry.list_services(with_timeout(list, timeout))).await?;
            let rows = response.services.iter().map(service_row);
            Ok(Page::from_rows(response.header, rows, response.next_page_token))
        }
        Overview::Namespaces => {
            let list = v1::ListNamespacesRequest {
                read,
                page_size,
                page_token,
                only_readable: false,
            };
            let response = into_message(registry.list_namespaces(with_timeout(list, timeout))).await?;
            let rows = response.namespaces.iter().map(namespace_row);
            Ok(Page::from_rows(response.header, rows, response.next_page_token))
        }
    }
}

fn lease_row(lease: &v1::Lease) -> Row {
    let duration = |duration: Option<_>| duration.and_then(duration_from_proto);
    Row::Lease {
        lease: lease.lease_id,
        own: lease.own,
        ttl_ms: duration(lease.ttl).map_or(0, |ttl| u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX)),
        remaining_ns: duration(lease.remaining).map_or(u64::MAX, to_nanos),
        instances: to_count(lease.instances),
    }
}

fn service_row(summary: &v1::ServiceSummary) -> Row {
    Row::Service {
        service: format!("{}/{}", summary.namespace, summary.service),
        by_status: [summary.starting, summary.up, summary.draining, summary.down].map(to_count),
        mod_revision: summary.mod_revision,
    }
}

fn namespace_row(summary: &v1::NamespaceSummary) -> Row {
    Row::Namespace {
        namespace: summary.namespace.clone(),
        services: to_count(summary.services),
        instances: to_count(summary.instances),
    }
}

/// Converts a count, mapping negative values to `u32::MAX` so that the checkers reject them.
fn to_count(value: i32) -> u32 {
    u32::try_from(value).unwrap_or(u32::MAX)
}

fn to_nanos(duration: Duration) -> u64 {
    u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX)
}

/// Converts the read options to protobuf.
pub(super) fn read_options(stale: bool, max_age_ns: Option<u64>, min_revision: i64) -> v1::ReadOptions {
    let consistency = if stale {
        Consistency::Stale
    } else {
        Consistency::Linearizable
    };
    v1::ReadOptions {
        consistency: consistency.into(),
        max_age: max_age_ns.map(|ns| duration_to_proto(Duration::from_nanos(ns))),
        min_revision,
    }
}

/// Returns the age of a stale read (an upper bound on its staleness) from the response header.
pub(super) fn age_ns(header: &v1::Header) -> Option<u64> {
    header.age.and_then(duration_from_proto).map(to_nanos)
}
