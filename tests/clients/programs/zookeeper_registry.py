"""Registers an address as an ephemeral node, and prints the service's addresses whenever a watch reports a change.

Usage: zookeeper_registry.py HOST:PORT[,HOST:PORT…] SERVICE ADDRESS SESSION_TIMEOUT_SECONDS
"""

import json
import signal
import sys
import threading
import time

from kazoo.client import KazooClient, KazooState
from kazoo.exceptions import NodeExistsError, NoNodeError

hosts, service, address, timeout = sys.argv[1:]
parent = f"/services/{service}"
stopping, needs_node = threading.Event(), threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stopping.set())
retry = {"max_tries": -1, "max_delay": 0.5}
client = KazooClient(hosts=hosts, timeout=float(timeout), connection_retry=retry, command_retry=retry)


@client.add_listener
def on_state(state):
    print(f"state: {state}\n", end="", flush=True)
    if state == KazooState.LOST:
        needs_node.set()


def register():
    host, port = address.split(":")
    value = json.dumps({"host": host, "port": int(port), "timestamp": time.time()})
    client.ensure_path(parent)
    try:
        client.create(f"{parent}/{address}", value.encode(), ephemeral=True)
    except NodeExistsError:
        pass  # An earlier attempt succeeded, but its response was lost.


def print_peers(children):
    addresses = []
    for child in children:
        try:
            peer = json.loads(client.retry(client.get, f"{parent}/{child}")[0])
        except NoNodeError:
            continue
        addresses.append(f"{peer['host']}:{peer['port']}")
    print(f"peers: {json.dumps(sorted(addresses))}\n", end="", flush=True)


client.start()
client.retry(register)
client.ChildrenWatch(parent, print_peers)
while not stopping.wait(0.1):
    if needs_node.is_set():
        needs_node.clear()
        client.retry(register)
client.stop()
