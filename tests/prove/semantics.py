"""API semantics on a healthy three-node cluster."""

from __future__ import annotations

import re
import time

from .checks import Failed, check, equal, poll, require
from .client import (
    WatchStream,
    batch,
    duration,
    expect_error,
    grant,
    key,
    key_of,
    list_all,
    pages,
    record,
    register,
    select,
    select_all,
    stale,
)
from .stubs import pb
from .view import Watcher


def outcome(response) -> str:
    """Returns the name of a registration's outcome."""
    return pb.RegisterResponse.Outcome.Name(response.outcome)


def ids(records) -> list:
    """Returns the sorted ids of the records."""
    return sorted(name[2] for name in records)


@check("registration-is-visible-on-all-nodes")
def registration_is_visible_on_all_nodes(world):
    """Nodes 2 and 3 list a registration immediately after node 1 has acknowledged it."""
    cluster = world.healthy()
    n1, n2, n3 = cluster.nodes
    started_at = time.monotonic()
    for number in range(100):
        response = register(n1, record("seen", f"i{number}"))
        equal(outcome(response), "CREATED", "outcome")
        for node in (n2, n3):
            revision, records = list_all(node, select("seen"))
            require(revision >= response.header.revision, f"{node.name} lists at {revision}, before the write")
            require(len(records) == number + 1, f"{node.name} lists {len(records)} of {number + 1}")
    per_round = (time.monotonic() - started_at) * 1000 / 100
    lists = [list_all(node, select("seen"))[1] for node in cluster.nodes]
    require(lists[0] == lists[1] == lists[2], "the nodes list different records")
    generated = register(n2, record("seen-unnamed")).instance.key.id
    require(generated, "the server generated no id")
    unnamed = list_all(n3, select("seen-unnamed"))[1]
    require(key_of(key("seen-unnamed", generated)) in unnamed, "the generated id isn't listed")
    return f"100 writes each visible on 2 nodes, {per_round:.1f} ms per round"


@check("batch-is-one-revision")
def batch_is_one_revision(world):
    """A batch is applied atomically in one revision. Its instances share a lease or are permanent."""
    n1, n2, n3 = world.healthy().nodes
    lease = grant(n1, 60).lease.lease_id
    before = list_all(n2)[0]
    response = batch(n2, [record("batch", f"b{i}") for i in range(999)] + [record("batch")], lease=lease)
    require(response.changed, "changed is not set")
    equal(len(response.ids), 1000, "ids")
    equal(response.ids[:2], ["b0", "b1"], "first ids")
    require(response.ids[999], "the server generated no id")
    equal(response.header.revision, before + 1, "revision of a batch of 1,000")
    records = list_all(n3, select("batch"))[1]
    equal(len(records), 1000, "records listed")
    equal({r.create_revision for r in records.values()}, {response.header.revision}, "create revisions")
    equal({r.lease_id for r in records.values()}, {lease}, "leases")
    repeated = batch(n1, [record("batch", f"b{i}") for i in range(999)], lease=lease)
    require(
        not repeated.changed and repeated.header.revision == response.header.revision, "the repeated batch was applied"
    )
    expect_error(
        lambda: batch(n1, [record("batch-bad", "ok"), record("batch-bad", "bad", weight=70_000)]),
        "INVALID_ARGUMENT",
        "INVALID_FIELD",
        outcome="not_applied",
        path="instances[1].weight",
    )
    equal(list_all(n2, select("batch-bad"))[1], {}, "records of a rejected batch")
    revoked = n3.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))
    require(revoked.existed and revoked.removed == 1000, f"revoke says {revoked.existed}, {revoked.removed}")
    equal(revoked.header.revision, response.header.revision + 1, "revision of the revoke")
    equal(list_all(n1, select("batch"))[1], {}, "records after the revoke")
    return "1,000 added in one revision, none of a rejected batch, 1,000 removed in one revision"


