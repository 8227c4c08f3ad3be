"""Tests the judge's model, the shortening of histories and the other checks, with small histories."""

import random
from contextlib import closing
from dataclasses import replace

import pytest

from .guarantees import check_fencing, check_leases, check_view, find_gaps
from .history import OK, REFUSED, SECOND_NS, UNKNOWN, Call
from .linearizability import LINEARIZABLE, VIOLATION, Judge, check_registers, may_be_needed, shorten


@pytest.fixture(scope="module")
def judge():
    with closing(Judge()) as judge:
        yield judge


def call(start_s, end_s, op, value=None, result=OK, expected=None, client="etcd@n1", key="key"):
    return Call(client, key, op, int(start_s * SECOND_NS), int(end_s * SECOND_NS), value, expected, result)


A = call(0, 1, "write", "a")
CORRECT = {
    "absent at first": [call(0, 1, "read")],
    "old value during a write": [A, call(2, 5, "write", "b"), call(3, 4, "read", "a")],
    "deletion": [A, call(2, 3, "write"), call(4, 5, "read")],
    "unknown write never applied": [A, call(2, 3, "write", "b", UNKNOWN), call(4, 5, "read", "a")],
    "unknown write applied late": [call(0, 1, "write", "b", UNKNOWN), call(2, 3, "read"), call(4, 5, "read", "b")],
    "unknown write explains a refusal": [A, call(2, 3, "write", "b", UNKNOWN), call(4, 5, "swap", "c", REFUSED, "a")],
    "unknown read": [A, call(2, 3, "read", None, UNKNOWN)],
    "swap": [A, call(2, 3, "swap", "b", OK, "a"), call(4, 5, "swap", "c", REFUSED, "a"), call(6, 7, "read", "b")],
    "replace": [call(-2, -1, "replace", "b", REFUSED), A, call(2, 3, "replace", "c"), call(4, 5, "read", "c")],
}
WRONG = {
    "lost write": [A, call(2, 3, "read")],
    "stale read": [A, call(2, 3, "write", "b"), call(4, 5, "read", "a")],
    "read from the future": [call(-2, -1, "read", "a"), A],
    "reads go back": [A, call(2, 9, "write", "b"), call(3, 4, "read", "b"), call(5, 6, "read", "a")],
    "two swaps win": [A, call(2, 3, "swap", "b", OK, "a"), call(2, 3, "swap", "c", OK, "a")],
    "swap refused without cause": [A, call(2, 3, "swap", "b", REFUSED, "a")],
    "refused swap applied": [A, call(2, 3, "swap", "b", REFUSED, "c"), call(4, 5, "read", "b")],
    "unknown swap ignores its condition": [A, call(2, 3, "swap", "b", UNKNOWN, "c"), call(4, 5, "read", "b")],
    "absent key replaced": [call(0, 1, "replace", "a")],
    "unknown write applied twice": [
        call(0, 1, "write", "a", UNKNOWN),
        call(2, 3, "read", "a"),
        call(4, 5, "write", "b"),
        call(6, 7, "read", "a"),
    ],
}


@pytest.mark.parametrize("name", CORRECT)
def test_correct_history_passes(judge, name):
    assert judge.verdict(CORRECT[name]) == LINEARIZABLE


@pytest.mark.parametrize("name", WRONG)
def test_wrong_history_fails(judge, name):
    assert judge.verdict(WRONG[name]) == VIOLATION


def test_keys_are_judged_separately(judge):
    assert check_registers(judge, [A, call(2, 3, "read", key="other")]) == ([], [])


def test_timeout_gives_no_verdict():
    calls = [call(0, 1, "write", str(number), UNKNOWN) for number in range(40)] + [call(2, 3, "read", "never")]
    with closing(Judge(timeout_s=0.05)) as judge:
        assert check_registers(judge, calls) == ([], ["key"])


