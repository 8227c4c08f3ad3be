"""However a call ends, the counts of watches, streams, tasks, descriptors and budgets return to their baseline."""

from contextlib import ExitStack
from dataclasses import replace

import pytest

from prove.checks import poll

from . import agent_calls, node_calls
from .deployment import SETTLE_TIMEOUT_S
from .endings import Ending

CASES = node_calls.CASES + agent_calls.CASES
CALLS = 4
# Each protocol once, and each ending for the call that passes through both the agent and a node.
DEFAULT_TIER = {
    "grpc-watch-many-cancellation",
    "http-events-broken-connection",
    "xds-stream-timeout",
    "etcd-lock-cancellation",
    *(f"consul-key-{ending.value}" for ending in Ending),
    "dns-query-broken-connection",
    "eureka-register-answer",
    "redis-subscribe-cancellation",
    "zookeeper-session-broken-connection",
}
assert DEFAULT_TIER <= set(map(str, CASES))


def run_calls(deployment, case, count, baseline):
    def are_open():
        return deployment.counts()[case.holds] >= baseline[case.holds] + count

    with ExitStack() as calls:
        for _ in range(count):
            calls.enter_context(case.open(deployment))
        # A call with a short timeout may already have ended.
        if case.ending is not Ending.TIMEOUT:
            poll(f"{case.holds} counts the open calls", are_open, SETTLE_TIMEOUT_S)


@pytest.mark.parametrize(
    "case", [pytest.param(it, id=str(it), marks=[] if str(it) in DEFAULT_TIER else [pytest.mark.full]) for it in CASES]
)
def test_call_leaves_nothing_behind(deployment, case):
    # The first call may open what later ones share, such as a connection from the agent to the node.
    with replace(case, ending=Ending.ANSWER).open(deployment):
        pass
    baseline = deployment.baseline()
    run_calls(deployment, case, CALLS, baseline)
    deployment.wait_for_return(baseline)
