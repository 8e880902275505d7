"""Counts what nodes ask the voters."""

import contextlib
from collections import Counter
from collections.abc import Generator
from typing import Any
from unittest.mock import patch

from meshfold_mesh.rpc.requester import Requester


@contextlib.contextmanager
def counted_queries() -> Generator[Counter[str]]:
    """Count the queries of all nodes about durable routes, by name."""
    counts = Counter[str]()
    ask = Requester.ask

    def count(requester: Requester, member: Any, call: Any, *arguments: Any, **options: Any) -> Any:
        counts.update([call.name] if call.name.startswith("durable_") else [])
        return ask(requester, member, call, *arguments, **options)

    with patch.object(Requester, "ask", count):
        yield counts
