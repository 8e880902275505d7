"""Follows an erasure through the consumers of a mesh, and names what it does not reach."""

import time
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Final

import msgspec

from meshfold_core.history.gap import time_text
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.consumers import ListedTask
from meshfold_mesh.protocol.links import LINK_SITES
from meshfold_mesh.protocol.store import RouteState
from meshfold_mesh.route_lookup.routes import stored_routes
from meshfold_ops.lookup.consumers import ConsumerRow, consumer_of, consumer_rows, listed_tasks

if TYPE_CHECKING:
    from meshfold_mesh.node import Node

__all__ = ("ErasureReach", "find_reach")

_ALWAYS: Final = (
    "backups, exported files, lazy payloads, and the memory and the files of producers",
    "readings that are stored later, as those of an offline device: run the command again",
)
_KEPT: Final = {
    "handler": "the handler {} has acted on what it has received",
    "sink": "the sink {} has sent messages, and deletes none unless it applies corrections",
    "queue": "the queue {} keeps the jobs that it has read: see `meshfold queue cancel`",
}


class ErasureReach(msgspec.Struct, kw_only=True):
    """What an erasure does beyond its route."""

    #: the consumers and the sites that follow it
    follows: list[str]
    not_reached: list[str]
    #: by route: until when the store has encrypted bytes. None if they never expire
    bytes_until_ns: dict[str, int | None]

    def lines(self) -> Iterator[str]:
        """Yield it as text."""
        yield from (f"follows: {text}" for text in self.follows)
        yield from (f"not reached: {text}" for text in self.not_reached)
        for route, until_ns in self.bytes_until_ns.items():
            until = "you give it a shorter retention" if until_ns is None else time_text(until_ns)[:16] + "Z"
            yield f"encrypted bytes remain in {route} until {until}"


def _readers(
    tasks: Sequence[ListedTask], first: Sequence[str], states: Mapping[str, RouteState]
) -> tuple[list[ListedTask], list[str]]:
    """Return a task of each consumer downstream of some routes, and these routes with all outputs."""
    by_tag = {Address.parse(address).tag: address for address in states}
    routes = list(first)
    readers: dict[object, ListedTask] = {}
    for address in map(Address.parse, routes):
        for task in tasks:
            if any(Address.parse(own.route).covers(address) for own in task.progress.inputs):
                readers.setdefault(consumer_of(task), task)
                outputs = (by_tag.get(tag) for tag in task.progress.outputs if task.kind == "pipeline")
                routes += [own for own in outputs if own is not None and own not in routes]
    return list(readers.values()), routes


def _add_consumer(reach: ErasureReach, task: ListedTask, row: ConsumerRow, since_ns: int) -> None:
    name = task.name
    when = "" if row.running else ", when it next runs"
    if task.kind == "pipeline":
        reach.follows.append(f"the pipeline {name} corrects its results{when}")
        if (closed_ns := row.closed_until_ns or 0) > since_ns:
            reach.not_reached.append(
                f"the results of {name} before {time_text(closed_ns)} are closed:"
                f" `meshfold consumer differences {name}` lists those that stay"
            )
    elif task.kind == "sink" and task.progress.limitation is None:
        reach.follows.append(f"the sink {name} corrects its rows{when}, unless it has `corrections=False`")
    else:
        reach.not_reached.append(_KEPT[task.kind].format(name))


async def find_reach(node: Node, stored_ns: Mapping[str, int], since_ns: int) -> ErasureReach:
    """Raises the same errors as `NodeAdmin.query`.

    :param stored_ns: by the address of each route: when its last erased reading was stored
    :param since_ns: the event time of the first one
    """
    listed = await stored_routes(node, states=True)
    states = {route.address: route.state for route in listed if route.state is not None}
    tasks, routes = _readers(await listed_tasks(node), sorted(stored_ns), states)
    reach = ErasureReach(follows=[], not_reached=[], bytes_until_ns={})
    for task, row in zip(tasks, await consumer_rows(node, tasks), strict=True):
        _add_consumer(reach, task, row, since_ns)
    if any(task.kind == "pipeline" for task in tasks):
        reach.not_reached.append(
            "a result that cannot be recomputed, as behind a `scan`, and also has other input: it is tainted"
        )
    for site in (await node.admin.query(LINK_SITES, NOTHING)).sites:
        reach.follows.append(f"the site {site.site}, as far as its link sends these routes")
        reach.not_reached.append(f"the closed periods, sent messages and encrypted copies of {site.site}")
    now_ns = time.time_ns()
    for address in routes:
        short = Address.parse(address).short
        if (state := states.get(address)) is None or state.delivery == "latest":
            reach.not_reached.append(f"{short} has no `retention`, so its latest values are not corrected")
            continue
        age_s = state.retention.age_s
        last_ns = stored_ns.get(address, now_ns)
        reach.bytes_until_ns[short] = None if age_s is None else last_ns + int(age_s * 10**9)
    reach.not_reached += _ALWAYS
    return reach
