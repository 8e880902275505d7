"""Nodes in the process of a test, each with a wall clock of its own that the test sets."""

from collections.abc import Iterable

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.core import SystemClock
from meshfold.mesh import Node

__all__ = ("DAY_S", "set_clock", "start_with")

DAY_S = 86_400


class _Wrong(SystemClock):
    """This machine's clock, off by some seconds."""

    def __init__(self, ahead_s: int) -> None:
        self.ahead_s = ahead_s

    def now(self) -> tuple[int, int]:
        wall_ns, mono_ns = SystemClock().now()
        return wall_ns + self.ahead_s * 1_000_000_000, mono_ns

    @property
    def wall_ns(self) -> None:  # type: ignore[override]
        """Not here, so that `now` is asked."""


def start_with(monkeypatch: pytest.MonkeyPatch, ahead_s: Iterable[int]) -> None:
    """Nodes that are entered from now on have clocks that are so far ahead, in this order;
    later ones are right.
    """
    offsets = iter(ahead_s)
    monkeypatch.setattr("meshfold_mesh.member.this_node.SystemClock", lambda: _Wrong(next(offsets, 0)))


def set_clock(node: Node, ahead_s: int) -> None:
    """Set the clock of a running node, made after `start_with`."""
    clock = parts_of(node).me.clock.physical
    assert isinstance(clock, _Wrong)
    clock.ahead_s = ahead_s
