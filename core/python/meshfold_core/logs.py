"""Protection against log injection.

Messages and exceptions can contain text from other nodes. Such text must not be able to send escape sequences
to a terminal or forge a log line. Every message is therefore a single line without control characters, and
every line of a traceback is indented, regardless of the log handler.
"""

import logging
import traceback
from typing import Final

__all__ = ("escape_record", "get_logger", "printable", "printable_traceback")

#: C0, DEL, C1, line and paragraph separators, and characters that change the direction of text.
_CONTROLS: Final = (
    *range(32),
    *range(127, 160),
    0x2028,
    0x2029,
    *range(0x202A, 0x202F),
    *range(0x2066, 0x206A),
)
_ESCAPED: Final = {number: ascii(chr(number))[1:-1] for number in _CONTROLS}


def printable(line: str) -> str:
    """Escape control characters, including newlines. Idempotent."""
    return line.translate(_ESCAPED)


def printable_traceback(error: BaseException) -> str:
    """Return the traceback of an error, with each line escaped and indented."""
    text = "".join(traceback.format_exception(error)).removesuffix("\n")
    return "\n".join(f"  {printable(line)}" for line in text.split("\n"))


def escape_record(record: logging.LogRecord) -> bool:
    """Escape the message and the traceback of a log record.

    Install it as a filter on a logger or handler. It never drops a record.
    """
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001 - the handler meets the same error, and reports it without raising it
        return True
    if (escaped := printable(message)) != message:
        record.msg = escaped
        record.args = ()
    if record.exc_info and (error := record.exc_info[1]) is not None:
        # Formatters use `exc_text` if it is set.
        record.exc_text = printable_traceback(error)
    return True


def get_logger(name: str) -> logging.Logger:
    """Return a logger whose records are escaped. All Meshfold modules get their loggers here."""
    logger = logging.getLogger(name)
    logger.addFilter(escape_record)
    return logger
