"""Reports the warnings that a connector sets in `Setup.warnings` as problems of its node."""

from __future__ import annotations

from meshfold_core.model.problems import Problems
from meshfold_core.ports.connectors import REASON_CHARS_MAX, Setup

__all__ = ("ConnectorWarnings",)


class ConnectorWarnings:
    """The warnings of one connector, across its connections."""

    def __init__(self, problems: Problems) -> None:
        self._problems = problems
        self.texts: dict[str, str] = {}
        self._reported: dict[str, str] = {}

    def report(self, setup: Setup) -> None:
        """Report the current warnings without secrets, and clear those that were removed."""
        if self.texts == self._reported:
            return
        before, self._reported = self._reported, self.texts.copy()
        for subject in before.keys() - self._reported.keys():
            self._problems.clear(subject)
        for subject, text in self._reported.items():
            self._problems.report(subject, setup.redact(text)[:REASON_CHARS_MAX], severity="warning")
