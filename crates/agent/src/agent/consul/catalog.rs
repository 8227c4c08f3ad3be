//! Serves `/v1/health` and `/v1/catalog` from the agent's view. Supports blocking queries.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use serde::Serialize;

use super::{
    Params,
    output::{self, CheckEntry, JsonResponse},
};
use crate::{
    agent::{
        context::{Context, scan},
        error::{Error, Result},
        local::CheckStatus,
        memory::RESPONSE_MAX_BYTES,
        snapshot::Snapshot,
    },
    blocking::SerialQueue,
    model::{Instance, Scope, Selector, Status, Text},
    wire::text::{parse_digits, parse_duration, truncate},
};

const WAIT_DEFAULT: Duration = Duration::from_secs(300);
const WAIT_MAX: Duration = Duration::from_secs(600);
/// The maximum number of instances that a read may scan on an async worker thread. Larger reads run on a blocking
/// thread.
const INLINE_INSTANCES_MAX: usize = 200;
/// The maximum number of instances in a short read. Reading a larger service, or a whole namespace, can take seconds.
/// Such long reads use a separate queue, so that they don't delay short reads.
const SHORT_READ_INSTANCES_MAX: usize = 5_000;

/// The size of a typical entry of a health query, with its checks.
const ENTRY_BYTES: usize = 1 << 10;

static LONG_READS: SerialQueue = SerialQueue::new();

/// A health or catalog query. Each string is the last segment of the URL's path.
#[derive(Clone, Debug)]
pub(super) enum Read {
    HealthService(String),
    HealthChecks(String),
    HealthNode(String),
    HealthState(String),
    Service(String),
    Services,
    Nodes,
}

pub(super) async fn serve(context: &Arc<Context>, read: Read, params: &Params) -> Result<JsonResponse> {
    let scope = match &read {
        // There are no peered clusters.
        _ if params.first("peer").is_some() => Scope::Services(BTreeSet::new()),
        // A service with an invalid name has no instances.
        Read::HealthService(name) | Read::HealthChecks(name) | Read::Service(name) => {
            Scope::Services(name.parse().into_iter().collect())
        }
        Read::HealthState(state) if !["any", "passing", "warning", "critical"].contains(&state.as_str()) => {
            return Err(Error::Invalid(
                "invalid state: expected any, passing, warning or critical".into(),
            ));
        }
        _ => Scope::All,
    };
    let selector = Selector::new(Some(context.config.namespace.clone()), scope);
    let (is_passing, tags) = (
        params.flag("passing")?,
        params.all("tag").map(String::from).collect::<Vec<_>>(),
    );
    let snapshot = wait_for_index(context, &selector, params).await?;
    let is_small = snapshot.is_small_selection(&selector, INLINE_INSTANCES_MAX);
    let is_short = matches!(selector.scope, Scope::Services(_))
        && snapshot.is_small_selection(&selector, SHORT_READ_INSTANCES_MAX);
    let context = Arc::clone(context);
    let respond = move || {
        let selected = snapshot.select(&selector).filter(|instance| {
            let has_tag = |tag: &String| instance.spec.tags.iter().any(|own| own.eq_ignore_ascii_case(tag));
            (!is_passing || instance.is_serving()) && tags.iter().all(has_tag)
        });
        let instances: Vec<_> = selected.map(Arc::as_ref).collect();
        let mut body = render(&context, &read, &instances)?;
        body.shrink_to_fit();
        Ok(JsonResponse {
            body,
            index: Some((index(&snapshot, &selector), snapshot.age().unwrap_or_default())),
        })
    };
    if is_small {
        respond()
    } else if is_short {
        scan(respond).await?
    } else {
        LONG_READS.run(respond).await?
    }
}

/// Returns Consul's blocking-query index for a result: the revision of its last change, plus one. Clients busy-loop on
/// index 0. Clamping to 1 instead would hide the first registration, because revisions 0 and 1 would share an index.
fn index(snapshot: &Snapshot, selector: &Selector) -> u64 {
    snapshot.changed_at(selector).0 + 1
}

/// Returns the snapshot from which to serve a query. A query with an `index` parameter blocks until the result's index
/// exceeds that value, or until the wait times out.
async fn wait_for_index(context: &Context, selector: &Selector, params: &Params) -> Result<Arc<Snapshot>> {
    let invalid = |name: &str, text: &str| Error::Invalid(format!("invalid {name} {:?}", truncate(text)));
    let seen = params
        .first("index")
        .map(|text| parse_digits(text).ok_or_else(|| invalid("index", text)));
    let seen: u64 = seen.transpose()?.unwrap_or(0);
    let limit = params
        .first("wait")
        .map(|text| parse_duration(text).map_err(|_| invalid("wait", text)));
    let limit = limit
        .transpose()?
        .filter(|limit| !limit.is_zero())
        .unwrap_or(WAIT_DEFAULT);
    let view = &context.backend.view;
    let is_ahead = |snapshot: &Snapshot| seen > snapshot.revision.0 + 1;
    // The client may have received its index from a more up-to-date agent, so catch up first.
    if params.flag("consistent")? || is_ahead(&*view.snapshot()?) {
        view.sync().await?;
    }
    let mut cursor = view.cursor()?;
    let changed = async {
        // If the client's index is still ahead after the sync, it is from another cluster, so don't block.
        while index(&cursor.snapshot, selector) <= seen && !is_ahead(&cursor.snapshot) {
            cursor.advance().await;
        }
    };
    // A timeout isn't an error: the client just receives the unchanged result.
    let _ = tokio::time::timeout(limit.min(WAIT_MAX), changed).await;
    view.snapshot()
}

