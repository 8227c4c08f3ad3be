"""Checks API semantics on a healthy three-node cluster."""

from __future__ import annotations

import re
import time

from .checks import CheckFailed, assert_equal, check, poll, require
from .client import (
    WatchStream,
    batch_register,
    expect_error,
    grant_lease,
    instance_key,
    key_tuple,
    list_all,
    list_pages,
    new_instance,
    register,
    renew_and_wait,
    select_all,
    select_services,
    stale_read,
    to_duration,
)
from .stubs import pb
from .view import Watcher


def outcome_name(response) -> str:
    """Returns the name of a registration's outcome."""
    return pb.RegisterResponse.Outcome.Name(response.outcome)


def sorted_ids(records) -> list:
    """Returns the sorted ids of the records."""
    return sorted(name[2] for name in records)


@check("registration-is-visible-on-all-nodes")
def registration_is_visible_on_all_nodes(harness):
    """Nodes 2 and 3 list a registration immediately after node 1 has acknowledged it."""
    cluster = harness.healthy_cluster()
    n1, n2, n3 = cluster.nodes
    started_at = time.monotonic()
    for number in range(100):
        response = register(n1, new_instance("seen", f"i{number}"))
        assert_equal(outcome_name(response), "CREATED", "outcome")
        for node in (n2, n3):
            revision, records = list_all(node, select_services("seen"))
            require(
                revision >= response.header.revision,
                f"{node.name} returned revision {revision}, which predates the write",
            )
            require(len(records) == number + 1, f"{node.name} lists {len(records)} instances, want {number + 1}")
    per_round = (time.monotonic() - started_at) * 1000 / 100
    lists = [list_all(node, select_services("seen"))[1] for node in cluster.nodes]
    require(lists[0] == lists[1] == lists[2], "the nodes list different records")
    generated = register(n2, new_instance("seen-unnamed")).instance.key.id
    require(generated, "the server didn't generate an id")
    unnamed = list_all(n3, select_services("seen-unnamed"))[1]
    require(key_tuple(instance_key("seen-unnamed", generated)) in unnamed, "the generated id isn't listed")
    return f"100 writes each visible on 2 nodes, {per_round:.1f} ms per round"


@check("batch-is-one-revision")
def batch_is_one_revision(harness):
    """A batch is applied atomically in one revision. Its instances share a lease or are permanent."""
    n1, n2, n3 = harness.healthy_cluster().nodes
    lease = grant_lease(n1, 60).lease.lease_id
    before = list_all(n2)[0]
    response = batch_register(
        n2, [new_instance("batch", f"b{i}") for i in range(999)] + [new_instance("batch")], lease=lease
    )
    require(response.changed, "changed is not set")
    assert_equal(len(response.ids), 1000, "ids")
    assert_equal(response.ids[:2], ["b0", "b1"], "first ids")
    require(response.ids[999], "the server didn't generate an id")
    assert_equal(response.header.revision, before + 1, "revision of a batch of 1,000")
    records = list_all(n3, select_services("batch"))[1]
    assert_equal(len(records), 1000, "records listed")
    assert_equal({r.create_revision for r in records.values()}, {response.header.revision}, "create revisions")
    assert_equal({r.lease_id for r in records.values()}, {lease}, "leases")
    repeated = batch_register(n1, [new_instance("batch", f"b{i}") for i in range(999)], lease=lease)
    require(
        not repeated.changed and repeated.header.revision == response.header.revision, "the repeated batch was applied"
    )
    expect_error(
        lambda: batch_register(n1, [new_instance("batch-bad", "ok"), new_instance("batch-bad", "bad", weight=70_000)]),
        "INVALID_ARGUMENT",
        "INVALID_FIELD",
        outcome="not_applied",
        path="instances[1].weight",
    )
    assert_equal(list_all(n2, select_services("batch-bad"))[1], {}, "records of a rejected batch")
    revoked = n3.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=lease))
    require(
        revoked.existed and revoked.removed == 1000,
        f"RevokeLease returned existed={revoked.existed}, removed={revoked.removed}",
    )
    assert_equal(revoked.header.revision, response.header.revision + 1, "revision of the revoke")
    assert_equal(list_all(n1, select_services("batch"))[1], {}, "records after the revoke")
    return "1,000 instances added and removed in one revision each; an invalid batch added none"