@check("all-pages-have-one-revision")
def all_pages_have_one_revision(world):
    """All pages of a list have one revision, even if they come from different nodes during writes. No record is
    missing."""
    cluster = world.healthy()
    nodes = cluster.nodes
    batch(nodes[0], [record("paged", f"p{i:04}") for i in range(700)])
    iteration = iter(range(10_000))
    seen, revisions, count = [], set(), 0
    for page in pages(nodes[0], select("paged"), page_size=50, next_node=lambda _: nodes[next(iteration) % 3]):
        count += 1
        require(len(page.instances) <= 50, f"a page of {len(page.instances)}")
        seen += [instance.key.id for instance in page.instances]
        revisions.add(page.header.revision)
        # These writes affect later and earlier pages of the list.
        register(nodes[count % 3], record("paged", f"p{600 + count:04}", tags=["late"]), permanent=True)
        register(nodes[count % 3], record("paged", f"q{count:04}"), permanent=True)
        nodes[1].registry.Deregister(pb.DeregisterRequest(key=key("paged", f"p{690 - count:04}")))
    equal(len(revisions), 1, f"revisions of {count} pages")
    equal(seen, [f"p{i:04}" for i in range(700)], "ids on all pages")
    defaults = next(pages(nodes[2], select("paged"), page_size=0))
    require(len(defaults.instances) == 500 and defaults.next_page_token, f"a default page of {len(defaults.instances)}")
    return f"{count} pages from 3 nodes at revision {revisions.pop()}"


@check("selectors-filter-instances")
def selectors_filter_instances(world):
    """Selectors support every field and operator, prefixes, namespaces and `serving`."""
    n1, n2, _ = world.healthy().nodes
    starting, draining = pb.Instance.STARTING, pb.Instance.DRAINING
    batch(
        n1,
        [
            record("f-a", "1", zone="z1", region="r1", version="1.0", tags=["blue"], metadata={"team": "x"}),
            record("f-a", "2", zone="z2", region="r1", version="2.0", tags=["blue", "new"], status=draining),
            record("f-b", "3", zone="z1", weight=0, metadata={"team": "y"}),
            record("f-b", "4", status=starting, ports=[pb.Port(name="grpc", number=1)]),
            record("f-a", "5", namespace="other", zone="z1"),
        ],
    )

    def selected_ids(selector) -> list:
        return ids(list_all(n2, selector)[1])

    def match(field, op, *values):
        return pb.Match(field=field, op=pb.Match.Op.Value(op), values=values)

    by_prefix = {"service_prefix": "f-"}
    cases = [
        ("prefix", pb.Selector(**by_prefix), ["1", "2", "3", "4"]),
        ("two services", select("f-a", "f-b"), ["1", "2", "3", "4"]),
        ("other namespace", select("f-a", namespace="other"), ["5"]),
        ("all namespaces", pb.Selector(all_namespaces=True, **by_prefix), ["1", "2", "3", "4", "5"]),
        ("serving", pb.Selector(serving=True, **by_prefix), ["1"]),
        ("zone in", pb.Selector(matches=[match("zone", "IN", "z1", "z9")], **by_prefix), ["1", "3"]),
        ("zone not in", pb.Selector(matches=[match("zone", "NOT_IN", "z1")], **by_prefix), ["2", "4"]),
        ("region exists", pb.Selector(matches=[match("region", "EXISTS")], **by_prefix), ["1", "2"]),
        ("version in", pb.Selector(matches=[match("version", "IN", "2.0")], **by_prefix), ["2"]),
        ("status in", pb.Selector(matches=[match("status", "IN", "UP")], **by_prefix), ["1", "3"]),
        ("tag in", pb.Selector(matches=[match("tag", "IN", "new", "old")], **by_prefix), ["2"]),
        ("tag not in", pb.Selector(matches=[match("tag", "NOT_IN", "new")], **by_prefix), ["1", "3", "4"]),
        ("port in", pb.Selector(matches=[match("port", "IN", "grpc")], **by_prefix), ["4"]),
        ("metadata in", pb.Selector(matches=[match("metadata.team", "IN", "y")], **by_prefix), ["3"]),
        ("metadata exists", pb.Selector(matches=[match("metadata.team", "EXISTS")], **by_prefix), ["1", "3"]),
        (
            "all must hold",
            pb.Selector(matches=[match("tag", "IN", "blue"), match("zone", "NOT_IN", "z2")], **by_prefix),
            ["1"],
        ),
    ]
    for what, selector, expected in cases:
        equal(selected_ids(selector), expected, what)
    return f"{len(cases)} selectors"


