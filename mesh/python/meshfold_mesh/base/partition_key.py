"""`Key`: the type of the option `key_by` of a partitioned consumer."""

from collections.abc import Callable
from typing import Any, TypeAlias

from meshfold_core.operators.expressions import Expr

__all__ = ("Key",)

#: The partition key of an event: an expression, a function of the value, or None for its device or key.
Key: TypeAlias = Expr | Callable[[Any], str | int] | None