@check("all-pages-have-one-revision")
def all_pages_have_one_revision(harness):
    """All pages of a list are read at the same revision and omit no records, even with concurrent writes and with a
    different node serving each page."""
    cluster = harness.healthy_cluster()
    nodes = cluster.nodes
    batch_register(nodes[0], [new_instance("paged", f"p{i:04}") for i in range(700)])
    iteration = iter(range(10_000))
    seen, revisions, count = [], set(), 0
    for page in list_pages(
        nodes[0], select_services("paged"), page_size=50, next_node=lambda _: nodes[next(iteration) % 3]
    ):
        count += 1
        require(len(page.instances) <= 50, f"page has {len(page.instances)} instances, want at most 50")
        seen += [instance.key.id for instance in page.instances]
        revisions.add(page.header.revision)
        # Update, add and remove instances between pages. The list must not reflect any of these writes.
        register(nodes[count % 3], new_instance("paged", f"p{600 + count:04}", tags=["late"]), permanent=True)
        register(nodes[count % 3], new_instance("paged", f"q{count:04}"), permanent=True)
        nodes[1].registry.Deregister(pb.DeregisterRequest(key=instance_key("paged", f"p{690 - count:04}")))
    assert_equal(len(revisions), 1, f"revisions of {count} pages")
    assert_equal(seen, [f"p{i:04}" for i in range(700)], "ids on all pages")
    defaults = next(list_pages(nodes[2], select_services("paged"), page_size=0))
    require(
        len(defaults.instances) == 500 and defaults.next_page_token,
        f"default page has {len(defaults.instances)} instances, want 500 and a page token",
    )
    return f"{count} pages from 3 nodes at revision {revisions.pop()}"


@check("selectors-filter-instances")
def selectors_filter_instances(harness):
    """Selectors support every field and operator, prefixes, namespaces and `serving`."""
    n1, n2, _ = harness.healthy_cluster().nodes
    starting, draining = pb.Instance.STARTING, pb.Instance.DRAINING
    batch_register(
        n1,
        [
            new_instance("f-a", "1", zone="z1", region="r1", version="1.0", tags=["blue"], metadata={"team": "x"}),
            new_instance("f-a", "2", zone="z2", region="r1", version="2.0", tags=["blue", "new"], status=draining),
            new_instance("f-b", "3", zone="z1", weight=0, metadata={"team": "y"}),
            new_instance("f-b", "4", status=starting, ports=[pb.Port(name="grpc", number=1)]),
            new_instance("f-a", "5", namespace="other", zone="z1"),
        ],
    )

    def selected_ids(selector) -> list:
        return sorted_ids(list_all(n2, selector)[1])

    def match(field, op, *values):
        return pb.Match(field=field, op=pb.Match.Op.Value(op), values=values)

    by_prefix = {"service_prefix": "f-"}
    cases = [
        ("prefix", pb.Selector(**by_prefix), ["1", "2", "3", "4"]),
        ("two services", select_services("f-a", "f-b"), ["1", "2", "3", "4"]),
        ("other namespace", select_services("f-a", namespace="other"), ["5"]),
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
            "multiple conditions",
            pb.Selector(matches=[match("tag", "IN", "blue"), match("zone", "NOT_IN", "z2")], **by_prefix),
            ["1"],
        ),
    ]
    for description, selector, expected in cases:
        assert_equal(selected_ids(selector), expected, description)
    return f"{len(cases)} selectors"


