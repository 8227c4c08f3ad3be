"""Decides which instances are candidates for a call, by version, zone and whether they are skipped."""

from collections import defaultdict
from dataclasses import dataclass
from itertools import accumulate

from ._instance import Instance
from ._weighted_set import Group, WeightedSet


# A frozen class is slower to construct.
@dataclass(slots=True)
class Target:
    instance: Instance
    host: str
    port: int | None
    address: str


@dataclass(frozen=True, slots=True)
class Split:
    """The best targets of each version of a split, and of those that have no share."""

    groups: list[Group[Target]]
    share_sums: list[int]


# The version, and whether the targets are skipped and preferred. A named tuple would slow down the first list.
_Tier = tuple[str | None, bool, bool]


class Pool:
    """Keeps each target in one tier, so that a change touches at most two."""

    def __init__(self, zone: str | None) -> None:
        self._zone = zone
        self._tier_of: dict[str, _Tier] = {}
        self._tiers: defaultdict[_Tier, WeightedSet[Target]] = defaultdict(WeightedSet)

    def put(self, target: Target, is_skipped: bool) -> None:
        instance = target.instance
        is_preferred = instance.zone == self._zone and not is_skipped
        tier = (instance.version if instance.share else None, is_skipped, is_preferred)
        if self._tier_of.setdefault(instance.id, tier) != tier:
            self.remove(instance.id)
            self._tier_of[instance.id] = tier
        self._tiers[tier].put(instance.id, target, instance.weight)

    def remove(self, instance_id: str) -> None:
        if (tier := self._tier_of.pop(instance_id, None)) is not None:
            self._tiers[tier].remove(instance_id)
            if not self._tiers[tier]:
                del self._tiers[tier]

    def split(self) -> Split:
        """Returns the candidates. A version keeps its share in any zone, until all of it is skipped."""
        usable = [(version, False, is_preferred) for version, is_skipped, is_preferred in self._tiers if not is_skipped]
        best: dict[str | None, _Tier] = {}
        for tier in usable or self._tiers:
            version, _, is_preferred = tier
            if is_preferred or version not in best:
                best[version] = tier
        groups = [self._tiers[tier].group() for tier in best.values()]
        return Split(groups, list(accumulate(group.at(0).instance.share or 100 for group in groups)))
