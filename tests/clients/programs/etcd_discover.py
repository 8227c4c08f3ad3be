"""Prints the addresses of a service in etcd whenever they change: `etcd_discover.py HOST PORT SERVICE`."""

import json
import sys
import time

import etcd3
import grpc
from etcd3.events import PutEvent
from etcd3.exceptions import Etcd3Exception

host, port, service = sys.argv[1:]
prefix = f"/services/{service}/"


def show(instances):
    values = map(json.loads, instances.values())
    print(json.dumps(sorted(f"{value['host']}:{value['port']}" for value in values)), flush=True)


def follow(client):
    listing = client.get_prefix_response(prefix)
    instances = {kv.key: kv.value for kv in listing.kvs}
    show(instances)
    events, _cancel = client.watch_prefix(prefix, start_revision=listing.header.revision + 1)
    for event in events:
        if isinstance(event, PutEvent):
            instances[event.key] = event.value
        else:
            del instances[event.key]
        show(instances)


client = etcd3.client(host=host, port=int(port), timeout=3)
while True:
    try:
        follow(client)
    except (Etcd3Exception, grpc.RpcError) as error:
        print(f"watch failed: {type(error).__name__}", flush=True)
        time.sleep(0.5)
