"""Helpers that declare the usual routes of one device without repeating owner and family."""

from dataclasses import dataclass

from meshfold_core.model.route import Route, route
from meshfold_core.schema import Schema

__all__ = ("RouteScope", "logical_routes")


@dataclass(frozen=True, slots=True)
class RouteScope:
    """Declares routes of one owner and family.

    Each method raises `WiringError` if the stream is not a valid token.
    """

    owner: str
    family: str

    def read_event[T](self, stream: str, *, schema: Schema[T]) -> Route[T]:
        """Return the route for discrete events: `read.logical.<owner>.<family>.<stream>.event`."""
        return route(self.owner, self.family, stream, schema=schema, variant="event")

    def read_state[T](self, stream: str, *, schema: Schema[T]) -> Route[T]:
        """Return the route for measurements: `read.logical.<owner>.<family>.<stream>.meta`."""
        return route(self.owner, self.family, stream, schema=schema)

    def write_request[T](self, stream: str, *, schema: Schema[T]) -> Route[T]:
        """Return the route for write requests: `write.logical.<owner>.<family>.<stream>.request`."""
        return route(self.owner, self.family, stream, schema=schema, plane="write", variant="request")

    def state[T](self, stream: str, *, schema: Schema[T]) -> Route[T]:
        """Return the route for the current state: `state.logical.<owner>.<family>.<stream>.state`."""
        return route(self.owner, self.family, stream, schema=schema, plane="state", variant="state")


def logical_routes(owner: str, family: str) -> RouteScope:
    """Return a scope that declares the routes of a device.

    >>> thermal = logical_routes("kiln-7", "thermal")
    >>> thermal.read_state("celsius", schema=Schema.float())
    <Route kiln-7/thermal/celsius of float>


    :raises WiringError: if owner or family is not a valid token
    """
    # Creating a route validates both tokens. The route itself is not used.
    route(owner, family, "check", schema=Schema.bytes())
    return RouteScope(owner, family)