def random_history(rng, length):
    """Returns overlapping calls to a correct register. Call number N takes effect at N seconds, if at all."""
    calls, states = [], [None]
    for now in range(length):
        op, state = rng.choice(["read", "read", "write", "swap", "replace"]), states[-1]
        value = state if op == "read" else None if op == "write" and rng.random() < 0.3 else f"v{now}"
        expected = rng.choice(states[-2:]) if op == "swap" else None
        holds = {"swap": expected == state, "replace": state is not None}.get(op, True)
        result = UNKNOWN if rng.random() < 0.15 else OK if holds else REFUSED
        if holds and (result == OK or rng.random() < 0.5):
            states.append(value)
        start, end = now - rng.uniform(0, 2), now + rng.uniform(-1 if result == UNKNOWN else 0, 2)
        calls.append(call(start, max(start, end), op, value, result, expected))
    return calls


def test_removals_keep_a_correct_history_correct(judge):
    rng, removed_writes = random.Random(1), 0
    for _ in range(200):
        calls = random_history(rng, 12)
        for candidate in rng.sample(calls, len(calls)):
            assert judge.verdict(calls) == LINEARIZABLE, "\n".join(map(str, calls))
            rest = [other for other in calls if other is not candidate]
            if not may_be_needed(candidate, rest):
                calls = rest
                removed_writes += candidate.op != "read" and candidate.result == OK
    assert removed_writes > 200


def test_shortened_history_keeps_the_write_that_was_read(judge):
    calls = []
    for number in range(20):
        calls += [call(4 * number, 4 * number + 1, "write", f"v{number}")]
        calls += [call(4 * number + 2, 4 * number + 3, "read", f"v{number}")]
    calls[21] = replace(calls[21], value="v9")
    assert shorten(judge, calls) == [calls[18], calls[20], calls[21]]


def test_shortened_history_has_no_chain_of_replacements(judge):
    calls = [A, *(call(2 * number, 2 * number + 1, "replace", f"v{number}") for number in range(1, 20))]
    calls.append(call(50, 51, "read", "v18"))
    assert shorten(judge, calls) == [A, *calls[-3:]]


@pytest.mark.parametrize(
    ("renewal", "gone_at_s", "is_early"),
    [(OK, 4.9, True), (OK, 5.1, False), (UNKNOWN, 3.1, False), (UNKNOWN, 2.9, True), (OK, 1.5, True)],
)
def test_lease_lasts_from_the_start_of_its_last_renewal(renewal, gone_at_s, is_early):
    calls = [call(0, 1, "grant", 3), call(2, 2.5, "renew", 3, renewal), call(1, gone_at_s, "look up", 3, REFUSED)]
    assert bool(check_leases(calls)) == is_early


@pytest.mark.parametrize(
    ("later", "summary"),
    [
        (call(2, 3, "hold", 8, client="other"), None),
        (call(2, 3, "hold", 7), None),
        (call(0.5, 3, "hold", 6, client="other"), None),
        (call(2, 3, "hold", 6, REFUSED, client="other"), None),
        (call(2, 3, "hold", 6, client="other"), "the fencing token of key has decreased"),
        (call(2, 3, "hold", 7, client="other"), "two holders of key have the same fencing token"),
    ],
)
def test_fencing_tokens_increase(later, summary):
    violations = check_fencing([call(0, 1, "hold", 7), later])
    assert [violation.summary for violation in violations] == ([summary] if summary else [])


@pytest.mark.parametrize("view", [{}, {"a": "old"}, {"a": "new", "deleted": "old"}])
def test_view_must_equal_the_list(view):
    assert check_view("watcher", {"a": "new"}, {"a": "new"}) == []
    assert len(check_view("watcher", view, {"a": "new"})) == 1


def test_run_without_successful_calls_has_gaps():
    calls = [call(0, 1, "read")] * 3 + [call(0, 1, "write", "a", UNKNOWN)] * 3 + [call(0, 1, "grant", 3)] * 3
    assert find_gaps(calls, {("etcd", "read")}) == []
    assert find_gaps(calls, {("etcd", "write"), ("consul", "read"), ("etcd", "grant")}) == [
        "consul has only 0 successful calls of the kind 'read'",
        "etcd has only 0 successful calls of the kind 'write'",
        "no client has seen a lease end",
    ]