@check("watch-shows-changes-of-matching-instances")
def watch_shows_changes_of_matching_instances(harness):
    """A watch reports a REMOVE when an instance stops matching the selector, and a PUT when it starts matching."""
    n1, n2, _ = harness.healthy_cluster().nodes
    register(n1, new_instance("enters", "a", status=pb.Instance.STARTING), permanent=True)
    put, remove = pb.Change.PUT, pb.Change.REMOVE
    with WatchStream(n2, select_services("enters", serving=True), snapshot=True) as stream:
        first = stream.next()
        is_empty = first.kind == pb.WatchResponse.SNAPSHOT and not first.changes and not first.more
        require(is_empty, "the watch doesn't start with an empty snapshot")

        def assert_update_emits(update, kind, reason):
            n1.registry.Update(update)
            message = stream.until(lambda m: m.changes)
            change = message.changes[0]
            assert_equal((len(message.changes), change.kind, change.reason), (1, kind, reason), "change")

        a = instance_key("enters", "a")
        unset, left = pb.Change.REASON_UNSPECIFIED, pb.Change.LEFT_SELECTOR
        assert_update_emits(pb.UpdateRequest(key=a, status=pb.Instance.UP), put, unset)
        assert_update_emits(pb.UpdateRequest(key=a, weight=0), remove, left)
        # The instance no longer matches the selector, so the watch must not report this change.
        n1.registry.Update(pb.UpdateRequest(key=a, version="9"))
        assert_update_emits(pb.UpdateRequest(key=a, weight=5), put, unset)
        n1.registry.Deregister(pb.DeregisterRequest(key=a))
        change = stream.until(lambda m: m.changes).changes[0]
        assert_equal((change.kind, change.reason), (remove, pb.Change.DEREGISTERED), "change")
    return "the instance entered the selection twice, left it once, and was deregistered"


@check("leases-hold-their-instances")
def leases_hold_their_instances(harness):
    """Leased instances are removed when their dedicated or shared lease expires, but permanent instances remain."""
    n1, n2, n3 = harness.healthy_cluster().nodes
    dedicated = register(n1, new_instance("lease-modes", "own"), ttl=1.5)
    require(dedicated.instance.lease_id > 0, "the dedicated lease has no id")
    assert_equal(dedicated.instance.ttl.ToMilliseconds(), 1500, "ttl in ms")
    lease_info = n2.leases.GetLease(pb.GetLeaseRequest(lease_id=dedicated.instance.lease_id))
    require(lease_info.lease.own and lease_info.lease.instances == 1, f"unexpected dedicated lease: {lease_info.lease}")
    default = register(n1, new_instance("lease-modes", "default"))
    assert_equal(default.instance.ttl.ToMilliseconds(), 15_000, "default ttl in ms")
    n1.registry.Deregister(pb.DeregisterRequest(key=instance_key("lease-modes", "default")))
    expect_error(
        lambda: n3.leases.GetLease(pb.GetLeaseRequest(lease_id=default.instance.lease_id)),
        "NOT_FOUND",
        "LEASE_NOT_FOUND",
    )
    shared = grant_lease(n2, 1.5).lease.lease_id
    for number in range(3):
        register(n3, new_instance("lease-modes", f"shared{number}"), lease=shared)
    register(n1, new_instance("lease-modes", "permanent"), permanent=True)
    lease_info = n1.leases.GetLease(pb.GetLeaseRequest(lease_id=shared))
    require(
        not lease_info.lease.own and lease_info.lease.instances == 3, f"unexpected shared lease: {lease_info.lease}"
    )
    assert_equal(
        sorted(k.id for k in lease_info.instances), ["shared0", "shared1", "shared2"], "instances of the shared lease"
    )
    poll("both leases expire", lambda: sorted_ids(list_all(n2, select_services("lease-modes"))[1]) == ["permanent"], 5)
    permanent = n1.registry.Get(pb.GetRequest(key=instance_key("lease-modes", "permanent"))).instance
    assert_equal(permanent.lease_id, 0, "lease of a permanent record")
    response = renew_and_wait(n3, [shared], seq=7)
    assert_equal(
        (response.seq, response.results[0].outcome), (7, pb.RenewResult.NOT_FOUND), "renewal of an expired lease"
    )
    return "dedicated and shared leases expired, the permanent instance remained"


