"""Proxies for the handlers, pipelines and bridges that a program declares before its node is entered.

A declaration is a function that starts something on the node's `Session`. Decorators usually run at import
time, when there is no session yet. `NodeLifecycle.declare` then defers the function, and returns a proxy that
forwards to its result once the node is connected.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, cast

from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus

if TYPE_CHECKING:
    from meshfold_mesh.node.session import Session

__all__ = ("Declaration", "DeclaredConsumer")


class Declaration:
    """A deferred call, which acts as a proxy for its result after it has run."""

    def __init__(self, what: str, start: Callable[[Session], object]) -> None:
        self._what = what
        self._start = start
        self._started: object = None

    def __getattr__(self, name: str) -> Any:
        if self._started is None and name.startswith("_"):
            raise AttributeError(name)
        return getattr(self._require_started(), name)

    def _require_started(self) -> Any:
        if self._started is not None:
            return self._started
        raise WiringError(
            f"{self._what} is declared, but its node is not connected",
            fix="use it inside `async with node`",
            item=self._what,
        )

    def start_declared(self, session: Session) -> None:
        """Run the deferred call."""
        self._started = self._start(session)

    def __repr__(self) -> str:
        return f"<{self._what}, declared>" if self._started is None else repr(self._started)


class DeclaredConsumer(Declaration, Consumer):
    """A proxy for a consumer. Before the node is entered, only its `name` is available."""

    def __init__(self, name: str, what: str, start: Callable[[Session], object]) -> None:
        super().__init__(what, start)
        self.name = name

    @property
    def _consumer(self) -> Consumer:
        return cast("Consumer", self._require_started())

    @property
    def state(self) -> State:
        return self._consumer.state

    @property
    def counters(self) -> dict[str, Any]:
        return self._consumer.counters

    @property
    def running(self) -> tuple[str, ...]:
        return self._consumer.running

    def tasks(self) -> list[TaskStatus]:
        return self._consumer.tasks()

    def ready(self, timeout: Duration = 15.0) -> Reply[Any]:
        return self._consumer.ready(timeout)

    def close(self) -> Reply[None]:
        return self._consumer.close()
