"""The errors of the library. Invalid arguments raise `ValueError` or `TypeError` instead."""


class Error(Exception):
    """The base class of the library's errors."""

    def __init__(self, message: str, reason: str | None = None) -> None:
        super().__init__(message)
        self.reason = reason
        """The reason that a node gave, such as `FENCED`, or `None` if no node gave one."""
        self._metadata: dict[str, str] = {}


class UnavailableError(Error):
    """No node has served the request. A later attempt may succeed."""


class RejectedError(Error):
    """The cluster has rejected the request, and would do so again."""


class NoInstanceError(Error, LookupError):
    """A service has no instance to pick."""


class UnreachableError(UnavailableError):
    """The connection to a node has failed."""
