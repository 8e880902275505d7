"""The embedded nats-server, and the JWTs with which a server accepts the logins of a mesh."""

from meshfold_mesh.transport.broker.jwt import (
    BrokerAccounts,
    Permissions,
    account_update_subject,
    mint_account,
    mint_user,
)
from meshfold_mesh.transport.broker.server import EmbeddedServer, find_server, guarded, server_version

__all__ = (
    "BrokerAccounts",
    "EmbeddedServer",
    "Permissions",
    "account_update_subject",
    "find_server",
    "guarded",
    "mint_account",
    "mint_user",
    "server_version",
)
