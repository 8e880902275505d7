"""`PostgresServer`: the address of a PostgreSQL database, and the login to it."""

from typing import Any
from urllib.parse import unquote

import asyncpg

from meshfold_connectors.endpoint import Endpoint
from meshfold_connectors.tls import Tls
from meshfold_core.errors import ConfigError
from meshfold_core.ports.connectors import Secret, Setup

__all__ = ("PostgresServer",)


class PostgresServer:
    """It takes the arguments of `Postgres`, and raises `ConfigError` if one is invalid."""

    def __init__(self, url: str, password: Secret | None, tls: Tls | None, *, insecure: bool) -> None:
        endpoint = self._endpoint = Endpoint.parse(url, {"postgresql": 5432, "postgres": 5432}, tls)
        self.reaches = [endpoint.reach]
        if endpoint.user is None or not endpoint.path.strip("/"):
            raise ConfigError(
                "the URL lacks the user or the database",
                fix="write postgresql://USER@HOST/DATABASE",
                item="url",
            )
        endpoint.require_encryption(password, insecure=insecure)
        self.user = endpoint.user
        self._password = password

    async def connect(self, setup: Setup) -> Any:
        """Return a new connection of asyncpg."""
        endpoint = self._endpoint
        # Each setting that is left out would be taken from the environment or the home folder.
        return await asyncpg.connect(
            host=endpoint.host,
            port=endpoint.port,
            user=endpoint.user,
            database=unquote(endpoint.path.strip("/")),
            password="" if self._password is None else setup.reveal(self._password),
            ssl=False if endpoint.tls is None else endpoint.tls.client_context(),
            direct_tls=False,
            target_session_attrs="any",
            krbsrvname="postgres",
            gsslib="gssapi",
            # A pooler such as PgBouncer gives each transaction any connection, which lacks named statements.
            statement_cache_size=0,
            server_settings={"application_name": setup.client},
        )
