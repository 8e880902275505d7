"""Rejects rules that would move a stored route to another stream, or split the inputs of a consumer."""

import asyncio

from meshfold_core.errors import ConfigError, WiringError
from meshfold_mesh.member.route_claims import parse_address
from meshfold_mesh.rules.streams import StreamRules
from meshfold_mesh.rules.verbs import spell
from meshfold_mesh.voter.store.catalog.store_catalog import StoreCatalog

__all__ = ("StreamChanges",)


class StreamChanges:
    """Checks new rules on the leading voter.

    :param declaring: no route is declared while it is held. Hold it from `check` until the rules are saved
    """

    def __init__(self, catalog: StoreCatalog, declaring: asyncio.Lock) -> None:
        self._catalog = catalog
        self.declaring = declaring

    def check(self, new: StreamRules) -> list[str]:
        """Return a note for each line of `[streams]` that is added or removed.

        :raises ConfigError: if the rules cannot be applied
        """
        old = self._catalog.streams
        if new == old:
            return []
        if moved := [
            address for address in self._catalog.addresses("") if old.of(address) != new.of(address)
        ]:
            route = parse_address(moved[0]).short
            raise ConfigError(
                f"these rules would move {route} from the stream {old.of(moved[0])} to {new.of(moved[0])},"
                f" but a stored route cannot move ({len(moved)} in total)",
                fix='list new routes instead (see "Switch to new routes" in docs/operate/store.md),'
                " or first remove the stored ones with `meshfold route purge`",
                item=route,
            )
        for name, routes in sorted(self._catalog.consumer_inputs()):
            if _split(old, routes) is None and (error := _split(new, routes)) is not None:
                raise ConfigError(
                    f"these rules would stop the consumer {name}: {error.what}",
                    fix=f"{error.fix}; or first remove the consumer",
                    item=name,
                )
        before, after = ({(spell(own), alias) for own, alias in rules.patterns} for rules in (old, new))
        return [
            f"{route} is {'' if (route, alias) in after else 'no longer '}listed for the stream {alias}"
            for route, alias in sorted(before ^ after)
        ]


def _split(rules: StreamRules, routes: tuple[str, ...]) -> WiringError | None:
    try:
        rules.require_one(list(map(parse_address, routes)))
    except WiringError as error:
        return error
    return None