/// Calls `use_checks` with an instance's health checks. They are listed individually if this agent runs them and their
/// results are consistent with the instance's status. Otherwise, there is a single summary check.
fn with_checks<T>(context: &Context, instance: &Instance, use_checks: impl FnOnce(Vec<CheckEntry<'_>>) -> T) -> T {
    let (id, node) = output::id_and_node(instance);
    let explains_status =
        |checks: &Vec<CheckEntry<'_>>| match checks.iter().any(|it| it.status == CheckStatus::Critical) {
            true => instance.status() == Status::Down,
            false => instance.is_serving() && !checks.is_empty(),
        };
    context.local.read_host(node, |host| {
        let service = host.and_then(|host| host.services.get(id));
        let local = service
            .filter(|service| service.lease_if_owner(instance).is_some())
            .map(|service| {
                let checks = service.checks.values();
                checks
                    .map(|check| output::local_check(node, Some(service), check))
                    .collect()
            });
        let local = local.filter(explains_status);
        use_checks(local.unwrap_or_else(|| vec![output::service_check(instance)]))
    })
}

/// Returns a map from node name to address.
///
/// An instance can claim to be on any node, but must not be able to divert that node's traffic. The node's name is
/// therefore used as its address if the name is an IP address, or if the node's instances have different addresses.
fn node_addresses<'a>(instances: impl Iterator<Item = &'a Instance>) -> BTreeMap<&'a str, &'a str> {
    let mut addresses = BTreeMap::new();
    for instance in instances {
        let ((_, name), host) = (output::id_and_node(instance), instance.spec.host());
        let address = addresses.entry(name).or_insert(host);
        if *address != host || name.parse::<IpAddr>().is_ok() {
            *address = name;
        }
    }
    addresses
}

fn render(context: &Context, read: &Read, instances: &[&Instance]) -> Result<Vec<u8>> {
    let mut array = JsonArray::with_capacity(ENTRY_BYTES * instances.len().min(INLINE_INSTANCES_MAX));
    let mut instances = instances.iter().copied();
    let nodes = || {
        let mut addresses = node_addresses(instances.clone());
        addresses.insert(&context.config.name, &context.config.address);
        addresses
    };
    match read {
        Read::HealthService(_) => instances.try_for_each(|instance| {
            with_checks(context, instance, |checks| {
                array.push(&output::health_entry(instance, checks))
            })
        })?,
        Read::HealthChecks(_) | Read::HealthNode(_) | Read::HealthState(_) => {
            let mut push = |checks: Vec<CheckEntry<'_>>| {
                let mut selected = checks.iter().filter(|check| is_selected(read, check));
                selected.try_for_each(|check| array.push(check))
            };
            if !matches!(read, Read::HealthChecks(_)) {
                push(nodes().into_keys().map(output::node_check).collect())?;
            }
            instances.try_for_each(|instance| with_checks(context, instance, &mut push))?;
        }
        Read::Service(_) => instances.try_for_each(|instance| array.push(&output::catalog_entry(instance)))?,
        Read::Nodes => {
            for (name, address) in nodes() {
                array.push(&output::node(name, address))?;
            }
        }
        Read::Services => {
            let mut services: BTreeMap<&str, BTreeSet<&str>> = BTreeMap::new();
            for spec in instances.map(|instance| &instance.spec) {
                let tags = services.entry(spec.key.service.as_str()).or_default();
                tags.extend(spec.tags.iter().map(Text::as_str));
            }
            let mut json = Vec::new();
            return append_json(&mut json, &services).map(|()| json);
        }
    }
    Ok(array.finish())
}

fn is_selected(read: &Read, check: &CheckEntry<'_>) -> bool {
    match read {
        Read::HealthNode(node) => check.node == node,
        Read::HealthState(state) => matches!(
            (state.as_str(), check.status),
            ("any", _)
                | ("passing", CheckStatus::Passing)
                | ("warning", CheckStatus::Warning)
                | ("critical", CheckStatus::Critical)
        ),
        _ => true,
    }
}

/// A JSON array that is encoded one element at a time, so that it can fail as soon as it is too large.
struct JsonArray(Vec<u8>);

impl JsonArray {
    fn with_capacity(bytes: usize) -> Self {
        let mut json = Vec::with_capacity(bytes);
        json.push(b'[');
        Self(json)
    }

    fn push(&mut self, element: &impl Serialize) -> Result<()> {
        self.0.extend((self.0.len() > 1).then_some(b','));
        append_json(&mut self.0, element)
    }

    fn finish(mut self) -> Vec<u8> {
        self.0.push(b']');
        self.0
    }
}

fn append_json(json: &mut Vec<u8>, value: &impl Serialize) -> Result<()> {
    serde_json::to_writer(&mut *json, value).expect("all keys are strings");
    if json.len() >= RESPONSE_MAX_BYTES {
        let limit = RESPONSE_MAX_BYTES >> 20;
        return Err(Error::Invalid(format!(
            "the response would exceed {limit} MiB: select a service or a tag"
        )));
    }
    Ok(())
}
