"""Errors that occur after events were queued, and therefore must not invite a retry."""

from typing import NoReturn

from meshfold_core.errors import MeshfoldError, QueueFull

__all__ = ("is_transient_error", "raise_pending")


def raise_pending(error: MeshfoldError) -> NoReturn:
    """Raise the error for a caller whose events are queued. It has the same class, and is not retryable."""
    if not error.retryable:
        raise error
    # A queue does not know whose events it has dropped.
    advice = (
        "" if isinstance(error, QueueFull) else "the events are still pending, so do not publish them again"
    )
    fix = "; ".join(filter(None, (error.fix, advice)))
    raise type(error)(error.what, fix=fix, **(error.fields | {"pending": True})) from error


def is_transient_error(error: MeshfoldError) -> bool:
    """Return whether the reason of an error may pass, even if its call must not be repeated."""
    return error.retryable or bool(error.fields.get("pending"))
