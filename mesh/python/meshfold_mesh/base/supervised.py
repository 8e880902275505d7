"""`Supervised`: the lifecycle that bridges and consumers have in common.

Such a component starts, becomes ready, can fail without affecting the node, and is closed.
"""

import asyncio
from typing import Literal, Self

from meshfold_core.concurrency.scope import Scope, error_text
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import TransportTimeout, WiringError

__all__ = ("State", "Supervised")

State = Literal["starting", "ready", "failed", "closed"]


class Supervised:
    """Supervises a scope, so that a failure in it stops only this component.

    The failure is reported as a problem until the component is closed.

    :param parent: the scope that closes the component, unless its user closes it first
    :param what: its name in messages, such as `the bridge of ROUTE`
    """

    def __init__(self, parent: Scope, what: str) -> None:
        self._what = what
        self._scope = parent.child(what, on_failure=self._on_failure)
        self._loop = parent.loop
        self._state: State = "starting"
        self._failure: BaseException | None = None
        #: Whether a failure has cancelled its tasks, in which case it cannot recover.
        self._broken = False
        self._decided = asyncio.Event()
        self._scope.defer(self._become_closed)

    @property
    def state(self) -> State:
        """`starting`, `ready`, `failed` or `closed`. After a failure, `ready` raises the error."""
        return self._state

    async def _wait_ready(self, timeout_s: float) -> Self:
        if not await wait_for_event(self._decided, timeout_s):
            raise TransportTimeout(
                f"{self._what} is not ready after {timeout_s} s",
                fix=self._why_not_ready(),
                subject=self._what,
                timeout_s=timeout_s,
            )
        if self._failure is not None:
            raise self._failure
        if self._state == "closed":
            raise WiringError(f"{self._what} was closed", fix="create a new one", item=self._what)
        return self

    def _why_not_ready(self) -> str:
        return "see `meshfold status`"

    def _become_ready(self) -> None:
        if self._state == "starting":
            self._state = "ready"
            self._decided.set()

    def _stop_waiting(self) -> None:
        """Let `ready` return although the component is still starting."""
        self._decided.set()

    def _become_closed(self) -> None:
        self._state = "closed"
        self._decided.set()

    def _fail(self, error: BaseException) -> None:
        """Let `ready` raise an error, until `_recover`."""
        if not self._broken and self._state != "closed":
            self._failure = error
            self._state = "failed"
            self._decided.set()

    def _recover(self) -> None:
        """Become ready, and clear an error whose cause has been resolved."""
        if not self._broken and self._state != "closed":
            self._failure = None
            self._state = "ready"
            self._decided.set()

    def _on_failure(self, name: str, error: BaseException) -> None:
        if not self._broken:
            self._fail(error)
            self._broken = True
            self._scope.report("failure", f"{self._what} has failed: {error_text(error)}", is_rejection=True)
            self._scope.record_exception(self._what, error)
            self._halt()

    def _halt(self) -> None:
        """Cancel the tasks after a failure. The cleanups run when the component is closed."""
        for task in self._scope.tasks():
            task.cancel()
