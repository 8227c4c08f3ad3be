"""The cluster that a client expects behind its host names.

Without an answer from DNS, a client uses an old address, which may belong to another cluster by now. Calls to host
names therefore name the cluster that has responded last, and others refuse them. But a cluster can also be replaced, so
the client gives way once DNS has answered after a refusal.
"""

import math
import time

from ._resolver import Name

# The time for which connections follow their host names after an unrelated cluster has responded. No further error will
# show that it is the wrong one, so this must outlast the caches of DNS.
_DOUBT_S = 600.0
# A restored cluster keeps this many digits of its id.
_LINEAGE_DIGITS = 8


class KnownCluster:
    def __init__(self) -> None:
        self._id = ""
        self._changed_at = -math.inf
        # The time of the first refusal since the last response.
        self._refused_at = math.inf

    @property
    def is_in_doubt(self) -> bool:
        return time.monotonic() - self._changed_at < _DOUBT_S

    def on_response(self, cluster_id: str) -> None:
        if self._id and self._id[:_LINEAGE_DIGITS] != cluster_id[:_LINEAGE_DIGITS]:
            self._changed_at = time.monotonic()
        self._id, self._refused_at = cluster_id, math.inf

    def on_refusal(self) -> None:
        self._refused_at = min(self._refused_at, time.monotonic())

    def expected_at(self, name: Name | None) -> str:
        """Returns the id that a call to a host must carry, which may be empty."""
        return "" if name is None or name.has_answered_since(self._refused_at) else self._id
