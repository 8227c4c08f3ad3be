"""Injects one fault at a time. The seed decides their order, their targets and how long they last at least."""

import random
import time
from collections import Counter

from prove.checks import poll

from .clients import RegisterClient
from .deployment import PATIENCE_S
from .history import SECOND_NS

NODE_FAULTS = (
    *(f"{action}-{target}" for action in ("kill", "pause", "isolate") for target in ("leader", "follower")),
    "kill-all",
    "pause-all",
)
ROSTER_FAULTS = ("kill-agent", "pause-agent", "isolate-agent", "wipe-node", "rotate-certificates", "rotate-tokens")
FAULTS = NODE_FAULTS + ROSTER_FAULTS
REPAIRS = {"kill": "restart", "pause": "resume", "isolate": "reconnect"}
# Some outages are shorter than an election, and some longer than every TTL of the clients.
DURATION_S = (0.2, 7)
STEPS_BETWEEN_FAULTS = 20
STALE_STEPS = 5


class Nemesis:
    def __init__(self, deployment, workload, seed, stale_reads=False):
        self.deployment, self.workload, self.stale_reads = deployment, workload, stale_reads
        self.rng = random.Random(seed)
        self.injected = Counter()

    def run(self, kinds, duration_s):
        """Injects each kind of fault once, and then goes on until the time is up."""
        deadline = time.monotonic() + duration_s
        self.workload.wait_for_progress(STEPS_BETWEEN_FAULTS)
        while True:
            for kind in self.rng.sample(kinds, len(kinds)):
                if self.injected[kind] and time.monotonic() >= deadline:
                    return
                self.injected[kind] += 1
                self.inject(kind)
                self.workload.wait_for_progress(STEPS_BETWEEN_FAULTS)
                self.deployment.require_running()

    def inject(self, kind):
        deployment = self.deployment
        action, _, target = kind.partition("-")
        choice, duration_s = self.rng.randrange(6), self.rng.uniform(*DURATION_S)
        if action == "rotate":
            self.announce(kind)
            getattr(deployment, f"rotate_{target}")()
        elif action == "wipe":
            node = deployment.nodes[choice % 3]
            self.announce(kind, node)
            deployment.wipe(node)
            poll(f"{node} votes again", lambda: deployment.is_voter(node), PATIENCE_S, 0.5)
        else:
            servers = self.choose(target, choice)
            self.announce(kind, *(server for server in servers if server != "agent"))
            self.interrupt(action, servers, duration_s)

    def choose(self, target, choice):
        nodes = self.deployment.nodes
        if target in ("all", "agent"):
            return nodes if target == "all" else ["agent"]
        leader = poll("a node leads", lambda: next(filter(self.deployment.is_leader, nodes), None), PATIENCE_S)
        return [leader if target == "leader" else [node for node in nodes if node != leader][choice % 2]]

    def interrupt(self, action, servers, duration_s):
        for server in servers:
            getattr(self.deployment, action)(server)
        self.workload.reads_are_stale = self.stale_reads and action == "isolate"
        time.sleep(duration_s)
        if action == "isolate":
            # However busy the machine is, the majority must make progress during the partition.
            self.workload.wait_for_progress(STEPS_BETWEEN_FAULTS, without=[*servers, "agent"])
            if self.stale_reads:
                self.workload.wait_for_progress(STALE_STEPS, without=["agent"], kind=RegisterClient)
        self.workload.reads_are_stale = False
        for server in servers:
            getattr(self.deployment, REPAIRS[action])(server)

    def announce(self, *words):
        print(f"{self.workload.history.now_ns() / SECOND_NS:7.1f} s ", *words, flush=True)
