"""Checks the age that an agent reports while its node's messages are delayed."""

from __future__ import annotations

import time
from contextlib import closing

from prove.checks import check, poll, require
from prove.peer_proxy import slow_link

from ..agent import Agent
from ..consul.support import add_instance, call
from ..mounted import OUTAGE_LOGS, TIMEOUT_S

# The delay is below the agent's timeout for a silent watch, and well above the age of a healthy node.
DELAY_S = 1.5
AGE_RESOLUTION_S = 0.001


def assert_age_covers_write(cluster, agent: Agent, service: str) -> None:
    """Registers a service. Until the agent lists it, the agent's age must be at least that of the write."""
    add_instance(cluster, f"{service}/a", "10.0.0.1")
    written_at, samples = time.monotonic(), []

    def is_listed():
        real_s = time.monotonic() - written_at
        response = call(agent, "GET", f"catalog/service/{service}")
        samples.append((real_s, int(response.headers["X-Consul-LastContact"]) / 1000))
        return response.ok()

    poll("the agent lists the service", is_listed, TIMEOUT_S)
    for real_s, age_s in samples[:-1]:
        require(age_s + AGE_RESOLUTION_S >= real_s, f"the age is {age_s} s, but a write of {real_s:.3f} s is missing")


@check("slow-link", expected_logs=OUTAGE_LOGS)
def age_includes_the_time_in_transit(harness):
    cluster = harness.new_cluster("slow-link", size=1)
    with closing(cluster), slow_link(cluster["n1"].client_port, DELAY_S) as endpoint:
        cluster["n1"].flags["client_advertise_addr"] = endpoint
        cluster.start()
        with closing(Agent(harness, endpoint).start()) as agent:
            for service in "abc":
                assert_age_covers_write(cluster, agent, service)
    return f"no age was too low with a delay of {DELAY_S} s"
