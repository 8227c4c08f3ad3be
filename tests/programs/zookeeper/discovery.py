"""Replays the requests of Curator's ServiceDiscovery, on which Spring Cloud Zookeeper and Dubbo are built."""

import json
from contextlib import closing

from kazoo.exceptions import NodeExistsError, NoNodeError

from . import wire


def to_json(value):
    return json.dumps(value, separators=(",", ":"), ensure_ascii=False)


def encode(service, id, address, payload, uri_spec=None):
    """Returns an instance as Curator's JsonInstanceSerializer writes it."""
    host, port = address.split(":")
    fields = {"name": service, "id": id, "address": host, "port": int(port), "sslPort": None, "payload": payload}
    fields |= {"registrationTimeUTC": 1_790_000_000_123, "serviceType": "DYNAMIC", "uriSpec": uri_spec}
    return to_json(fields).encode()


def register(client, service, id, data):
    """Registers an instance, and returns its path. Curator repeats this whenever it reconnects."""
    path = f"/services/{service}/{id}"
    try:
        client.create(path, data, ephemeral=True, include_data=True)
    except NodeExistsError:
        client.set(path, data)
    except NoNodeError:
        # kazoo can't create containers.
        with closing(wire.Session("{}:{}".format(*client.hosts[0]))) as session:
            for parent in ("/services", f"/services/{service}"):
                if not client.exists(parent):
                    session.ok("createContainer", parent, b"", wire.OPEN_ACL, wire.CONTAINER)
        client.create(path, data, ephemeral=True, include_data=True)
    return path


def query(client, service):
    """Returns the current data of a service's instances, by id."""
    parent = f"/services/{service}"
    client.sync(parent)
    return {id: client.get(f"{parent}/{id}")[0] for id in client.get_children(parent)}
