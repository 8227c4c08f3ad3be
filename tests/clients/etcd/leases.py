"""Checks the Lease calls."""

from __future__ import annotations

import time

from prove.checks import assert_equal, check, poll, require

from ..support import request
from .support import HOST, LEASE_BIT, TIMEOUT_S, expect_error, instances, key, ports, put, shared_client


@check("leases-revoke")
def revoking_deletes_all_keys(harness):
    _, client = shared_client(harness)
    lease = client.lease(60)
    for port in (1, 2, 3):
        put(client, "revoked", port, lease=lease)
    put(client, "revoked", 3)  # A put without a lease detaches the key.
    assert_equal((lease.ttl, lease.granted_ttl), (60, 60), "TTL")
    require(30 < lease.remaining_ttl <= 60, f"the remaining TTL is {lease.remaining_ttl}")
    attached = sorted(name for name in lease.keys if name.startswith(b"/services/"))
    assert_equal(attached, [key("revoked", 1), key("revoked", 2)], "keys of the lease")
    assert_equal([(renewed.ID, renewed.TTL) for renewed in lease.refresh()], [(lease.id, 60)], "renewal")
    lease.revoke()
    assert_equal(ports(client, "revoked"), [3], "ports after the revocation")
    assert_equal([(renewed.ID, renewed.TTL) for renewed in lease.refresh()], [(lease.id, 0)], "late renewal")
    assert_equal(lease.remaining_ttl, -1, "remaining TTL of a revoked lease")


@check("leases-expire")
def only_refreshed_lease_survives(harness):
    _, client = shared_client(harness)
    refreshed = client.lease(2)
    put(client, "expiring", 1, lease=refreshed)
    granted_at = time.monotonic()
    put(client, "expiring", 2, lease=client.lease(3))
    poll("one key expires", lambda: refreshed.refresh() and ports(client, "expiring") != [1, 2], TIMEOUT_S)
    elapsed_s = time.monotonic() - granted_at
    assert_equal(ports(client, "expiring"), [1], "ports")
    require(elapsed_s >= 3, f"a lease of 3 s expired after {elapsed_s:.2f} s")
    return f"a lease of 3 s expired after {elapsed_s:.2f} s"


@check("leases-ids-and-limits")
def leases_are_those_of_roster(harness):
    server, client = shared_client(harness)
    for port, lease in enumerate([client.lease(60), client.lease(60, lease_id=7)], 1):
        require(lease.id > 0, f"the lease id is {lease.id}")
        put(client, "leased", port, lease=lease)
        instance = instances(server, "leased")[f"{HOST}:{port}"]
        assert_equal((int(instance["leaseId"]), instance["ttl"]), (lease.id ^ LEASE_BIT, "60s"), "lease in Roster")
    assert_equal(lease.id, 7, "the chosen id")
    request(server, "DELETE", f"/v1/leases/{7 ^ LEASE_BIT}").ok()
    assert_equal((lease.refresh()[0].TTL, ports(client, "leased")), (0, [1]), "TTL and ports after Roster revoked it")
    assert_equal([client.lease(ttl).ttl for ttl in (-1, 0, 1, 10**7)], [1, 1, 1, 49 * 86_400], "granted TTLs")
    for id in (LEASE_BIT, -1):
        expect_error(f"lease id {id}", lambda id=id: client.lease(60, lease_id=id))
