"""For tests that run with several kinds of window."""

from typing import Any

from meshfold.core import Pipeline

#: The method for each parameter that only one kind has. `slide` comes first, because it goes with `width`.
METHODS = {
    "slide": "hopping_window",
    "width": "tumbling_window",
    "every": "calendar_window",
    "gap": "session_window",
    "size": "sliding_count_window",
}


def windowed(pipe: Pipeline[Any, Any], **options: Any) -> Pipeline[Any, Any]:
    """Append the kind of window that has these parameters."""
    method = next(method for name, method in METHODS.items() if name in options)
    windows: Pipeline[Any, Any] = getattr(pipe, method)(**options)
    return windows
