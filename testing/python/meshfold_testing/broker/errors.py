"""The ways in which the broker says no."""

from __future__ import annotations

from typing import Final

from meshfold_core.logs import get_logger

__all__ = ("ApiError", "ProtocolViolation", "unsupported")

#: JetStream's code for a bad request.
BAD_REQUEST: Final = 10003

_log = get_logger("meshfold.testing.broker")


class ProtocolViolation(Exception):
    """Ends a connection. The client gets its text, if it has one, in an `-ERR`."""


class ApiError(Exception):
    """The error in an answer of JetStream."""

    def __init__(self, status: int, err_code: int, description: str) -> None:
        super().__init__(description)
        self.answer = {"error": {"code": status, "err_code": err_code, "description": description}}


def unsupported(what: str) -> ApiError:
    """Log that a client wants something that only a real server can do,
    and return the error for its answer.
    """
    description = f"the simulated broker does not implement {what}"
    _log.error("%s", description)
    return ApiError(400, BAD_REQUEST, description)
