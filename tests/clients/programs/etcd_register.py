"""Registers a service in etcd until SIGTERM: `etcd_register.py HOST PORT SERVICE SERVICE_PORT [TTL]`."""

import json
import signal
import sys
import threading
import time

import etcd3
from etcd3.exceptions import Etcd3Exception

host, port, service, service_port = sys.argv[1:5]
ttl = int(sys.argv[5]) if len(sys.argv) > 5 else 10
client = etcd3.client(host=host, port=int(port), timeout=3)
key = f"/services/{service}/127.0.0.1:{service_port}"
stopping = threading.Event()


def register():
    new_lease = client.lease(ttl)
    value = {"host": "127.0.0.1", "port": int(service_port), "timestamp": time.time()}
    client.put(key, json.dumps(value), lease=new_lease)
    print("registered", flush=True)
    return new_lease


def keep_alive():
    global lease
    while not stopping.wait(ttl / 5):
        try:
            if lease.refresh()[0].TTL == 0:
                lease = register()
        except Etcd3Exception as error:
            print(f"refresh failed: {error!r}", flush=True)


signal.signal(signal.SIGTERM, lambda *_: stopping.set())
lease = register()
thread = threading.Thread(target=keep_alive)
thread.start()
thread.join()
client.delete(key)
lease.revoke()
print("deregistered", flush=True)
