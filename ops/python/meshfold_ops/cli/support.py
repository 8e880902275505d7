"""Functions shared by all commands: durations, output, logs and exit codes."""

import contextlib
import json
import logging
import os
import sys
import time
from collections.abc import Callable

import msgspec

from meshfold_core.errors import ConfigError, GrantDenied, GrantExpired, GrantRevoked, MeshfoldError
from meshfold_core.kernel.active_span import active_span
from meshfold_core.logs import escape_record, printable
from meshfold_core.model.registry import ExitCode
from meshfold_mesh.base.durations import parse_duration

__all__ = (
    "configure_logs",
    "drop_unwritable_output",
    "emit",
    "exit_code_of",
    "parse_duration",
    "put",
    "say",
    "standard_streams",
)


LEVELS = ("debug", "info", "warning", "error")
FORMATS = ("text", "json")


def standard_streams() -> None:
    """Open /dev/null for each of stdin, stdout and stderr that is closed.

    Otherwise the next opened file would get its descriptor, and output would be written to that file.
    """
    for number, name, mode in ((0, "stdin", "r"), (1, "stdout", "w"), (2, "stderr", "w")):
        try:
            os.fstat(number)
        except OSError:
            # This returns the lowest free descriptor, which is `number`.
            os.open(os.devnull, os.O_RDWR)
        if getattr(sys, name) is None:
            setattr(sys, name, os.fdopen(number, mode, closefd=False))


def say(text: str) -> None:
    """Print a line on stderr, with control characters escaped. Ignore a closed terminal."""
    with contextlib.suppress(OSError):
        sys.stderr.write(printable(text) + "\n")
        sys.stderr.flush()


def put(text: str) -> None:
    """Write text to stdout. Ignore a closed pipe, as with `head`.

    :raises OSError: if it cannot be written
    """
    with contextlib.suppress(BrokenPipeError):
        sys.stdout.write(text)
        sys.stdout.flush()


def drop_unwritable_output() -> None:
    """Drop buffered output that cannot be written.
    Otherwise Python tries again at exit and returns code 120.
    """
    for stream in (sys.stdout, sys.stderr):
        try:
            stream.flush()
        except OSError:
            os.dup2(os.open(os.devnull, os.O_WRONLY), stream.fileno())


def emit[DocumentT](document: DocumentT, *, as_json: bool, lines: Callable[[DocumentT], list[str]]) -> None:
    """Print the document as JSON, or as `lines(document)` with control characters escaped."""
    put(
        json.dumps(document, default=_plain) + "\n"
        if as_json
        else "".join(printable(line) + "\n" for line in lines(document))
    )


def _plain(value: object) -> object:
    return msgspec.to_builtins(value) if isinstance(value, msgspec.Struct) else str(value)


def exit_code_of(error: MeshfoldError) -> ExitCode:
    """Return the exit code for an error: 3 for a missing grant, 1 if it may pass, and 2 otherwise."""
    if isinstance(error, (GrantDenied, GrantExpired, GrantRevoked)):
        return ExitCode.REFUSED
    return (
        ExitCode.DOES_NOT_HOLD if error.retryable or error.fields.get("pending") else ExitCode.UNUSABLE_INPUT
    )


class _JsonLines(logging.Formatter):
    """Formats log records as JSON lines with time, level, logger, message and the active span.

    An entry of the audit log also has its fields, in `audit`.
    """

    def format(self, record: logging.LogRecord) -> str:
        document: dict[str, object] = {
            "time": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created))
            + f".{int(record.msecs):03}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if (span := active_span()) is not None:
            document |= {"trace_id": span.trace.hex(), "span_id": span.span.hex()}
        if (audit := vars(record).get("audit")) and record.name == "meshfold.audit":
            document["audit"] = audit
        if record.exc_info:
            document["exception"] = self.formatException(record.exc_info)
        return json.dumps(document)


class _TextLines(logging.Formatter):
    """Appends the id of the active trace to the message."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        span = active_span()
        return super().formatMessage(record) + ("" if span is None else f" trace_id={span.trace.hex()}")


def configure_logs(level: str | None, form: str | None) -> None:
    """Send logs to stderr.

    `level` is one of `LEVELS` and defaults to `warning`. `form` is `text`, the default, or `json`.

    :raises ConfigError: for another level or format
    """
    for option, value, known in (("--log-level", level, LEVELS), ("--log-format", form, FORMATS)):
        if value is not None and value not in known:
            raise ConfigError(
                f"{option} {value!r} is unknown", fix=f"use one of {', '.join(known)}", item=option
            )
    handler = logging.StreamHandler(sys.stderr)
    # Escape the records of apps and libraries too, because they can quote other nodes.
    handler.addFilter(escape_record)
    text = _TextLines("%(asctime)s %(levelname)s %(name)s: %(message)s")
    handler.setFormatter(_JsonLines() if form == "json" else text)
    logging.basicConfig(level=(level or "warning").upper(), handlers=[handler], force=True)
