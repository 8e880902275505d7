"""Errors for queries to all nodes. What a node that did not answer knows is missing, and has to be said."""

from __future__ import annotations

from collections.abc import Iterable

from meshfold_core.errors import ConfigError, MeshfoldError, TransportTimeout
from meshfold_mesh.protocol.call import Responses, ResponseT

__all__ = ("not_found", "require_answer")


def require_answer(everyone: Responses[ResponseT]) -> Responses[ResponseT]:
    """Return the answers.

    :raises TransportTimeout: if no node answered
    """
    if not everyone.answers:
        raise TransportTimeout(
            "no node answered" + "".join(f"; {node}" for node in everyone.silent),
            fix="try again; if it stays so, look at the log of a voter",
        )
    return everyone


def not_found(what: str, silent: Iterable[str], fix: str) -> MeshfoldError:
    """Return the error for something that no answer contains. It is retryable if a node did not answer."""
    missing = "; ".join(silent)
    if missing:
        return TransportTimeout(
            f"no node that answered knows {what}, and not all did: {missing}", fix="try again"
        )
    return ConfigError(f"no {what} in this mesh", fix=fix, item=what)
