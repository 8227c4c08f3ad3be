"""A program that registers with py-eureka-client, and prints the instances of ORDERS that the library knows."""

import json
import signal
import sys
import threading

from py_eureka_client import eureka_client

servers, instance_id, port, duration_s = sys.argv[1:]
stop, heartbeats_ended = threading.Event(), threading.Event()
signal.signal(signal.SIGTERM, lambda *_: stop.set())
client = eureka_client.init(
    eureka_server=servers,
    app_name="orders",
    instance_id=instance_id,
    instance_host="127.0.0.1",
    instance_ip="127.0.0.1",
    instance_port=int(port),
    metadata={"team": "shop"},
    renewal_interval_in_secs=1,
    duration_in_secs=int(duration_s),
)


async def end_heartbeats():
    heartbeats_ended.set()
    threading.Event().wait()


while not stop.wait(0.2):
    instances = client.applications.get_application("orders").up_instances
    print("sees", json.dumps(sorted(it.instanceId for it in instances)), flush=True)
# The library's `stop` leaves its heartbeat thread running, and can deadlock with it.
client.send_heartbeat = end_heartbeats
heartbeats_ended.wait()
eureka_client.stop()