@check("watch-shows-changes-of-matching-instances")
def watch_shows_changes_of_matching_instances(world):
    """A watch shows an instance as removed when it stops matching the selector, and as put when it starts matching."""
    n1, n2, _ = world.healthy().nodes
    register(n1, record("enters", "a", status=pb.Instance.STARTING), permanent=True)
    put, remove = pb.Change.PUT, pb.Change.REMOVE
    with WatchStream(n2, select("enters", serving=True), snapshot=True) as stream:
        first = stream.next()
        is_empty = first.kind == pb.WatchResponse.SNAPSHOT and not first.changes and not first.more
        require(is_empty, "the watch doesn't start with an empty snapshot")

        def changed(update, kind, reason):
            n1.registry.Update(update)
            message = stream.until(lambda m: m.changes)
            change = message.changes[0]
            equal((len(message.changes), change.kind, change.reason), (1, kind, reason), "change")

        a = key("enters", "a")
        unset, left = pb.Change.REASON_UNSPECIFIED, pb.Change.LEFT_SELECTOR
        changed(pb.UpdateRequest(key=a, status=pb.Instance.UP), put, unset)
        changed(pb.UpdateRequest(key=a, weight=0), remove, left)
        # The instance doesn't match now, so the watch must not show this change.
        n1.registry.Update(pb.UpdateRequest(key=a, version="9"))
        changed(pb.UpdateRequest(key=a, weight=5), put, unset)
        n1.registry.Deregister(pb.DeregisterRequest(key=a))
        change = stream.until(lambda m: m.changes).changes[0]
        equal((change.kind, change.reason), (remove, pb.Change.DEREGISTERED), "change")
    return "entered twice, left once, deregistered"


@check("leases-hold-their-instances")
def leases_hold_their_instances(world):
    """Leased instances are removed when their dedicated or shared lease expires, but permanent instances remain."""
    n1, n2, n3 = world.healthy().nodes
    dedicated = register(n1, record("held", "own"), ttl=1.5)
    require(dedicated.instance.lease_id > 0, "the dedicated lease has no id")
    equal(dedicated.instance.ttl.ToMilliseconds(), 1500, "ttl in ms")
    lease_info = n2.leases.GetLease(pb.GetLeaseRequest(lease_id=dedicated.instance.lease_id))
    require(
        lease_info.lease.own and lease_info.lease.instances == 1, f"the dedicated lease shows as {lease_info.lease}"
    )
    default = register(n1, record("held", "default"))
    equal(default.instance.ttl.ToMilliseconds(), 15_000, "default ttl in ms")
    n1.registry.Deregister(pb.DeregisterRequest(key=key("held", "default")))
    expect_error(
        lambda: n3.leases.GetLease(pb.GetLeaseRequest(lease_id=default.instance.lease_id)),
        "NOT_FOUND",
        "LEASE_NOT_FOUND",
    )
    shared = grant(n2, 1.5).lease.lease_id
    for number in range(3):
        register(n3, record("held", f"shared{number}"), lease=shared)
    register(n1, record("held", "permanent"), permanent=True)
    lease_info = n1.leases.GetLease(pb.GetLeaseRequest(lease_id=shared))
    require(
        not lease_info.lease.own and lease_info.lease.instances == 3, f"the shared lease shows as {lease_info.lease}"
    )
    equal(
        sorted(k.id for k in lease_info.instances), ["shared0", "shared1", "shared2"], "instances of the shared lease"
    )
    poll("both leases end", lambda: ids(list_all(n2, select("held"))[1]) == ["permanent"], 5)
    permanent = n1.registry.Get(pb.GetRequest(key=key("held", "permanent"))).instance
    equal(permanent.lease_id, 0, "lease of a permanent record")
    response = n3.leases.Renew(pb.RenewRequest(seq=7, lease_ids=[shared]))
    equal((response.seq, response.results[0].outcome), (7, pb.RenewResult.NOT_FOUND), "renewal of an ended lease")
    return "dedicated and shared leases expired, the permanent instance remained"


