"""Builds an instance's record from the options of `register`, and changes it with those of `update`."""

import hashlib
import ipaddress
import time
import uuid
from collections.abc import Collection, Mapping

from . import _api as pb
from . import _options
from ._endpoints import is_host_name
from ._options import RegisterOptions, Status, UpdateOptions

_ID_PUNCTUATION = ":._-"


def request_id() -> str:
    return uuid.uuid4().hex


def new_record(namespace: str, service: str, options: RegisterOptions) -> pb.Instance:
    """Returns the record. Its address and id are empty unless the options set them."""
    address, instance_id = options.get("address"), options.get("id")
    record = pb.Instance(
        key=pb.InstanceKey(
            namespace=namespace,
            service=_options.name("service", service),
            id="" if instance_id is None else _options.name("id", instance_id, _ID_PUNCTUATION),
        ),
        address="" if address is None else _address(_options.text("address", address)),
        ports=_ports(options),
        region=_options.text("region", options.get("region", "")),
        zone=_options.text("zone", options.get("zone", "")),
        incarnation=time.time_ns(),
    )
    apply_update(record, new_update(options))
    return record


def default_id(record: pb.Instance) -> str:
    """Returns an id that is stable across restarts, so that a restarted process replaces its own record."""
    name = f"{record.address}:{record.ports[0].number}" if record.ports else record.address
    try:
        return _options.name("id", name, _ID_PUNCTUATION)
    except ValueError:
        # Some addresses, such as `::1`, don't form a valid id.
        return hashlib.sha256(name.encode()).hexdigest()[:16]


def _address(text: str) -> str:
    try:
        address = ipaddress.ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    except ValueError:
        if is_host_name(text):
            return text.removesuffix(".")
        raise ValueError(f"invalid address {text!r}: expected an IP address or a host name, without a port") from None
    # A server listens on these, but other hosts need its detected address.
    return "" if address.is_unspecified else str(address)


def _ports(options: RegisterOptions) -> list[pb.Port]:
    if "port" in options and "ports" in options:
        raise ValueError("pass either port or ports, not both")
    ports = {"": options["port"]} if "port" in options else options.get("ports", {})
    if not isinstance(ports, Mapping):
        raise TypeError(f"invalid ports {ports!r}: expected names and numbers, as in {{'http': 8080}}")
    return [
        pb.Port(name=_options.text("port name", name), number=_options.integer("port", number, 1, 65535))
        for name, number in ports.items()
    ]


def new_update(options: UpdateOptions) -> pb.UpdateRequest:
    """Returns a request that sets the given fields. `remove_others` completes it."""
    update = pb.UpdateRequest()
    if "status" in options:
        update.status = getattr(pb.Instance, _options.choice("status", options["status"], Status).upper())
    if "weight" in options:
        update.weight = _options.integer("weight", options["weight"], 0, 65535)
    if "version" in options:
        update.version = _options.text("version", options["version"])
    update.add_tags.extend(_options.tags(options.get("tags", ())))
    update.set_metadata.update(_options.metadata(options.get("metadata", {})))
    return update


def remove_others(update: pb.UpdateRequest, record: pb.Instance, fields: Collection[str]) -> None:
    """Makes the update replace the owner's tags or metadata, if they are among `fields`. An operator's stay."""
    if "tags" in fields:
        update.remove_tags[:] = sorted(set(record.tags) - set(update.add_tags))
    if "metadata" in fields:
        update.remove_metadata[:] = sorted(set(record.metadata) - set(update.set_metadata))


def apply_update(record: pb.Instance, update: pb.UpdateRequest) -> None:
    record.status = update.status or record.status
    if update.HasField("weight"):
        record.weight = update.weight
    if update.HasField("version"):
        record.version = update.version
    record.tags[:] = sorted(set(record.tags).difference(update.remove_tags).union(update.add_tags))
    for key in update.remove_metadata:
        del record.metadata[key]
    record.metadata.update(update.set_metadata)
