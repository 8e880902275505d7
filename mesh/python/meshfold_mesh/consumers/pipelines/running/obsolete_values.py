"""After a rewind, withdraws the latest values of the keys for which a task has no result any more.

A route without `retention` gets the results as events of the node, so no repair finds them.
Their reading id names the task's producer and state instead.
"""

from collections.abc import Iterator
from typing import Any, Final

from meshfold_core.errors import GrantDenied, TooLarge, TransportTimeout
from meshfold_core.logs import get_logger
from meshfold_core.model.event import Event
from meshfold_core.model.route import Route
from meshfold_core.model.versions import CORRECTIONS_LEVEL, WITHDRAWN, publish_version
from meshfold_mesh.consumers.checkpoints.outputs import state_mark
from meshfold_mesh.consumers.pipelines.task_graph import TaskGraph
from meshfold_mesh.consumers.ranges import ALL_KEYS, FIRST_NS, LAST_NS, Range, key_text
from meshfold_mesh.consumers.runner import RunContext, task_producers
from meshfold_mesh.durable.history.latest import LatestSearch
from meshfold_mesh.durable.history.selection import Selection
from meshfold_mesh.protocol.supersessions import STATE_ID_BYTES
from meshfold_security.stamps import stamp_ns

__all__ = ("withdraw_obsolete_values",)

#: Seconds for which the query may make no progress. The task takes no checkpoint meanwhile.
QUERY_S: Final = 5.0

_log = get_logger("meshfold.mesh")


async def withdraw_obsolete_values(context: RunContext, state: TaskGraph) -> None:
    """Call it when the replay has ended, and release no outputs meanwhile.

    It can be repeated, and raises the errors of `Node.latest`.
    """
    routes = [route for route in state.spec.outputs if route.latest and not route.has_history]
    for route in routes if context.me.format_level >= CORRECTIONS_LEVEL else ():
        if not (route.local or context.log.reachable):
            raise TransportTimeout(f"the values of {route.text} cannot be read offline", fix="reconnect")
        try:
            scanner = await context.durable.value_scanner(route, QUERY_S)
            values = await LatestSearch(scanner, Selection()).run()
        except (GrantDenied, TooLarge) as error:
            _log.warning("a rewind cannot remove the obsolete values of %s: %s", route.text, error)
            continue
        for value in _obsolete(context, state, list(values.values())):
            await _withdraw(context, route, value)
        await context.durable.wait_for_outputs([route.address], at_broker=False)


def _obsolete(context: RunContext, state: TaskGraph, values: list[Event[Any]]) -> Iterator[Event[Any]]:
    producers = task_producers(context, state.spec.inputs, state.producer_id)
    own = {state_mark(producer, b"") >> 8 * STATE_ID_BYTES for producer in producers}
    current = state_mark(state.producer_id.producer(context.me.identity.tag), state.head.state_id)
    results = state.repairs.past.rewind_limits or Range(ALL_KEYS, FIRST_NS, LAST_NS)
    for value in (own for own in values if results.has(key_text(own), own.time)):
        mark = value.reading_digest or 0
        if mark >> 8 * STATE_ID_BYTES in own and mark != current and value.time >= state.head.recomputed_ns:
            yield value


async def _withdraw(context: RunContext, route: Route[Any], value: Event[Any]) -> None:
    graph = context.me.graph
    place: dict[str, Any] = {"device": value.device, "key": value.key, "time": value.time}
    if value.result_id is not None:
        place |= {"_window_start": value.window_start, "_result": (value.result_id, False)}
    if value.producer != graph.producer:
        # Another node has run the task, and only the producer of an event may withdraw it.
        mark: dict[str, Any] = {"_reading": value.reading_digest}
        value = await graph.apublish(route, value.value, taints=["STATE_RECOMPUTED"], **place, **mark)
    version = stamp_ns(context.me.clock.stamp())
    publish_version(graph, route, WITHDRAWN, place | {"_replaces": (value.id, version)})