@check("register-takes-over-instances")
def register_takes_over_instances(world):
    """A Register takes over an instance from any lease. A dedicated lease is removed in the same revision."""
    n1, n2, n3 = world.healthy().nodes
    first = register(n1, record("taken", "a"), ttl=60)
    shared = grant(n2, 60).lease.lease_id
    second = register(n2, record("taken", "a"), lease=shared)
    equal(outcome(second), "TOOK_OVER", "outcome of shared over dedicated")
    equal(second.instance.lease_id, shared, "lease")
    response = n3.leases.Renew(pb.RenewRequest(lease_ids=[first.instance.lease_id, shared]))
    equal([r.outcome for r in response.results], [pb.RenewResult.NOT_FOUND, pb.RenewResult.RENEWED], "renewals")
    equal(response.results[1].instances, 1, "instances of the shared lease")
    third = register(n3, record("taken", "a"), permanent=True)
    equal(outcome(third), "TOOK_OVER", "outcome of permanent over shared")
    response = n1.leases.Renew(pb.RenewRequest(lease_ids=[shared]))
    renewal = response.results[0]
    equal((renewal.outcome, renewal.instances), (pb.RenewResult.RENEWED, 0), "renewal of the empty shared lease")
    newer = register(n1, record("taken", "b", incarnation=10), ttl=60)
    newest = register(n1, record("taken", "b", incarnation=11), ttl=60)
    equal(outcome(newest), "TOOK_OVER", "outcome of a greater incarnation")
    require(newest.instance.lease_id != newer.instance.lease_id, "a greater incarnation kept its predecessor's lease")
    response = n2.leases.Renew(pb.RenewRequest(lease_ids=[newer.instance.lease_id]))
    equal(response.results[0].outcome, pb.RenewResult.NOT_FOUND, "the predecessor's renewal")
    return "shared over dedicated, permanent over shared, greater incarnation over smaller"


@check("smaller-incarnation-is-fenced")
def smaller_incarnation_is_fenced(world):
    """A smaller incarnation can't register, update or deregister the instance, not even after a Deregister."""
    n1, n2, n3 = world.healthy().nodes
    k = key("fenced", "a")
    register(n1, record("fenced", "a", incarnation=100))
    register(n2, record("fenced", "a", incarnation=200))
    attempts = [
        lambda: register(n3, record("fenced", "a", incarnation=100)),
        lambda: register(n3, record("fenced", "a")),  # incarnation 0 can't replace a nonzero one
        lambda: n1.registry.Update(pb.UpdateRequest(key=k, weight=1, incarnation=100)),
        lambda: n2.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=100)),  # a late shutdown hook
    ]
    before = list_all(n1, select("fenced"))
    for attempt in attempts:
        expect_error(attempt, "FAILED_PRECONDITION", "FENCED", outcome="not_applied")
    equal(list_all(n2, select("fenced")), before, "the list after four fenced attempts")
    removal = n3.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=200))
    require(removal.existed, "the owner's Deregister found no instance")
    register_again = lambda: register(n1, record("fenced", "a", incarnation=200))  # noqa: E731
    expect_error(register_again, "FAILED_PRECONDITION", "FENCED", outcome="not_applied")
    register(n1, record("fenced", "a", incarnation=201))
    n2.registry.Deregister(pb.DeregisterRequest(key=k))  # operators omit the incarnation, which skips the check
    return "4 attempts of an old incarnation and 1 after the Deregister, all FENCED"


