"""Decides which time of storage a graph gets with a batch."""

from collections.abc import Callable, Iterable
from operator import attrgetter
from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.delivery.batch import Batch

__all__ = ("input_time_of",)


def input_time_of(inputs: Iterable[Route[Any]]) -> Callable[[Batch], int]:
    """Return the function with the time of storage of a batch, for a graph with these inputs.

    A graph has one such time. If all inputs are from one other site, it is the time at home, so that an
    outage of the link changes no result. Otherwise it is that of this site, which no other site can set.
    """
    sites = {None if route.addr.site in route.addr.placeholders else route.addr.site for route in inputs}
    return attrgetter("first_stored_ns" if len(sites) == 1 and None not in sites else "stored_ns")
