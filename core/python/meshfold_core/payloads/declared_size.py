"""Checks lazy payloads against the option `lazy_bytes` of their route."""

from typing import Any

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_size
from meshfold_core.model.route import Route

__all__ = ("check_declared_size", "declared_size", "undeclared_error")


def undeclared_error(r: Route[Any]) -> WiringError:
    """Return the error for a lazy payload on a route that is declared without them."""
    return WiringError(
        f"{r.text} is not declared with lazy payloads",
        fix="to allow them, declare the route with lazy_bytes=, the size of the largest one, for its"
        " producers and its readers",
        item=r.text,
    )


def declared_size(r: Route[Any]) -> int:
    """Return the size of the largest lazy payload of a route.

    :raises WiringError: if the route is declared without lazy payloads
    """
    if r.lazy_bytes is None:
        raise undeclared_error(r)
    return r.lazy_bytes


def check_declared_size(r: Route[Any], size: int) -> None:
    """Check that a route may have a lazy payload of this size.

    :raises WiringError: if it is declared without lazy payloads
    :raises TooLarge: if the size exceeds its `lazy_bytes`
    """
    check_size(f"a payload on {r.text}", size, declared_size(r), "raise lazy_bytes of the route", r.text)
