"""Tracks the producers of a live route whose schema is incompatible with the reader's.

A problem is reported as long as there is such a producer.
"""

from meshfold_core.concurrency.scope import Scope
from meshfold_core.errors import SchemaMismatch
from meshfold_mesh.live.catch_up import Producer

__all__ = ("SchemaMismatches",)


class SchemaMismatches:
    """Keeps only the last incarnation of each producer."""

    def __init__(self, scope: Scope) -> None:
        self._scope = scope
        #: the incarnation and the problem, by tag
        self._producers: dict[bytes, tuple[bytes, str]] = {}

    def __bool__(self) -> bool:
        return bool(self._producers)

    def __contains__(self, producer: Producer) -> bool:
        known = self._producers.get(producer.tag)
        return known is not None and known[0] == producer.incarnation

    def add(self, producer: Producer, error: SchemaMismatch) -> None:
        """Record that the events of a producer are dropped."""
        problem = producer.incarnation, str(error)
        if self._producers.get(producer.tag) != problem:
            self._producers[producer.tag] = problem
            self._report()

    def ended(self, producer: Producer) -> None:
        """Record that an incarnation has ended, or has turned out to be compatible."""
        if producer in self:
            self.replaced(producer.tag)

    def replaced(self, tag: bytes) -> None:
        """Record that a producer no longer has an incompatible schema."""
        if self._producers.pop(tag, None) is not None:
            self._report()

    def _report(self) -> None:
        if self._producers:
            self._scope.report("schema", next(reversed(self._producers.values()))[1])
        else:
            self._scope.clear("schema")