@check("register-takes-over-instances")
def register_takes_over_instances(harness):
    """Register can take over an instance from any lease. If the old lease was dedicated, it is removed in the same
    revision."""
    n1, n2, n3 = harness.healthy_cluster().nodes
    first = register(n1, new_instance("taken", "a"), ttl=60)
    shared = grant_lease(n2, 60).lease.lease_id
    second = register(n2, new_instance("taken", "a"), lease=shared)
    assert_equal(outcome_name(second), "TOOK_OVER", "outcome of moving from a dedicated to a shared lease")
    assert_equal(second.instance.lease_id, shared, "lease")
    response = renew_and_wait(n3, [first.instance.lease_id, shared])
    assert_equal([r.outcome for r in response.results], [pb.RenewResult.NOT_FOUND, pb.RenewResult.RENEWED], "renewals")
    assert_equal(response.results[1].instances, 1, "instances of the shared lease")
    third = register(n3, new_instance("taken", "a"), permanent=True)
    assert_equal(outcome_name(third), "TOOK_OVER", "outcome of making a leased instance permanent")
    response = renew_and_wait(n1, [shared])
    renewal = response.results[0]
    assert_equal((renewal.outcome, renewal.instances), (pb.RenewResult.RENEWED, 0), "renewal of the empty shared lease")
    newer = register(n1, new_instance("taken", "b", incarnation=10), ttl=60)
    newest = register(n1, new_instance("taken", "b", incarnation=11), ttl=60)
    assert_equal(outcome_name(newest), "TOOK_OVER", "outcome of a newer incarnation")
    require(newest.instance.lease_id != newer.instance.lease_id, "a newer incarnation kept its predecessor's lease")
    response = renew_and_wait(n2, [newer.instance.lease_id])
    assert_equal(response.results[0].outcome, pb.RenewResult.NOT_FOUND, "the predecessor's renewal")
    return "3 takeovers: dedicated to shared, shared to permanent, older to newer incarnation"


@check("smaller-incarnation-is-fenced")
def smaller_incarnation_is_fenced(harness):
    """An older incarnation can't register, update or deregister the instance, not even after a Deregister."""
    n1, n2, n3 = harness.healthy_cluster().nodes
    k = instance_key("fenced", "a")
    register(n1, new_instance("fenced", "a", incarnation=100))
    register(n2, new_instance("fenced", "a", incarnation=200))
    attempts = [
        lambda: register(n3, new_instance("fenced", "a", incarnation=100)),
        lambda: register(n3, new_instance("fenced", "a")),  # incarnation 0 can't replace a nonzero one
        lambda: n1.registry.Update(pb.UpdateRequest(key=k, weight=1, incarnation=100)),
        lambda: n2.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=100)),  # e.g. a delayed shutdown hook
    ]
    before = list_all(n1, select_services("fenced"))
    for attempt in attempts:
        expect_error(attempt, "FAILED_PRECONDITION", "FENCED", outcome="not_applied")
    assert_equal(list_all(n2, select_services("fenced")), before, "the list after four fenced attempts")
    removal = n3.registry.Deregister(pb.DeregisterRequest(key=k, incarnation=200))
    require(removal.existed, "the owner's Deregister found no instance")
    register_again = lambda: register(n1, new_instance("fenced", "a", incarnation=200))  # noqa: E731
    expect_error(register_again, "FAILED_PRECONDITION", "FENCED", outcome="not_applied")
    register(n1, new_instance("fenced", "a", incarnation=201))
    n2.registry.Deregister(pb.DeregisterRequest(key=k))  # operators omit the incarnation, which skips the check
    return "4 writes by an old incarnation and 1 after deregistration were all FENCED"


