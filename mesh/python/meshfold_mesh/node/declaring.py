"""`Declares`: lets a program say what its node does before the node is entered.

A **declaration** is a function that starts something on the running parts of a node. It runs at once if the
node is entered, and else when it is, in the order of the declarations. Until then the program holds a
**stand-in** for what it returns.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, TypeVar, cast

from meshfold_core.durations import Duration
from meshfold_core.errors import WiringError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.base.supervised import State
from meshfold_mesh.consumers.consumer import Consumer, TaskStatus

if TYPE_CHECKING:
    from meshfold_mesh.node.session import Session

__all__ = ("Declares",)

T = TypeVar("T")


class _StandIn:
    """Has the attributes of what its declaration has returned."""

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
        """Run the declaration."""
        self._started = self._start(session)

    def __repr__(self) -> str:
        return f"<{self._what}, declared>" if self._started is None else repr(self._started)


class _DeclaredConsumer(_StandIn, Consumer):
    """The stand-in for a consumer. Only its name can be used before the node is entered."""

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


class Declares(ABC):
    """A base of `Node`."""

    def __init__(self) -> None:
        #: None once the node has been entered
        self._declarations: list[_StandIn] | None = []

    @abstractmethod
    def _running(self) -> Session:
        """Return the running parts. Raises `WiringError` if the node is not connected."""

    @abstractmethod
    def _reply(self, work: Coroutine[Any, Any, T]) -> Reply[T]:
        """Run a coroutine in the node's event loop."""

    def _declare(self, what: str, start: Callable[[Session], T], *, consumer: str | None = None) -> T:
        """Return what `start` returns, or before the node is entered a stand-in for it.

        :param what: its name in messages
        :param consumer: the name of the `Consumer` that `start` returns, if it does
        :raises WiringError: if the node has ended
        """
        if self._declarations is None:
            return start(self._running())
        self._declarations.append(
            _StandIn(what, start) if consumer is None else _DeclaredConsumer(consumer, what, start)
        )
        return cast("T", self._declarations[-1])

    def _start_declarations(self, session: Session) -> None:
        """Run the declarations that have waited. Raises what they raise."""
        waiting = self._declarations or []
        self._declarations = None
        for stand_in in waiting:
            stand_in.start_declared(session)
