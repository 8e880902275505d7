"""Logs the exceptions of the observers and operators in a node's graph.

The graph itself only counts them and continues.
"""

from collections.abc import Callable
from typing import Final

from meshfold_core.concurrency.scope import Scope
from meshfold_core.graph import Graph
from meshfold_core.logs import get_logger
from meshfold_mesh.member.reporting_rate import ReportingRate

__all__ = ("FailureLog",)

CHECK_S: Final = 2.0

_log = get_logger("meshfold.mesh")


class FailureLog:
    """Logs the newest failure each time the count doubles, so that a failing function cannot flood the
    log.

    :param on_check: is called with each check, so that an idle node needs no further timer for it
    """

    def __init__(self, node: str, graph: Graph, on_check: Callable[[], None] = lambda: None) -> None:
        self._on_check = on_check
        self._node = node
        self._graph = graph
        self._logged = 0

    def start(self, scope: Scope, rate: ReportingRate) -> None:
        """Check every `CHECK_S` from now on, and when the scope closes."""
        scope.defer(self._check)
        scope.every(
            "logging failures of the graph", lambda: rate.check_s(CHECK_S), self._check, at_once=False
        )

    def _check(self) -> None:
        count, last = self._graph.failures()
        if last and count >= 2 * self._logged:
            _log.warning("%s, failure %d: %s", self._node, count, ": ".join(filter(None, last[-1])))
            self._logged = count
        self._on_check()
