"""The instances that a discovery returns."""

from collections.abc import Mapping
from dataclasses import dataclass, field

from . import _api as pb

_DEFAULT_WEIGHT = 100


@dataclass(frozen=True, slots=True)
class Port:
    """A port of an instance. `address` is empty unless it differs from the instance's."""

    name: str
    number: int
    protocol: str = ""
    address: str = ""


@dataclass(frozen=True, slots=True)
class Instance:
    """An instance that can receive traffic."""

    id: str
    address: str
    ports: tuple[Port, ...] = ()
    weight: int = _DEFAULT_WEIGHT
    region: str = ""
    zone: str = ""
    version: str = ""
    tags: frozenset[str] = frozenset()
    metadata: Mapping[str, str] = field(default_factory=dict, hash=False)
    mod_revision: int = 0
    share: int = 0
    """The percentage of the calls that a split gives this version, or 0 without a split."""


Changes = Mapping[str, Instance | None]
"""The new record for each id that has changed, or `None` for one that has been removed."""


def from_record(record: pb.Instance) -> Instance:
    return Instance(
        id=record.key.id,
        address=record.address,
        ports=tuple(Port(port.name, port.number, port.protocol, port.address) for port in record.ports),
        weight=record.weight if record.HasField("weight") else _DEFAULT_WEIGHT,
        region=record.region,
        zone=record.zone,
        version=record.version,
        tags=frozenset(record.tags),
        metadata=dict(record.metadata),
        mod_revision=record.mod_revision,
        share=record.share,
    )


def to_record(instance: Instance) -> pb.Instance:
    return pb.Instance(
        key=pb.InstanceKey(id=instance.id),
        address=instance.address,
        ports=[
            pb.Port(name=it.name, number=it.number, protocol=it.protocol, address=it.address) for it in instance.ports
        ],
        weight=instance.weight,
        region=instance.region,
        zone=instance.zone,
        version=instance.version,
        tags=sorted(instance.tags),
        metadata=instance.metadata,
        mod_revision=instance.mod_revision,
        share=instance.share or None,
    )
