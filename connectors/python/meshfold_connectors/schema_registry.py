"""Looks up Avro schemas in a registry with the REST API of Confluent's.

It uses `HttpClient`, because the client of confluent-kafka follows the proxies of the environment, and limits
neither its responses nor its cache.
"""

import asyncio
import contextlib
import time
from collections.abc import Sequence
from typing import Final, NamedTuple, TypeAlias
from urllib.parse import quote

import msgspec

from meshfold_connectors.avro_schema import AvroSchema
from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.http_client import HttpClient, HttpLogin, url_of
from meshfold_connectors.tls import Tls
from meshfold_core.bounded_dict import BoundedDict
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("Lookup", "SchemaRegistry")

TIMEOUT_S: Final = 10.0
#: The cached schemas. Unusable ids have a cache of their own, so that they evict no schema.
SCHEMAS_MAX: Final = 256
UNUSABLE_MAX: Final = 4096
#: How long an id counts as unusable. A replica of the registry may not have had its schema yet.
UNUSABLE_S: Final = 5.0
#: The ids that are looked up before their messages are decoded.
LOOKUPS_MAX: Final = 64
#: One schema with all that it references.
SCHEMA_CHARS_MAX: Final = 512 << 10
REFERENCES_MAX: Final = 64
#: Ids are signed. A registry responds to a larger one as it does to a wrong address.
_ID_MAX: Final = 2**31 - 1
#: The error codes for an unknown subject, version or schema, and for an invalid version.
_NOT_FOUND: Final = (40401, 40402, 40403, 42202)
_SETTING: Final = "schema_registry"
_FIX: Final = "check schema_registry and schema_registry_password"


class _Unusable(NamedTuple):
    reason: str
    expires_s: float


#: A schema, or the reason why the messages with its id cannot be decoded.
Lookup: TypeAlias = AvroSchema | str


class _Reference(msgspec.Struct, frozen=True):
    subject: str
    version: int


class _Registered(msgspec.Struct, rename="camel"):
    schema: str
    schema_type: str | None = None
    references: list[_Reference] | None = None


class _Failure(msgspec.Struct):
    error_code: int


class SchemaRegistry:
    """The registry of one source. Its cache outlasts a connection, because an id never changes its schema.

    :raises ConfigError: if an argument is invalid
    """

    def __init__(self, url: str, password: Secret | None, tls: Tls | None, *, insecure: bool) -> None:
        try:
            endpoint = Endpoint.parse(url, {"http": 80, "https": 443}, tls, secure="https")
        except ConfigError as error:
            fix = error.fix.replace("`password`", "`schema_registry_password`")
            raise ConfigError(f"{_SETTING}: {error.what}", fix=fix, item=_SETTING) from None
        if (password is None) != (endpoint.user is None):
            raise ConfigError(
                "a login at the registry needs USER@ in its URL and schema_registry_password", item=_SETTING
            )
        self._url = url_of(endpoint).rstrip("/")
        self._client = HttpClient(
            endpoint, HttpLogin(password=password, insecure=insecure), {"Accept": "application/json"}
        )
        self.reaches = self._client.reaches
        self._schemas = BoundedDict[int, AvroSchema](SCHEMAS_MAX)
        self._unusable = BoundedDict[int, _Unusable](UNUSABLE_MAX)

    async def open(self, setup: Setup) -> None:
        """See `HttpClient.open`."""
        await self._client.open(setup)

    async def look_up(self, ids: Sequence[int]) -> dict[int, Lookup]:
        """Return the results for the first of these distinct ids, and for at least one if there is any.

        :raises ConnectionError: if the registry does not respond, or has failed
        :raises ConfigError: if it rejects the request, or the response is not that of a registry
        """
        lookups: dict[int, Lookup] = {}
        for schema_id in ids[:LOOKUPS_MAX]:
            try:
                lookups[schema_id] = await self._look_up(schema_id)
            except ConnectionError, ConfigError:
                # The messages before this id need not wait. The next call begins with it.
                if not lookups:
                    raise
                break
        return lookups

    async def _look_up(self, schema_id: int) -> Lookup:
        if (schema := self._schemas.get(schema_id)) is not None:
            self._schemas.move_to_end(schema_id)
            return schema
        known = self._unusable.get(schema_id)
        if known is not None and time.monotonic() < known.expires_s:
            return known.reason
        try:
            schema = self._schemas[schema_id] = await self._fetch(schema_id)
        except ValueError as error:
            reason = f"its schema {schema_id} cannot be used: {error}"
            self._unusable[schema_id] = _Unusable(reason, time.monotonic() + UNUSABLE_S)
            return reason
        return schema

    async def _fetch(self, schema_id: int) -> AvroSchema:
        """Raises `ValueError` if the fault is with this id, and not with the registry."""
        #: each text follows those that it references
        texts: list[str] = []
        seen: set[_Reference] = set()
        chars = 0

        async def add(path: str) -> None:
            nonlocal chars
            registered = await self._get(path)
            if registered.schema_type not in (None, "AVRO"):
                raise ValueError(f"its type is {registered.schema_type:.20}, and only Avro is supported")
            chars += len(registered.schema)
            references = registered.references or []
            if chars > SCHEMA_CHARS_MAX or len(seen.union(references)) > REFERENCES_MAX:
                raise ValueError(
                    f"it has more than {SCHEMA_CHARS_MAX >> 10} KiB or {REFERENCES_MAX} references"
                )
            for reference in references:
                if reference not in seen:
                    seen.add(reference)
                    await add(f"subjects/{quote(reference.subject, safe='')}/versions/{reference.version}")
            texts.append(registered.schema)

        if schema_id > _ID_MAX:
            raise ValueError("no registry has such an id")
        await add(f"schemas/ids/{schema_id}")
        return await asyncio.to_thread(AvroSchema, texts[-1], texts[:-1])

    async def _get(self, path: str) -> _Registered:
        address = self._client.endpoint.address
        try:
            async with asyncio.timeout(TIMEOUT_S):
                response = await self._client.request("GET", f"{self._url}/{path}")
        except TimeoutError:
            raise ConnectionError(f"the schema registry {address} does not respond") from None
        except ValueError as error:
            raise ConfigError(
                f"the request to {address} has failed: {error}", fix=_FIX, item=_SETTING
            ) from None
        error_code = None
        with contextlib.suppress(ValueError, RecursionError):
            if response.is_success:
                return msgspec.json.decode(response.body, type=_Registered)
            error_code = msgspec.json.decode(response.body, type=_Failure).error_code
        # The status 404 alone could also come from a proxy, or from a wrong path.
        if error_code in _NOT_FOUND:
            raise ValueError(f"the registry does not have {path:.200}")
        if response.status >= 500 or response.status in (408, 429):
            raise ConnectionError(f"the schema registry {response.summary}")
        raise ConfigError(f"no schema was received: {response.summary}", fix=_FIX, item=_SETTING)

    async def close(self) -> None:
        """Close the connections. Idempotent."""
        await self._client.close()
