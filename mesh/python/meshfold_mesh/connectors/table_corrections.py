"""`TableCorrections`: replaces or withdraws the stored events of the rows that have changed in a table.

Rows have no reading ids, because a row may return to an earlier value, which would count as a repeat.
"""

from collections.abc import Sequence
from typing import Any

from meshfold_core.errors import GrantDenied
from meshfold_core.model.event import Event
from meshfold_core.model.versions import CORRECTIONS_LEVEL, CurrentVersions, publish_version
from meshfold_mesh.base.polling import poll_until
from meshfold_mesh.durable.earlier_runs import QUERY_S
from meshfold_mesh.durable.history.stored_readings import Place, stored_readings
from meshfold_mesh.durable.reading_writer import ReadingWriter
from meshfold_mesh.durable.routes import DurableRoutes
from meshfold_mesh.durable.writing.outgoing import DurablePublisher
from meshfold_mesh.member.this_node import ThisNode

__all__ = ("TableCorrections",)


class TableCorrections:
    """Those of one route."""

    def __init__(
        self, me: ThisNode, routes: DurableRoutes, share: DurablePublisher, writer: ReadingWriter
    ) -> None:
        self._me = me
        self._routes = routes
        self._share = share
        self._writer = writer

    async def find(self, places: Sequence[Place]) -> dict[Place, list[Event[Any]]]:
        """Return the current events that can be corrected. It raises the errors of `Node.history`."""
        if not places or self._me.format_level < CORRECTIONS_LEVEL:
            return {}
        scanner = await self._routes.value_scanner(self._share.route, QUERY_S)
        stored = await stored_readings(scanner, set(places))
        return {place: CurrentVersions(events).select(events) for place, events in stored.items()}

    async def correct(self, events: Sequence[Event[Any]], value: object) -> bool:
        """Publish a value or `WITHDRAWN` in place of the events of a row.

        Return False if there is none, or if this node may not correct one.
        """
        is_corrected = bool(events)
        for event in events:
            try:
                await self._writer.correct_event(event, value, self._publish)
            except GrantDenied:
                is_corrected = False
        return is_corrected

    async def _publish(self, value: object, envelope: dict[str, Any]) -> Event[Any]:
        graph = self._me.graph
        route = self._share.route
        await poll_until(lambda: graph.flow.room(route))
        event = publish_version(graph, route, value, envelope)
        self._share.attribution.count()
        return event