@check("repeated-writes-change-nothing")
def repeated_writes_change_nothing(world):
    """Repeating a Register renews the lease without creating a revision or a watch event. Other writes are idempotent
    too."""
    n1, n2, n3 = world.healthy().nodes
    first = register(n1, record("again", "a", tags=["y", "x"]), ttl=30)
    revision = first.header.revision
    with WatchStream(n2, select("again"), snapshot=True, progress_interval=duration(0.2)) as stream:
        # The watch starts with the state of its node, which may be slightly behind.
        while stream.next().position.revision < revision:
            pass
        for node in (n1, n2, n3):
            response = register(node, record("again", "a", tags=["x", "y"]), ttl=30)
            equal(outcome(response), "UNCHANGED", "outcome")
            equal(response.instance, first.instance, "record")
            equal(response.header.revision, revision, "revision")
        for _ in range(3):
            message = stream.next()
            equal(message.kind, pb.WatchResponse.PROGRESS, "kind of message after repeated writes")
            equal(message.position.revision, revision, "position of the watch")
    changed = register(n3, record("again", "a", tags=["x"]), ttl=30)
    equal((outcome(changed), changed.instance.lease_id), ("CHANGED", first.instance.lease_id), "a different record")
    equal(changed.header.revision, revision + 1, "revision of a change")
    for existed in (True, False):
        removal = n1.registry.Deregister(pb.DeregisterRequest(key=key("again", "a")))
        equal((removal.existed, removal.header.revision), (existed, revision + 2), "Deregister")
    chosen_id = (1 << 62) + world.rng.randrange(1 << 40)
    grants = [grant(node, 30, chosen_id) for node in (n1, n2)]
    equal(grants[0].header.revision, grants[1].header.revision, "revision after a repeated grant")
    for existed in (True, False):
        equal(n2.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=chosen_id)).existed, existed, "Revoke")
    for _ in range(2):
        equal(
            n1.leases.Renew(pb.RenewRequest(lease_ids=[chosen_id])).results[0].outcome,
            pb.RenewResult.NOT_FOUND,
            "Renew",
        )
    return "3 repeated registrations, no new revision, no watch message"


@check("expected-revisions-are-checked")
def expected_revisions_are_checked(world):
    """A write with an expected revision is only applied if the instance has that revision. 0 means that it must not
    exist."""
    n1, n2, _ = world.healthy().nodes
    created = register(n1, record("cas", "a"), permanent=True, expected=0)
    refusal = expect_error(
        lambda: register(n2, record("cas", "a", tags=["t"]), permanent=True, expected=0),
        "ABORTED",
        "REVISION_MISMATCH",
        outcome="not_applied",
    )
    equal(refusal.metadata.get("revision"), str(created.instance.mod_revision), "the current revision in the error")
    changed = n2.registry.Update(
        pb.UpdateRequest(key=key("cas", "a"), weight=7, expected_mod_revision=created.instance.mod_revision)
    )
    require(changed.changed and changed.instance.weight == 7, "the update wasn't applied")
    stale_removal = pb.DeregisterRequest(key=key("cas", "a"), expected_mod_revision=created.instance.mod_revision)
    expect_error(lambda: n1.registry.Deregister(stale_removal), "ABORTED", "REVISION_MISMATCH", outcome="not_applied")
    other_lease = pb.DeregisterRequest(key=key("cas", "a"), lease_id=12345)
    require(not n1.registry.Deregister(other_lease).existed, "another lease's Deregister removed it")
    require(len(list_all(n2, select("cas"))[1]) == 1, "the record is gone")
    return "4 conditional writes"


