"""The errors of keys and locks."""

from .._errors import Error, RejectedError


class ConflictError(RejectedError):
    """A key doesn't have the expected revision, so nothing was written."""


class LockBusyError(Error):
    """Another holder has kept a lock for the whole wait."""


class LockLostError(Error):
    """A lock, or the place in its queue, is no longer this holder's."""
