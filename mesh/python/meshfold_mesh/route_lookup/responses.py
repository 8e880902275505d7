"""Errors for queries to all nodes.

A result is incomplete if a node did not respond, so "not found" must not be reported as certain in that case.
"""

from collections.abc import Iterable

from meshfold_core.errors import ConfigError, MeshfoldError, TransportTimeout
from meshfold_mesh.protocol.call import Responses

__all__ = ("not_found", "require_response")


def require_response[ResponseT](responses: Responses[ResponseT]) -> Responses[ResponseT]:
    """Return the responses, if there is at least one.

    :raises TransportTimeout: if no node responded
    """
    if not responses.answers:
        raise TransportTimeout(
            "no node responded" + "".join(f"; {node}" for node in responses.silent),
            fix="retry; if the error persists, check the log of a voter",
        )
    return responses


def not_found(what: str, silent: Iterable[str], fix: str) -> MeshfoldError:
    """Return the error for an item that no response contains. It is retryable if a node did not respond."""
    missing = "; ".join(silent)
    if missing:
        return TransportTimeout(
            f"{what} was not found, but some nodes did not respond: {missing}", fix="try again"
        )
    return ConfigError(f"no {what} in this mesh", fix=fix, item=what)
