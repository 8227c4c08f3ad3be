"""The rows of the tables in `node_calls` and `agent_calls`."""

from collections.abc import Callable
from contextlib import contextmanager
from dataclasses import dataclass

from .endings import Ending


@dataclass(frozen=True)
class Case:
    """One kind of call, and one way for it to end."""

    name: str
    function: Callable
    ending: Ending
    # The process and the metric that count each open call.
    holds: tuple[str, str]

    def open(self, deployment):
        """Returns a context in which a call with a new name is open."""
        return contextmanager(self.function)(deployment, deployment.new_name(), self.ending)

    def __str__(self):
        return f"{self.name}-{self.ending.value}"


def call(cases, holds, has_timeout=True):
    """Adds a generator to `cases`, once for each ending. It yields while its call is open, and then cleans up."""

    def add(function):
        endings = [ending for ending in Ending if has_timeout or ending is not Ending.TIMEOUT]
        cases.extend(Case(function.__name__.replace("_", "-"), function, ending, holds) for ending in endings)
        return function

    return add