@check("repeated-writes-change-nothing")
def repeated_writes_change_nothing(harness):
    """Repeating a Register renews the lease without creating a revision or a watch event. Other writes are idempotent
    too."""
    n1, n2, n3 = harness.healthy_cluster().nodes
    first = register(n1, new_instance("again", "a", tags=["y", "x"]), ttl=30)
    revision = first.header.revision
    with WatchStream(n2, select_services("again"), snapshot=True, progress_interval=to_duration(0.2)) as stream:
        # The watch's node may not have applied the first registration yet, so wait for it.
        while stream.next().position.revision < revision:
            pass
        for node in (n1, n2, n3):
            response = register(node, new_instance("again", "a", tags=["x", "y"]), ttl=30)
            assert_equal(outcome_name(response), "UNCHANGED", "outcome")
            assert_equal(response.instance, first.instance, "record")
            assert_equal(response.header.revision, revision, "revision")
        for _ in range(3):
            message = stream.next()
            assert_equal(message.kind, pb.WatchResponse.PROGRESS, "kind of message after repeated writes")
            assert_equal(message.position.revision, revision, "position of the watch")
    changed = register(n3, new_instance("again", "a", tags=["x"]), ttl=30)
    assert_equal(
        (outcome_name(changed), changed.instance.lease_id),
        ("CHANGED", first.instance.lease_id),
        "outcome and lease after changing the record",
    )
    assert_equal(changed.header.revision, revision + 1, "revision of a change")
    for existed in (True, False):
        removal = n1.registry.Deregister(pb.DeregisterRequest(key=instance_key("again", "a")))
        assert_equal((removal.existed, removal.header.revision), (existed, revision + 2), "Deregister")
    chosen_id = (1 << 62) + harness.rng.randrange(1 << 40)
    grants = [grant_lease(node, 30, chosen_id) for node in (n1, n2)]
    assert_equal(grants[0].header.revision, grants[1].header.revision, "revision after a repeated grant")
    for existed in (True, False):
        assert_equal(n2.leases.RevokeLease(pb.RevokeLeaseRequest(lease_id=chosen_id)).existed, existed, "Revoke")
    for _ in range(2):
        assert_equal(
            renew_and_wait(n1, [chosen_id]).results[0].outcome,
            pb.RenewResult.NOT_FOUND,
            "Renew",
        )
    return "3 repeated registrations, no new revision, no watch message"


@check("expected-revisions-are-checked")
def expected_revisions_are_checked(harness):
    """A write with `expected_mod_revision` is only applied if the instance is at that revision. A value of 0 requires
    that the instance doesn't exist."""
    n1, n2, _ = harness.healthy_cluster().nodes
    created = register(n1, new_instance("cas", "a"), permanent=True, expected_revision=0)
    api_error = expect_error(
        lambda: register(n2, new_instance("cas", "a", tags=["t"]), permanent=True, expected_revision=0),
        "ABORTED",
        "REVISION_MISMATCH",
        outcome="not_applied",
    )
    assert_equal(
        api_error.metadata.get("revision"), str(created.instance.mod_revision), "the current revision in the error"
    )
    changed = n2.registry.Update(
        pb.UpdateRequest(key=instance_key("cas", "a"), weight=7, expected_mod_revision=created.instance.mod_revision)
    )
    require(changed.changed and changed.instance.weight == 7, "the update wasn't applied")
    stale_removal = pb.DeregisterRequest(
        key=instance_key("cas", "a"), expected_mod_revision=created.instance.mod_revision
    )
    expect_error(lambda: n1.registry.Deregister(stale_removal), "ABORTED", "REVISION_MISMATCH", outcome="not_applied")
    other_lease = pb.DeregisterRequest(key=instance_key("cas", "a"), lease_id=12345)
    require(not n1.registry.Deregister(other_lease).existed, "Deregister with the wrong lease id removed the instance")
    require(len(list_all(n2, select_services("cas"))[1]) == 1, "the record is gone")
    return "4 conditional writes"


