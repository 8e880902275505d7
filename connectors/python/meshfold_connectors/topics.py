"""What a source subscribes to and what a sink publishes, in one form for all protocols.

Servers are compared by their addresses as they are written, without resolving a name.
"""

import contextlib
import ipaddress
from collections.abc import Sequence
from typing import NamedTuple

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.messages import has_placeholder

__all__ = ("Publication", "Server", "TopicFilter")


class Server(NamedTuple):
    """The address of a server. All spellings of a host, and all loopback addresses, are equal."""

    protocol: str
    host: str
    port: int

    @classmethod
    def at(cls, protocol: str, endpoint: Endpoint) -> Server:
        """Return the server of an endpoint."""
        host = endpoint.host.removesuffix(".")
        with contextlib.suppress(ValueError):
            address = ipaddress.ip_address(host)
            host = "localhost" if address.is_loopback or address.is_unspecified else str(address)
        return cls(protocol, host, endpoint.port)


class Publication(NamedTuple):
    """The topics that a sink writes to."""

    servers: Sequence[Server]
    #: A placeholder can stand for several levels, because a key can contain the separator.
    template: str
    separator: str


class TopicFilter(NamedTuple):
    """The topics that a source reads."""

    servers: Sequence[Server]
    #: None matches any one level
    levels: Sequence[str | None]
    #: whether any number of further levels may follow
    is_prefix: bool = False

    def receives(self, publication: Publication) -> bool:
        """Return whether a message of a sink can match. What lies between two placeholders is ignored."""
        if set(self.servers).isdisjoint(publication.servers):
            return False
        own = self.levels
        written = publication.template.split(publication.separator)
        variable = [index for index, level in enumerate(written) if has_placeholder(level)]
        if not variable:
            has_length = len(written) >= len(own) if self.is_prefix else len(written) == len(own)
            return has_length and _agree(own, written)
        first = variable[0]
        start = own[first] if first < len(own) else None
        has_start = start is None or start.startswith(written[first].partition("{")[0])
        if not (has_start and _agree(own, written[:first])):
            return False
        if self.is_prefix or len(own) < len(written):
            return self.is_prefix
        last = variable[-1] - len(written)
        end = own[last]
        has_end = end is None or end.endswith(written[last].rpartition("}")[2])
        return has_end and _agree(own[::-1], written[:last:-1])


def _agree(levels: Sequence[str | None], written: Sequence[str]) -> bool:
    return all(level in (None, text) for level, text in zip(levels, written, strict=False))
