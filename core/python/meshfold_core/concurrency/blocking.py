"""Rejects a blocking call in an event loop, where it would stop all other tasks."""

from typing import TYPE_CHECKING

from meshfold_core.errors import WiringError

if TYPE_CHECKING:
    from asyncio import AbstractEventLoop

__all__ = ("reject_in_loop",)


def reject_in_loop(call: str, fix: str, loop: AbstractEventLoop | None = None) -> None:
    """Check that this thread may block. Call it before anything is started.

    :param call: what would block
    :param fix: what to write instead
    :param loop: the event loop of the node that the call waits for. None rejects every event loop
    :raises WiringError: if this thread runs that event loop
    """
    import asyncio

    try:
        running = asyncio.get_running_loop()
    except RuntimeError:
        return
    if loop is None or loop is running:
        whose = "the" if loop is None else "the node's"
        raise WiringError(f"{call} would block {whose} event loop", fix=fix, item=call)
