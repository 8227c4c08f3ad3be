"""Reads the History service, in forms that are easy to compare."""

from prove.checks import poll
from prove.client import batch_register, grant_lease, new_instance
from prove.stubs import pb

TIMEOUT_S = 60


def bearer(secret):
    return (("authorization", f"Bearer {secret}"),)


def author_of(entry):
    author = entry.author
    return f"{author.on_behalf_of} via {author.token}" if author.on_behalf_of else author.token


def explain(node, service, namespace=""):
    return node.history.ExplainService(pb.ExplainServiceRequest(namespace=namespace, service=service))


def story(node, service):
    """Returns the kind and the author of each event, oldest first."""
    return [(pb.ServiceEvent.Kind.Name(it.kind), author_of(it)) for it in reversed(explain(node, service).events)]


def list_lost(node, **fields):
    return node.history.ListLostServices(pb.ListLostServicesRequest(**fields))


def dismiss(node, service):
    return node.history.DismissLostService(pb.DismissLostServiceRequest(service=service))


def list_watchers(node, service):
    return node.history.ListWatchers(pb.ListWatchersRequest(service=service))


def list_versions(node, key, **fields):
    return node.history.ListKeyVersions(pb.ListKeyVersionsRequest(key=key, **fields))


def versions(node, key):
    """Returns the value and the author of each version, oldest first. The value of a deletion is None."""
    return [(None if it.deleted else it.value, author_of(it)) for it in reversed(list_versions(node, key).versions)]


def set_versioned_keys(node, *prefixes):
    node.cluster.ChangeSettings(pb.ChangeSettingsRequest(settings={"versioned_keys": {"prefixes": prefixes}}))


def wait_until_lost(node, service, namespace=""):
    poll(f"{service} is lost", lambda: explain(node, service, namespace).lost, TIMEOUT_S, 0.2)


def lose(node, *services, namespace=""):
    """Lets the only instances of the services expire together."""
    instances = [new_instance(service, "a", namespace) for service in services]
    batch_register(node, instances, lease=grant_lease(node, 3).lease.lease_id)
    wait_until_lost(node, services[-1], namespace)


def timeline(node, **fields):
    """Returns all rows, oldest first."""
    request, rows = pb.ListTimelineRequest(**fields), []
    while True:
        page = node.history.ListTimeline(request)
        rows += page.rows
        if not page.next_page_token:
            return rows[::-1]
        request.page_token = page.next_page_token


def changes(node, **fields):
    """Returns the kind, the subject and the author of each row, oldest first."""
    rows = timeline(node, **fields)
    return [(pb.TimelineRow.Kind.Name(it.kind), it.name or it.prefix.decode(), author_of(it)) for it in rows]


def outages(node, service):
    """Returns the cause of each beginning of an outage, and None for each end, oldest first."""
    rows = timeline(node, service=service)
    return [it.detail or None for it in rows if it.kind in (pb.TimelineRow.LOST, pb.TimelineRow.RETURNED)]


def failure_of(node, service):
    """Returns the cause that the newest event of a service has, which must be a removal without instances left."""
    response = explain(node, service)
    assert response.events[0].was_last
    assert response.lost == bool(response.events[0].failure)
    return response.events[0].failure
