"""`Key`: what the option `by` of a consumer with partitions may be."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeAlias

from meshfold_core.operators.expressions import Expr

__all__ = ("Key",)

#: How the key of an event is found: by an expression, by a function of the value, or None for `event.key`.
Key: TypeAlias = Expr | Callable[[Any], str | int] | None
