"""`NetworkHost`: what `NodePlacement` needs of a running node, beyond sharing and reading routes."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any, NamedTuple

from meshfold_core.model.registry import Action
from meshfold_core.model.route import Route

__all__ = ("NetworkHost",)


class NetworkHost(NamedTuple):
    """The side of a node that `NodePlacement` uses."""

    loop: asyncio.AbstractEventLoop
    #: raises `GrantDenied` unless the node may take an action on a route
    require: Callable[[Action, Route[Any]], object]
