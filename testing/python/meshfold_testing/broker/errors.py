"""The errors that the simulated broker returns to its clients.

A feature that is not implemented also logs an error, so that the test which uses it fails.
"""

from typing import Final

from meshfold_core.logs import get_logger

__all__ = ("ApiError", "ProtocolViolation", "unsupported")

#: JetStream's code for a bad request.
BAD_REQUEST: Final = 10003

_log = get_logger("meshfold.testing.broker")


class ProtocolViolation(Exception):
    """Closes a connection. If the exception has a message, the client receives it in an `-ERR`."""


class ApiError(Exception):
    """An error response of the JetStream API."""

    def __init__(self, status: int, err_code: int, description: str) -> None:
        super().__init__(description)
        self.answer = {"error": {"code": status, "err_code": err_code, "description": description}}


def unsupported(what: str) -> ApiError:
    """Log that a client used a feature that is not implemented, and return the error to respond with."""
    description = f"the simulated broker does not implement {what}"
    _log.error("%s", description)
    return ApiError(400, BAD_REQUEST, description)