@check("stale-reads-report-their-age")
def stale_reads_report_their_age(world):
    """Stale reads return their age. `min_revision` makes a read wait, and `max_age` makes it request a new read
    index."""
    cluster = world.healthy()
    ages = []
    for server in cluster:
        node = server.node
        request = pb.ListRequest(selector=select("none"), read=stale())
        poll(f"{node.name} knows its age", lambda n=node: n.registry.List(request).header.HasField("age"), 5)
        response = node.registry.List(request)
        require(response.header.stale and response.header.node == node.name, f"header says {response.header}")
        ages.append(response.header.age.ToMilliseconds())
        fresh = node.registry.List(pb.ListRequest(selector=select("none"), read=stale(0.4)))
        age = fresh.header.age.ToMilliseconds()
        require(age <= 400, f"age {age} ms with a max_age of 400 ms")
        default = node.registry.List(pb.ListRequest(selector=select("none")))
        equal(default.header.stale, False, "stale flag of a default read")
    n1, n2, n3 = cluster.nodes
    for number in range(50):
        revision = register(n1, record("own-writes", f"{number}")).header.revision
        read = pb.ReadOptions(consistency=pb.ReadOptions.STALE, min_revision=revision)
        response = (n2, n3)[number % 2].registry.Get(pb.GetRequest(key=key("own-writes", f"{number}"), read=read))
        require(response.header.revision >= revision, "a read returned less than min_revision")
    return f"ages {'/'.join(str(age) for age in ages)} ms, 50 writes read on other nodes"


@check("watch-resumes-on-another-node")
def watch_resumes_on_another_node(world):
    """A watch can resume on another node, after a position from a list or a watch, without a gap or a duplicate."""
    nodes = world.healthy().nodes
    page = nodes[0].registry.List(pb.ListRequest(selector=select("moves")))
    position, view, steps = page.position, set(), 0
    for iteration in range(12):
        written = register(nodes[iteration % 3], record("moves", f"m{iteration}"), permanent=True).header.revision
        with WatchStream(nodes[(iteration + 1) % 3], select("moves"), after=position) as stream:
            while position.revision < written:
                message = stream.next()
                require(message.kind != pb.WatchResponse.SNAPSHOT, "a snapshot instead of the next changes")
                for change in message.changes:
                    require(change.revision > position.revision, "a change from before the position")
                    require(change.instance.key.id not in view, f"{change.instance.key.id} twice")
                    view.add(change.instance.key.id)
                if not message.more:
                    position = message.position
                    steps += 1
    equal(view, {f"m{iteration}" for iteration in range(12)}, "instances in 12 watches")
    return f"12 watches over 3 nodes, {steps} steps"


@check("watches-survive-half-closed-stream")
def watches_survive_half_closed_stream(world):
    """Watches keep running after the client half-closes their stream, except for one that it cancelled first."""
    nodes = world.healthy().nodes
    requests = [
        pb.WatchManyRequest(create=pb.CreateWatch(watch_id=i, watch=pb.WatchRequest(selector=select(f"many{i}"))))
        for i in range(1, 21)
    ] + [pb.WatchManyRequest(cancel=pb.CancelWatch(watch_id=20))]
    call = nodes[1].registry.WatchMany(iter(requests), timeout=20)  # the iterator ends: half-closed
    started, cancelled, seen = set(), set(), {}
    written = False
    for message in call:
        if message.kind == pb.WatchResponse.SNAPSHOT and not message.more:
            started.add(message.watch_id)
        if message.kind == pb.WatchResponse.CANCELED:
            cancelled.add(message.watch_id)
        for change in message.changes:
            seen[message.watch_id] = change.instance.key.service
        if not written and started | cancelled == set(range(1, 21)) and cancelled:
            written = True
            for i in range(1, 21):
                register(nodes[0], record(f"many{i}", "a"), permanent=True)
        if len(seen) == 19:
            break
    call.cancel()
    equal(cancelled, {20}, "cancelled watches")
    equal(seen, {i: f"many{i}" for i in range(1, 20)}, "changes by watch")
    return "19 watches continued after the half-close, 1 was cancelled"


