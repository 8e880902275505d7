"""Serves the query `find_events` from the graph of a node and from the graphs of its tasks."""

import asyncio
from collections.abc import Sequence
from operator import attrgetter
from typing import Any, Final

from meshfold_core.graph import Graph
from meshfold_core.kernel.lineage_search import Causes, EventFilter, retained_events
from meshfold_core.model.event import Event
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.member.trust import MeshTrust
from meshfold_mesh.node.introspection.grant_filter import GrantFilter
from meshfold_mesh.node.processing.consumer_runtime import ConsumerRuntime
from meshfold_mesh.protocol.event_search import FIND_EVENTS, FindEvents, FoundEvent, FoundEvents
from meshfold_mesh.rpc.responder import Responder
from meshfold_security import Identity

__all__ = ("answer_event_search",)

#: Limits on an event's parents among the queried events and on its operator's name, so that a response fits
#: into a message.
PARENTS_MAX: Final = 8
OPERATOR_CHARS_MAX: Final = 200


def answer_event_search(
    me: ThisNode, trust: MeshTrust, responder: Responder, consumer_runtime: ConsumerRuntime
) -> None:
    """Register the handler of `FIND_EVENTS`."""

    async def answer(sender: Identity, asked: FindEvents) -> FoundEvents:
        authorizer = GrantFilter(me, trust, sender)
        causes = Causes(asked.caused_by)
        wanted = EventFilter() if causes.ids else EventFilter.of(asked.route, asked.trace, asked.correlation)
        tasks = {graph.producer: name for name, graph in consumer_runtime.task_graphs().items()}
        # In a thread, because a route may retain many events.
        events = await asyncio.to_thread(_search, consumer_runtime.graphs(), wanted, causes)
        shown = [event for event in events if authorizer.may_read_address(event.route.addr)]
        rows = [
            FoundEvent(
                event=event.id,
                route=event.route.text,
                node=me.name if event.producer in tasks else trust.directory.name_of(event.producer),
                task=tasks.get(event.producer),
                operator=event.operator and event.operator[:OPERATOR_CHARS_MAX],
                time=event.time,
                parents=causes.parents_of(event)[:PARENTS_MAX],
            )
            for event in shown[-asked.limit :]
        ]
        return FoundEvents(rows, more=len(shown) > len(rows))

    responder.serve(FIND_EVENTS, answer)


def _search(graphs: Sequence[Graph], wanted: EventFilter, causes: Causes) -> list[Event[Any]]:
    events = {
        event.id: event
        for graph in graphs
        for event in retained_events(graph, wanted)
        if not causes.ids or causes.parents_of(event) or causes.began(event)
    }
    return sorted(events.values(), key=attrgetter("time"))
