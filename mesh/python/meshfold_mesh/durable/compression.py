"""Which sections of a stored batch are compressed."""

from typing import Any, Literal

from meshfold_core.model.route import Route

__all__ = ("compression_of",)


def compression_of(route: Route[Any], is_of_source: bool) -> bool | Literal["metadata"]:
    """Return the argument `compress` of `Sealer.events`."""
    if route.compress is not None or not is_of_source:
        return bool(route.compress)
    # The size of compressed text can reveal it to an attacker who chooses other text in the batch.
    return route.schema.kind in ("float", "int", "bool", "numpy") or "metadata"