@check("stale-reads-report-their-age")
def stale_reads_report_their_age(harness):
    """Stale reads report their age. A read with `min_revision` waits for that revision, and a read with `max_age`
    fetches a new read index if the node's data is too old."""
    cluster = harness.healthy_cluster()
    ages = []
    for server in cluster:
        node = server.node
        request = pb.ListRequest(selector=select_services("none"), read=stale_read())
        poll(
            f"{node.name} reports an age for stale reads",
            lambda n=node: n.registry.List(request).header.HasField("age"),
            5,
        )
        response = node.registry.List(request)
        require(response.header.stale and response.header.node == node.name, f"unexpected header: {response.header}")
        ages.append(response.header.age.ToMilliseconds())
        fresh = node.registry.List(pb.ListRequest(selector=select_services("none"), read=stale_read(0.4)))
        age = fresh.header.age.ToMilliseconds()
        require(age <= 400, f"age {age} ms with a max_age of 400 ms")
        default = node.registry.List(pb.ListRequest(selector=select_services("none")))
        assert_equal(default.header.stale, False, "stale flag of a default read")
    n1, n2, n3 = cluster.nodes
    for number in range(50):
        revision = register(n1, new_instance("own-writes", f"{number}")).header.revision
        read = pb.ReadOptions(consistency=pb.ReadOptions.STALE, min_revision=revision)
        response = (n2, n3)[number % 2].registry.Get(
            pb.GetRequest(key=instance_key("own-writes", f"{number}"), read=read)
        )
        require(response.header.revision >= revision, "a read returned a revision below min_revision")
    return f"ages {'/'.join(str(age) for age in ages)} ms, 50 writes read on other nodes"


@check("watch-resumes-on-another-node")
def watch_resumes_on_another_node(harness):
    """A watch can resume on any node from a position returned by List or Watch, without gaps or duplicates."""
    nodes = harness.healthy_cluster().nodes
    page = nodes[0].registry.List(pb.ListRequest(selector=select_services("moves")))
    position, view, steps = page.position, set(), 0
    for iteration in range(12):
        written = register(nodes[iteration % 3], new_instance("moves", f"m{iteration}"), permanent=True).header.revision
        with WatchStream(nodes[(iteration + 1) % 3], select_services("moves"), after=position) as stream:
            while position.revision < written:
                message = stream.next()
                require(message.kind != pb.WatchResponse.SNAPSHOT, "the resumed watch sent a snapshot")
                for change in message.changes:
                    require(change.revision > position.revision, "the resumed watch repeated an old change")
                    require(change.instance.key.id not in view, f"{change.instance.key.id} was delivered twice")
                    view.add(change.instance.key.id)
                if not message.more:
                    position = message.position
                    steps += 1
    assert_equal(view, {f"m{iteration}" for iteration in range(12)}, "instances received across 12 watches")
    return f"12 watches over 3 nodes, {steps} steps"


@check("watches-survive-half-closed-stream")
def watches_survive_half_closed_stream(harness):
    """Watches keep running after the client half-closes their stream, unless they were cancelled explicitly."""
    nodes = harness.healthy_cluster().nodes
    requests = [
        pb.WatchManyRequest(
            create=pb.CreateWatch(watch_id=i, watch=pb.WatchRequest(selector=select_services(f"many{i}")))
        )
        for i in range(1, 21)
    ] + [pb.WatchManyRequest(cancel=pb.CancelWatch(watch_id=20))]
    call = nodes[1].registry.WatchMany(iter(requests), timeout=20)  # gRPC half-closes the stream when the iterator ends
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
                register(nodes[0], new_instance(f"many{i}", "a"), permanent=True)
        if len(seen) == 19:
            break
    call.cancel()
    assert_equal(cancelled, {20}, "cancelled watches")
    assert_equal(seen, {i: f"many{i}" for i in range(1, 20)}, "changes by watch")
    return "19 watches continued after the half-close, 1 was cancelled"


