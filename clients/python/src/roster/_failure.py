"""Tells a crash from a stop that was asked for."""

import asyncio
import signal
import sys

_CAUSE_MAX_BYTES = 253
# A program that handles a signal often exits as a shell would report that signal.
_STOP_CODES = (None, 0, *(128 + number for number in (signal.SIGHUP, signal.SIGINT, signal.SIGTERM)))


def cause_of(error: BaseException | None) -> str | None:
    """Returns the cause of a failure, or `None` for a stop. The message of an exception may hold secrets."""
    if error is None or isinstance(error, KeyboardInterrupt | asyncio.CancelledError | GeneratorExit):
        return None
    if isinstance(error, SystemExit):
        status = error.code if isinstance(error.code, int) else 1
        return None if error.code in _STOP_CODES else f"exit status {int(status)}"
    if isinstance(error, BaseExceptionGroup):
        return next(filter(None, map(cause_of, error.exceptions)), None)
    return type(error).__name__


def cause_of_exit() -> str | None:
    """Returns the cause if an uncaught exception is ending the process."""
    is_interactive = hasattr(sys, "ps1") or sys.flags.interactive
    # pytest also sets `last_value`, for the last test that has failed.
    return None if is_interactive or "pytest" in sys.modules else cause_of(getattr(sys, "last_value", None))


def valid_cause(cause: str) -> str:
    """Returns a cause that the cluster accepts. A rejected one would leave the instance registered."""
    printable = "".join(it if it.isprintable() else " " for it in cause).strip()
    return printable.encode()[:_CAUSE_MAX_BYTES].decode(errors="ignore") or "unknown cause"