@check("new-watches-miss-no-changes", limit_s=60)
def new_watches_miss_no_changes(world):
    """Watches that start during writes receive a snapshot and all later changes, without a gap or a duplicate."""
    from .load import Registrar

    cluster = world.healthy()
    writers = [Registrar(cluster.nodes, "joined", f"j{i}", pause_s=0) for i in range(2)]
    for writer in writers:
        writer.start()
    watchers = []
    try:
        for iteration in range(30):
            watcher = Watcher(cluster.nodes[iteration % 3], select("joined"), f"watcher {iteration}")
            watcher.start()
            watchers.append(watcher)
            poll("the watcher receives a snapshot", lambda w=watcher: w.failure or w.view.revision, 10)
    finally:
        for writer in writers:
            writer.stop()
    revision, records = list_all(cluster.nodes[0], select("joined"))
    for watcher in watchers:
        watcher.wait_revision(revision)
        require(watcher.view.at(revision) == records, f"{watcher.view.name} differs from the list at {revision}")
        watcher.stop()
    for writer in writers:
        writer.assert_none_missing(records)
    return f"30 watches started during {len(records)} writes"


@check("services-and-namespaces-are-counted")
def services_and_namespaces_are_counted(world):
    """ListServices and ListNamespaces return the correct counts."""
    n1, n2, _ = world.healthy().nodes
    status = pb.Instance
    batch(
        n1,
        [record("sum-a", f"{i}", "sums", status=s) for i, s in enumerate([status.UP, status.UP, status.DOWN])]
        + [record("sum-b", "x", "sums", status=status.STARTING), record("sum-b", "y", "sums", status=status.DRAINING)],
    )
    response = n2.registry.ListServices(pb.ListServicesRequest(namespace="sums"))
    counts = {s.service: (s.starting, s.up, s.draining, s.down) for s in response.services}
    equal(counts, {"sum-a": (0, 2, 0, 1), "sum-b": (1, 0, 1, 0)}, "services")
    response = n2.registry.ListNamespaces(pb.ListNamespacesRequest())
    found = {n.namespace: (n.services, n.instances) for n in response.namespaces}
    equal(found.get("sums"), (2, 5), "namespace")
    return "2 services, 5 instances, by status"


@check("all-nodes-have-the-same-state")
def all_nodes_have_the_same_state(world):
    """All nodes have the same state at one applied index."""
    cluster = world.healthy()
    index = cluster.assert_same_state()
    revision, records = cluster.assert_same_lists()
    return f"at index {index}; {len(records)} records at revision {revision}"


@check("healthy-cluster-logs-no-warnings")
def healthy_cluster_logs_no_warnings(world):
    """A healthy cluster logs no WARN or ERROR after it has formed."""
    cluster = world.cluster("quiet").start()
    log_offsets = {server.name: len(server.output()) for server in cluster}
    for number in range(50):
        register(cluster.nodes[number % 3], record("quiet", f"{number}"))
    with WatchStream(cluster.nodes[1], select_all(), snapshot=True) as stream:
        stream.next()
    for server in cluster:
        list_all(server.node)
        for line in server.output()[log_offsets[server.name] :].splitlines():
            if re.search(r"\b(WARN|ERROR)\b", line):
                raise Failed(f"{server.name} logged: {line.strip()}")
    codes = []
    for name in ("n3", "n2", "n1"):
        codes.append(cluster[name].terminate()[0])
    equal(codes, [0, 0, 0], "exit codes after SIGTERM, one after another")
    for server in cluster:
        for line in server.output().splitlines():
            require(not re.search(r"\bERROR\b|panicked at", line), f"{server.name} logged: {line.strip()}")
    cluster.close()
    return "no WARN or ERROR line"
