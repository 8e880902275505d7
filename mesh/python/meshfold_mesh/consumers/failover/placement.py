"""Which candidate should run which task: rendezvous hashing with bounded loads."""

from __future__ import annotations

import hashlib
from collections import Counter
from collections.abc import Collection
from itertools import product

__all__ = ("place",)


def place(tasks: Collection[str], nodes: Collection[str]) -> dict[str, str]:
    """Return the node of each task.

    Loads differ by at most one, and most tasks stay when a node comes or goes.
    """
    if not nodes:
        return {}
    share, spare = divmod(len(tasks), len(nodes))
    placed: dict[str, str] = {}
    load: Counter[str] = Counter()
    for task, node in sorted(product(tasks, nodes), key=_rank):
        if task not in placed and load[node] < share + (spare > 0):
            spare -= load[node] == share
            placed[task] = node
            load[node] += 1
    return placed


def _rank(pair: tuple[str, str]) -> bytes:
    return hashlib.sha256("\0".join(pair).encode()).digest()
