"""A strict parser for OPC UA node ids.

asyncua's own parser ignores parts that it does not know, and its client ignores namespace URIs and server
indexes. Either behaviour could silently address the wrong node.
"""

import base64
import re
import uuid
from collections.abc import Sequence
from typing import Any, Final, NamedTuple
from urllib.parse import unquote

from asyncua import ua

from meshfold_core.errors import ConfigError

__all__ = ("NodeName",)

_FORM: Final = re.compile(
    r"(?:(?:svr|srv)=0; *)?(?:ns=(?P<index>[0-9]{1,5}); *|nsu=(?P<uri>[^;]+); *)?"
    r"(?:i=(?P<i>[0-9]{1,10})|s=(?P<s>.+)|g=(?P<g>[-0-9a-fA-F]{36})|b=(?P<b>[^;]+))"
)
_OTHER_SERVER: Final = re.compile(r"(?:^|; *)(?:svr|srv|svu)=(?!0(?:;|$))")
_INDEX_MAX: Final = 2**16 - 1
_NUMBER_MAX: Final = 2**32 - 1


class NodeName(NamedTuple):
    """A node of the connected server.

    :param namespace: its index, or its URI. The index of a URI may change when the server restarts
    """

    namespace: int | str
    identifier: int | str | bytes | uuid.UUID

    @classmethod
    def parse(cls, text: str, item: str) -> NodeName:
        """Read the text form of OPC 10000-6, 5.1.12.

        :param item: the parameter that has the text
        :raises ConfigError: if it has another form, or names a node of another server
        """
        form = _FORM.fullmatch(text.lstrip())
        if form is None and _OTHER_SERVER.search(text):
            raise ConfigError(
                f"{text!r:.100} names a node of another server",
                fix="connect to that server, and leave the server out of the id",
                item=item,
            )
        identifier = None if form is None else _identifier(form)
        if form is None or identifier is None or int(form["index"] or 0) > _INDEX_MAX:
            raise ConfigError(
                f"{text!r:.100} is not the id of a node",
                fix="write ns=INDEX; or nsu=URI; and then one of i=NUMBER, s=NAME, g=GUID and b=BASE64",
                item=item,
            )
        return cls(unquote(form["uri"]) if form["uri"] else int(form["index"] or 0), identifier)

    @classmethod
    def of_reference(cls, target: Any) -> NodeName | None:
        """Return the target of a reference that browsing has found, or None if it is on another server."""
        if getattr(target, "ServerIndex", 0):
            return None
        return cls(getattr(target, "NamespaceUri", None) or target.NamespaceIndex, target.Identifier)

    def resolve(self, namespaces: Sequence[str]) -> Any:
        """Return the `NodeId` for a server with this namespace array, or None if that lacks the URI."""
        namespace = self.namespace
        if isinstance(namespace, str):
            if namespace not in namespaces:
                return None
            namespace = namespaces.index(namespace)
        make: Any = ua.NodeId
        return make(self.identifier, namespace)


def _identifier(form: re.Match[str]) -> int | str | bytes | uuid.UUID | None:
    """Return None if it is not valid."""
    if form["i"]:
        return int(form["i"]) if int(form["i"]) <= _NUMBER_MAX else None
    try:
        return form["s"] or (
            uuid.UUID(form["g"]) if form["g"] else base64.b64decode(form["b"], validate=True)
        )
    except ValueError:
        return None
