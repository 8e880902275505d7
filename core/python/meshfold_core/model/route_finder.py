"""Route lookup by address, with support for placeholders."""

from collections.abc import Iterable
from typing import Any, Final

from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.route import Route

__all__ = ("RouteFinder",)

#: The size of the cache of routes that were matched through placeholders. The oldest entry is evicted first.
MATCHED_MAX: Final = 65_536


class RouteFinder:
    """A set of routes, including all that their placeholders match. Addresses must be in the full form."""

    def __init__(self, routes: Iterable[Route[Any]]) -> None:
        self._given = {route.address: route for route in routes}
        self._patterns = [route for route in self._given.values() if route.placeholders]
        self._matched: BoundedDict[str, Route[Any]] = BoundedDict(MATCHED_MAX)
        self._pattern_of: dict[str, Route[Any]] = {}

    def get(self, address: str) -> Route[Any] | None:
        """Return the route with this address, or None. The address may be untrusted input."""
        known = self._given.get(address) or self._matched.get(address)
        return known if known is not None or not self._patterns else self._match(address)

    def __getitem__(self, address: str) -> Route[Any]:
        route = self.get(address)
        if route is None:
            raise KeyError(address)
        return route

    def _match(self, text: str) -> Route[Any] | None:
        try:
            address = Address.parse(text)
        except WiringError:
            return None
        pattern = next((route for route in self._patterns if route.addr.covers(address)), None)
        if pattern is None or address.text != text:
            return None
        route = self._matched[text] = pattern.at(address)
        return route

    def given(self, route: Route[Any]) -> Route[Any]:
        """Return the declared route behind a result of `get`: itself, or the pattern that matched it."""
        address = route.address
        if (known := self._given.get(address) or self._pattern_of.get(address)) is not None:
            return known
        pattern = next((pattern for pattern in self._patterns if pattern.addr.covers(route.addr)), None)
        if pattern is None:
            return route
        if len(self._pattern_of) >= MATCHED_MAX:
            self._pattern_of.clear()
        self._pattern_of[address] = pattern
        return pattern
