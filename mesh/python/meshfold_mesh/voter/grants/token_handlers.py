"""Serves the queries about bearer tokens. The control log has the key `bearer-token/DIGEST` for each."""

import asyncio
import hashlib
from collections.abc import Sequence
from typing import Final

from meshfold_consensus.raft_log import RaftLog
from meshfold_core.errors import ConfigError, TooLarge
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clocks import HybridClock
from meshfold_mesh.protocol.call import Empty
from meshfold_mesh.protocol.tokens import (
    TOKEN_CREATE,
    TOKEN_LIST,
    TOKEN_REVOKE,
    TOKEN_TABLE,
    CreateToken,
    RevokeToken,
    TokenInfo,
    TokenList,
    TokenRole,
    TokenTable,
    TokenTableQuery,
)
from meshfold_mesh.rpc.responder import Handlers
from meshfold_mesh.rules.roles import Permission, Role
from meshfold_mesh.rules.verbs import SELF, capabilities_of
from meshfold_mesh.voter.control import Control
from meshfold_mesh.voter.state.authorship import CreationId
from meshfold_security import GrantStore, Identity
from meshfold_security.capability import Capability, pattern_overlap

__all__ = ("PREFIX", "TokenHandlers", "bearer_token", "bearer_tokens")

PREFIX: Final = "bearer-token/"
#: They all fit into one message.
TOKENS_MAX: Final = 1024
_TOKEN: Final = Codec("control.bearer_token", TokenInfo, "json")
_ADMIN: Final = (Permission("reads", ">"), Permission("reads", ">@*"), Permission("declares", ">"))
#: The role of a token that has none, while the mesh is open.
_OPEN_ROLE: Final = Role(
    "",
    (
        *_ADMIN,
        Permission("publishes", ">"),
        Permission("declares", ">"),
        Permission("calls", ">"),
        Permission("runs", "*"),
    ),
)


def bearer_tokens(log: RaftLog) -> dict[str, TokenInfo]:
    """Return the tokens in this voter's applied log by their digests, including expired ones."""
    return {
        key.removeprefix(PREFIX): _TOKEN.decode(saved.value)
        for key, saved in log.state.snapshot(PREFIX).items()
    }


def bearer_token(log: RaftLog, digest: str) -> TokenInfo | None:
    """Return one of them, or None."""
    saved = log.state.values.get(PREFIX + digest)
    return None if saved is None else _TOKEN.decode(saved.value)


class TokenHandlers:
    """Serves the queries on one voter. All but `token_table` require KEY_ADMIN on `>`."""

    def __init__(self, clock: HybridClock, book: GrantStore, handlers: Handlers, control: Control) -> None:
        self._clock = clock
        self._book = book
        self._log = control.log
        self._rules = control.rules
        self._authorship = control.authorship
        self._creating = asyncio.Lock()
        handlers.serve(TOKEN_CREATE, self._create)
        handlers.serve(TOKEN_REVOKE, self._revoke)
        handlers.serve(TOKEN_LIST, self._list)
        handlers.serve(TOKEN_TABLE, self._table)

    def _roles(self) -> dict[str, Role]:
        roles = {role.name: role for role in self._rules.current.roles}
        return roles | {"": _OPEN_ROLE} if self._rules.is_open else roles

    async def _create(self, sender: Identity, request: CreateToken) -> TokenInfo:
        if request.role not in self._roles():
            raise ConfigError(
                f"the rules have no role {request.role}"
                if request.role
                else "a token needs a role, because the mesh is not open",
                fix="name a role of rules.toml; `meshfold rules export` prints them",
                item="role",
            )
        async with self._creating:
            await self._delete_expired()
            tokens = bearer_tokens(self._log)
            if request.digest in tokens:
                return tokens[request.digest]
            if any(token.name == request.name for token in tokens.values()):
                fix = "choose another name, or revoke it first"
                raise ConfigError(f"the token {request.name} already exists", fix=fix, item="name")
            if len(tokens) >= TOKENS_MAX:
                raise TooLarge(
                    f"the mesh already has {TOKENS_MAX} tokens", fix="revoke unused tokens", item="name"
                )
            token = TokenInfo(request.name, request.role, self._clock.now_ms() + request.ttl_ms, sender.name)
            async with self._authorship.recording(sender, CreationId("bearer_token", request.digest)):
                await self._log.put(PREFIX + request.digest, _TOKEN.encode(token))
            return token

    async def _delete_expired(self) -> None:
        for digest, token in bearer_tokens(self._log).items():
            if token.expires_ms <= self._clock.now_ms():
                await self._log.delete(PREFIX + digest)

    async def _revoke(self, sender: Identity, request: RevokeToken) -> TokenInfo:
        for digest, token in bearer_tokens(self._log).items():
            if token.name == request.name:
                await self._log.delete(PREFIX + digest)
                return token
        raise ConfigError(
            f"there is no token {request.name}", fix="`meshfold token ls` lists them", item="name"
        )

    async def _list(self, sender: Identity, request: Empty) -> TokenList:
        return TokenList(sorted(bearer_tokens(self._log).values(), key=lambda token: token.name))

    async def _table(self, sender: Identity, request: TokenTableQuery) -> TokenTable:
        """Return the tokens, but only those rules that concern the routes of the sender."""
        held = [capability for grant in self._book.grants_of(sender.tag) for capability in grant.capabilities]
        tokens = bearer_tokens(self._log) if held else {}
        state = (sorted(tokens), self._rules.revision.revision, sorted(set(map(repr, held))))
        version = hashlib.sha256(repr(state).encode()).hexdigest()[:32]
        if version == request.version:
            return TokenTable(version)
        used = {token.role for token in tokens.values()}
        roles = {name: _overlap(role, held) for name, role in self._roles().items() if name in used}
        return TokenTable(version, tokens, roles)


def _overlap(role: Role, held: Sequence[Capability]) -> TokenRole:
    permissions: list[tuple[str, str]] = [
        (verb, target)
        for verb, target in role.permissions + (_ADMIN if role.admin else ())
        if any(
            pattern_overlap(wanted.pattern, capability.pattern)
            for wanted in capabilities_of(verb, target.replace(SELF, "*"))
            for capability in held
        )
    ]
    return TokenRole(permissions, dict(role.budgets), role.until_ms, role.reads_since_ms)
