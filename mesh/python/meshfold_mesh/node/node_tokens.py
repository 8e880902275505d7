"""`NodeTokens`, the object behind `node.tokens`."""

import re
import secrets

from meshfold_core.durations import Duration, positive_ns, to_seconds
from meshfold_core.errors import ConfigError
from meshfold_mesh.base.reply import Reply
from meshfold_mesh.member.grace import check_grace
from meshfold_mesh.node.lifecycle import NodeLifecycle
from meshfold_mesh.node.tokens.authenticator import Authenticator, digest_of
from meshfold_mesh.node.tokens.principal import TokenPrincipal
from meshfold_mesh.protocol.call import NOTHING
from meshfold_mesh.protocol.tokens import (
    NAME_PATTERN,
    TOKEN_CREATE,
    TOKEN_LIST,
    TOKEN_REVOKE,
    CreateToken,
    RevokeToken,
    TokenInfo,
)

__all__ = ("NodeTokens",)


class NodeTokens:
    """Manages and authenticates bearer tokens (RFC 6750). Get it from `node.tokens`.

    A token gives a client that is not a member of the mesh a role of `rules.toml`. The HTTP API uses tokens,
    and so can your own web application. `create`, `revoke` and `all` raise `GrantDenied` unless this node is
    an administrator, and `NoQuorum` or `TransportTimeout` if the voters do not respond.
    """

    def __init__(self, lifecycle: NodeLifecycle) -> None:
        self._lifecycle = lifecycle

    def create(self, name: str, role: str | None = None, *, ttl: Duration = "90d") -> Reply[str]:
        """Create a token, and return its secret. The mesh stores only its hash.

        :param name: up to 32 characters from `a-z 0-9 -`. It replaces `{self}` in the role
        :param role: a role of the rules. A token without one may do what the serving node may, but only while
            the mesh is open
        :param ttl: the time after which the token expires
        :raises ConfigError: if the name is invalid or in use, or the role does not exist
        :raises WiringError: if `ttl` is not a positive duration
        :raises TooLarge: if the mesh already has 1,024 tokens
        """
        if not re.match(NAME_PATTERN, name):
            fix = "use up to 32 characters from a-z, 0-9 and -"
            raise ConfigError(f"{name!r:.60} cannot be the name of a token", fix=fix, item="name")
        secret = f"mft_{secrets.token_hex(32)}"
        request = CreateToken(name, role or "", max(1, positive_ns(ttl, "ttl") // 10**6), digest_of(secret))

        async def create() -> str:
            await self._lifecycle.running().voter_client.ask(TOKEN_CREATE, request)
            return secret

        return self._lifecycle.reply(create())

    def revoke(self, name: str) -> Reply[TokenInfo]:
        """Delete a token, and return its description.

        Every node that can reach the voters rejects it within five seconds. Any other node rejects it when
        its grace period ends.

        :raises ConfigError: if there is no such token
        """
        return self._lifecycle.reply(
            self._lifecycle.running().voter_client.ask(TOKEN_REVOKE, RevokeToken(name))
        )

    def all(self) -> Reply[list[TokenInfo]]:
        """Return all tokens, sorted by name. An expired token is listed until the next one is created."""

        async def fetch() -> list[TokenInfo]:
            return (await self._lifecycle.running().voter_client.ask(TOKEN_LIST, NOTHING)).tokens

        return self._lifecycle.reply(fetch())

    def authenticate(self, secret: str, *, grace: Duration | None = None) -> Reply[TokenPrincipal]:
        """Return the principal of a token. Call it for each request.

        While the voters are unreachable, the node uses the tokens that it last fetched until the grace period
        ends, even after a restart.

        :param grace: a grace period from 15 s to 30 days, instead of that of the mesh
        :raises ConfigError: if `grace` is out of range
        :raises WiringError: if `grace` is not a duration
        :raises NoQuorum: if no voter has confirmed the token within the grace period
        :raises GrantDenied: if the token is unknown or revoked
        :raises GrantExpired: if the token or its role has expired
        :raises TransportTimeout: if the token is unknown, and the voters do not respond
        """
        grace_ms = None if grace is None else check_grace(to_seconds(grace, "grace"))

        async def authenticate() -> TokenPrincipal:
            return await self.authenticator.authenticate(secret, grace_ms)

        return self._lifecycle.reply(authenticate())

    # Internal API for the command line and the console, which the reference omits

    @property
    def authenticator(self) -> Authenticator:
        """The node's copy of the tokens."""
        return self._lifecycle.running().authenticator
