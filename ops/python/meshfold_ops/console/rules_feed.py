"""The feed for the current rules and their earlier revisions, each with its diff."""

import asyncio
import contextlib
import difflib
from collections.abc import AsyncGenerator
from itertools import zip_longest
from typing import Final

from meshfold_core.errors import ConfigError
from meshfold_mesh.node import Node
from meshfold_mesh.protocol.call import Record
from meshfold_mesh.protocol.rules import EARLIER_MAX, RULES_EXPORT, Revision, RulesQuery

__all__ = ("rules_feed",)

PERIOD_S: Final = 3.0


class _Change(Record, frozen=True):
    rules: Revision
    #: the lines of a unified diff. None if the revision before is not kept
    diff: list[str] | None


class _Revisions(Record, frozen=True):
    #: the newest first
    revisions: list[_Change]


async def rules_feed(node: Node) -> AsyncGenerator[_Revisions]:
    """Yield the revisions, and again after each `apply`. Raises the same errors as `NodeAdmin.query`."""
    shown: Revision | None = None
    document = _Revisions([])
    while True:
        newest = await node.admin.query(RULES_EXPORT, RulesQuery())
        if newest != shown:
            shown = newest
            kept = [newest, *await _before(node, newest.revision)]
            pairs = zip_longest(kept, kept[1:])
            document = _Revisions([_Change(new, _diff(old, new)) for new, old in pairs if new.revision])
        yield document
        await asyncio.sleep(PERIOD_S)


async def _before(node: Node, newest: int) -> list[Revision]:
    earlier: list[Revision] = []
    with contextlib.suppress(ConfigError):
        for number in reversed(range(max(0, newest - EARLIER_MAX), newest)):
            earlier.append(await node.admin.query(RULES_EXPORT, RulesQuery(number)))  # noqa: PERF401 - an error keeps those before it
    return earlier


def _diff(old: Revision | None, new: Revision) -> list[str] | None:
    if old is None:
        return None
    # The first two lines name files.
    return list(difflib.unified_diff(old.text.splitlines(), new.text.splitlines(), lineterm=""))[2:]
