"""Counts the work that nodes do for one member's queries, which simulated time does not show."""

import sys
import types
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Generator
from functools import partial
from typing import Any

from mesh.tests.support.node_parts import parts_of
from meshfold.mesh import Node
from meshfold_mesh.protocol.records import Query
from meshfold_mesh.protocol.replicas import member_of
from meshfold_mesh.rpc.request_listener import SendPart
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity


class WorkMeter:
    """Counts executed lines of Python, independently of what the budgets charge.

    All that a node does for a command at one instant of simulated time counts as one step of its event loop.
    """

    def __init__(self, member: str, now: Callable[[], float]) -> None:
        self._member = member
        self._now = now
        #: by node, command and time
        self.lines: Counter[tuple[str, str, float]] = Counter()

    def attach(self, node: Node) -> None:
        """Meter a running node. Idempotent."""
        responder = parts_of(node).responder

        def run(served: Any, sender: Identity, query: Query, send_part: SendPart) -> Awaitable[Any]:
            work = Responder._run(responder, served, sender, query, send_part)
            return (
                self._metered(work, node.name, query.command)
                if member_of(sender.name) == self._member
                else work
            )

        vars(responder)["_run"] = run

    @types.coroutine
    def _metered(self, work: Coroutine[Any, Any, Any], node: str, command: str) -> Generator[Any, None, Any]:
        resume = partial(work.send, None)
        while True:
            try:
                awaited = self._step(resume, node, command)
            except StopIteration as finished:
                return finished.value
            try:
                yield awaited
                resume = partial(work.send, None)
            except BaseException as error:  # noqa: BLE001 - it is raised in the work
                resume = partial(work.throw, error)

    def _step(self, resume: Callable[[], Any], node: str, command: str) -> Any:
        lines = 0

        def count(*_: object) -> Any:
            nonlocal lines
            lines += 1
            return count

        previous = sys.gettrace()
        sys.settrace(count)
        try:
            return resume()
        finally:
            sys.settrace(previous)
            self.lines[node, command, self._now()] += lines