@check("new-watches-miss-no-changes", timeout_s=60)
def new_watches_miss_no_changes(harness):
    """Watches that start during writes receive a snapshot and all later changes, without gaps or duplicates."""
    from .load import BackgroundWriter

    cluster = harness.healthy_cluster()
    writers = [BackgroundWriter(cluster.nodes, "joined", f"j{i}", pause_s=0) for i in range(2)]
    for writer in writers:
        writer.start()
    watchers = []
    try:
        for iteration in range(30):
            watcher = Watcher(cluster.nodes[iteration % 3], select_services("joined"), f"watcher {iteration}")
            watcher.start()
            watchers.append(watcher)
            poll("the watcher receives a snapshot", lambda w=watcher: w.failure or w.view.revision, 10)
    finally:
        for writer in writers:
            writer.stop()
    revision, records = list_all(cluster.nodes[0], select_services("joined"))
    for watcher in watchers:
        watcher.wait_for_revision(revision)
        require(
            watcher.view.records_at(revision) == records, f"{watcher.view.name} differs from the list at {revision}"
        )
        watcher.stop()
    for writer in writers:
        writer.assert_none_missing(records)
    return f"30 watches started during {len(records)} writes"


@check("services-and-namespaces-are-counted")
def services_and_namespaces_are_counted(harness):
    """ListServices and ListNamespaces return the correct counts."""
    n1, n2, _ = harness.healthy_cluster().nodes
    status = pb.Instance
    batch_register(
        n1,
        [new_instance("sum-a", f"{i}", "sums", status=s) for i, s in enumerate([status.UP, status.UP, status.DOWN])]
        + [
            new_instance("sum-b", "x", "sums", status=status.STARTING),
            new_instance("sum-b", "y", "sums", status=status.DRAINING),
        ],
    )
    response = n2.registry.ListServices(pb.ListServicesRequest(namespace="sums"))
    counts = {s.service: (s.starting, s.up, s.draining, s.down) for s in response.services}
    assert_equal(counts, {"sum-a": (0, 2, 0, 1), "sum-b": (1, 0, 1, 0)}, "services")
    response = n2.registry.ListNamespaces(pb.ListNamespacesRequest())
    found = {n.namespace: (n.services, n.instances) for n in response.namespaces}
    assert_equal(found.get("sums"), (2, 5), "namespace")
    return "2 services, 5 instances, by status"


@check("all-nodes-have-the-same-state")
def all_nodes_have_the_same_state(harness):
    """All nodes have the same state at the same applied index."""
    cluster = harness.healthy_cluster()
    index = cluster.assert_same_state()
    revision, records = cluster.assert_same_lists()
    return f"at index {index}; {len(records)} records at revision {revision}"


@check("healthy-cluster-logs-no-warnings")
def healthy_cluster_logs_no_warnings(harness):
    """A healthy cluster logs no WARN or ERROR after it has formed."""
    cluster = harness.new_cluster("quiet").start()
    log_offsets = {server.name: len(server.output()) for server in cluster}
    for number in range(50):
        register(cluster.nodes[number % 3], new_instance("quiet", f"{number}"))
    with WatchStream(cluster.nodes[1], select_all(), snapshot=True) as stream:
        stream.next()
    for server in cluster:
        list_all(server.node)
        for line in server.output()[log_offsets[server.name] :].splitlines():
            if re.search(r"\b(WARN|ERROR)\b", line):
                raise CheckFailed(f"{server.name} logged: {line.strip()}")
    codes = []
    for name in ("n3", "n2", "n1"):
        codes.append(cluster[name].terminate()[0])
    assert_equal(codes, [0, 0, 0], "exit codes after SIGTERM, one after another")
    for server in cluster:
        for line in server.output().splitlines():
            require(not re.search(r"\bERROR\b|panicked at", line), f"{server.name} logged: {line.strip()}")
    cluster.close()
    return "no WARN or ERROR line"
