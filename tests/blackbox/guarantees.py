"""The guarantees other than linearizability, and the test that a run has exercised all of them."""

from collections import Counter
from operator import attrgetter

from .history import OK, REFUSED, SECOND_NS, Violation, by_key

LEASE_OPS = ("grant", "renew", "look up")
# The successful calls that each client needs of each operation that it is meant to use.
MIN_CALLS = 3


def check_leases(calls):
    """A lease must last one TTL from the start of each grant or renewal that was acknowledged."""
    violations = []
    for lease, history in by_key(calls, LEASE_OPS).items():
        promises = [call for call in history if call.op != "look up" and call.result == OK]
        ends = [call for call in history if call.result == REFUSED]
        if promises and ends:
            promise = max(promises, key=attrgetter("start_ns"))
            end = min(ends, key=attrgetter("end_ns"))
            early_s = promise.value - (end.end_ns - promise.start_ns) / SECOND_NS
            if early_s > 0:
                violations.append(Violation(f"{lease} ended at least {early_s:.3f} s early", [promise, end]))
    return violations


def check_fencing(calls):
    """A token has one holder. After a client has seen that it holds a lock, none sees that with a lower token."""
    violations = []
    for lock, history in by_key(calls, ["hold"]).items():
        holds = sorted((call for call in history if call.result == OK), key=attrgetter("start_ns"))
        unfinished = sorted(holds, key=attrgetter("end_ns"), reverse=True)
        highest, first_holds = None, {}
        for hold in holds:
            while unfinished and unfinished[-1].end_ns < hold.start_ns:
                finished = unfinished.pop()
                if highest is None or finished.value > highest.value:
                    highest = finished
            first = first_holds.setdefault(hold.value, hold)
            if first.client != hold.client:
                violations.append(Violation(f"two holders of {lock} have the same fencing token", [first, hold]))
            elif highest and hold.value < highest.value:
                violations.append(Violation(f"the fencing token of {lock} has decreased", [highest, hold]))
    return violations


def check_view(watcher, view, listed):
    """Once the writes have stopped, a watcher's view must equal a linearizable list."""
    keys = sorted(key for key in view.keys() | listed.keys() if view.get(key) != listed.get(key))
    if not keys:
        return []
    evidence = f"{keys[0]}: watched {view.get(keys[0], '(absent)')}, listed {listed.get(keys[0], '(absent)')}"
    return [Violation(f"the final view of {watcher} differs from a linearizable list in {len(keys)} keys", [evidence])]


def find_gaps(calls, required):
    """Returns the reasons why a run proves too little. `required` has pairs of a protocol and an operation."""
    counts = Counter((call.client.partition("@")[0], call.op) for call in calls if call.result == OK)
    gaps = [
        f"{protocol} has only {counts[protocol, op]} successful calls of the kind '{op}'"
        for protocol, op in sorted(required)
        if counts[protocol, op] < MIN_CALLS
    ]
    if any(op in LEASE_OPS for _, op in required) and not count_ended_leases(calls):
        gaps.append("no client has seen a lease end")
    return gaps


def count_ended_leases(calls):
    return len({call.key for call in calls if call.op in LEASE_OPS and call.result == REFUSED})
