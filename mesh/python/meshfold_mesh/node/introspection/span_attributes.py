"""Attributes that a node adds to the spans of its events: subject, cipher, server, sender and grant."""

from dataclasses import replace
from functools import lru_cache
from typing import Final
from urllib.parse import urlsplit

from meshfold_core.errors import WiringError
from meshfold_core.model.address import Address
from meshfold_core.model.registry import Action
from meshfold_mesh.live.bridges import Bridges
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.directory import Directory
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.telemetry import SpanAttributes
from meshfold_mesh.telemetry.spans import Value
from meshfold_security import GrantStore

__all__ = ("span_attributes",)

ROUTES_CACHED: Final = 1024
SUITE: Final = "AES-256-GCM"


def span_attributes(
    base: SpanAttributes,
    context: Context,
    directory: Directory,
    book: GrantStore,
    subjects: Subjects,
    bridges: Bridges,
) -> SpanAttributes:
    """Return `base` with the functions that compute the attributes.

    They run in the thread that exports spans, and have no side effects.
    """
    broker = urlsplit(context.url.partition(",")[0])

    @lru_cache(ROUTES_CACHED)
    def address_of(text: str) -> Address | None:
        try:
            return Address.parse(text)
        except WiringError:
            return None

    def of_route(text: str) -> dict[str, Value]:
        address = address_of(text)
        if address is None:
            return {}
        bridge = bridges.outgoing.get(address.text) or bridges.incoming.get(address.text)
        plain = bridge is not None and bridge.route.secrecy == "none"
        attributes: dict[str, Value] = {
            "messaging.destination.name": subjects.route("d", address),
            "meshfold.crypto.suite": "none" if plain else SUITE,
        }
        if broker.hostname:
            attributes["server.address"] = broker.hostname
        if broker.port:
            attributes["server.port"] = broker.port
        return attributes

    def of_sender(producer: bytes, text: str) -> dict[str, Value]:
        identity = directory.lookup(producer)
        address = address_of(text)
        if identity is None or address is None:
            return {}
        attributes: dict[str, Value] = {"meshfold.principal": identity.name}
        decision = book.probe(producer, Action.OWN, address)
        if decision.grant:
            attributes["meshfold.grant.id"] = decision.grant.hex()
        return attributes

    return replace(base, of_route=of_route, of_sender=of_sender)
