"""Authenticates bearer tokens, and keeps the node's copy of them up to date.

The node fetches all tokens at once, so guessed tokens cost the voters at most one query per `MIN_INTERVAL_S`.
The copy is saved, and remains in use for the grace period while the voters are unreachable. Tokens are random
secrets, because signed ones would still need a list of revocations.
"""

import asyncio
import hashlib
import math
from collections.abc import Iterable
from functools import partial
from typing import Final

from meshfold_core.budget import Budget, BudgetPolicy, Limit
from meshfold_core.concurrency.scope import Scope
from meshfold_core.concurrency.tasks import wait_for_event
from meshfold_core.errors import GrantDenied, GrantExpired, NoQuorum, TransportTimeout
from meshfold_mesh.base.durations import duration_text
from meshfold_mesh.base.reply import is_running_loop
from meshfold_mesh.member.audit_log import AuditLog
from meshfold_mesh.member.grace import SAVES
from meshfold_mesh.member.this_node import ThisNode
from meshfold_mesh.node.tokens.principal import TokenPrincipal
from meshfold_mesh.node.tokens.token_copy import TokenCopy
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.protocol.tokens import PARTY_PREFIX, TOKEN_TABLE, TokenRole, TokenTableQuery
from meshfold_mesh.rpc.voter_client import VoterClient
from meshfold_security import PolicyTracker

__all__ = ("Authenticator", "digest_of")

#: The seconds for which the copy is used without a refresh, which bounds the delay of a revocation.
MAX_AGE_S: Final = 5.0
#: The minimum and maximum seconds between two refreshes.
MIN_INTERVAL_S: Final = 0.25
MAX_INTERVAL_S: Final = 300.0
#: The seconds that a request waits for a refresh.
WAIT_S: Final = 3.0
_NO_ROLE: Final = TokenRole([])


def digest_of(secret: str) -> str:
    """Return the hash of a token. It needs no salt, because a secret has 256 random bits."""
    return hashlib.sha256(secret.encode(errors="replace")).hexdigest()


class Authenticator(BudgetPolicy):
    """Authenticates tokens, and is the policy of their budgets. Use it in the node's event loop."""

    def __init__(
        self, me: ThisNode, policy: PolicyTracker, audit: AuditLog, voters: VoterClient, scope: Scope
    ) -> None:
        self._me = me
        self._policy = policy
        self._audit = audit
        self._voters = voters
        self._scope = scope
        self._copy = TokenCopy(me)
        self._refreshed_s = -math.inf
        self._is_offline = False
        self._wanted = asyncio.Event()
        #: set when the next refresh to begin has ended
        self._next = asyncio.Event()
        self._index()
        scope.defer(self._copy.save_time)
        scope.spawn("refreshing", self._run())

    def _index(self) -> None:
        table = self._copy.table
        self._principals: dict[str, TokenPrincipal] = {}
        self._roles = {
            PARTY_PREFIX + token.name: table.roles.get(token.role, _NO_ROLE)
            for token in table.tokens.values()
        }

    async def _run(self) -> None:
        problem = "bearer tokens cannot be refreshed, so revoked ones work here until the grace period ends"
        while True:
            done, self._next = self._next, asyncio.Event()
            self._wanted.clear()
            self._is_offline = (
                await self._scope.attempt("refresh", self._refresh, problem=problem) is not None
            )
            done.set()
            await asyncio.sleep(MIN_INTERVAL_S)
            # The grace period begins with the last refresh, so an idle node must not let much of it pass.
            idle_s = min(max(MAX_AGE_S, self._step_ms / 1000), MAX_INTERVAL_S)
            await wait_for_event(self._wanted, MAX_AGE_S if self._is_offline else idle_s)

    @property
    def _step_ms(self) -> int:
        return self._policy.record.grace_ms // SAVES

    async def _refresh(self) -> None:
        started_s = self._scope.loop.time()
        asked_ms = self._me.clock.mono_ms()
        table = await self._voters.ask(TOKEN_TABLE, TokenTableQuery(self._copy.table.version))
        self._refreshed_s = started_s
        if self._copy.confirm(table, asked_ms, self._step_ms):
            self._index()

    async def _refresh_for(self, digest: str) -> None:
        age_s = self._scope.loop.time() - self._refreshed_s
        is_known = digest in self._copy.table.tokens
        if not is_known or age_s > MAX_AGE_S / 2:
            self._wanted.set()
        must_wait = not is_known or (age_s > MAX_AGE_S and not self._is_offline)
        if must_wait and not await wait_for_event(self._next, WAIT_S):
            self._is_offline = True

    async def authenticate(self, secret: str, grace_ms: int | None = None) -> TokenPrincipal:
        """See `NodeTokens.authenticate`."""
        digest = digest_of(secret)
        await self._refresh_for(digest)
        token = self._copy.table.tokens.get(digest)
        fix = "create one with `meshfold token create`"
        if token is None and self._is_offline:
            raise TransportTimeout(
                "this node does not know the token, and cannot reach the voters",
                fix="try again",
                timeout_s=WAIT_S,
            )
        if token is None:
            self._audit.record(PARTY_PREFIX, "authenticate", "", False, "unknown token")
            raise GrantDenied("the token is unknown or revoked", fix=fix)
        name = PARTY_PREFIX + token.name
        role = self._roles[name]
        if self._me.clock.now_ms() >= min(token.expires_ms, role.until_ms or token.expires_ms):
            self._audit.record(name, "authenticate", "", False, "expired")
            raise GrantExpired(f"the token {token.name} or its role has expired", fix=fix, principal=name)
        self._require_grace(name, grace_ms or self._policy.record.grace_ms)
        if name not in self._principals:
            self._principals[name] = TokenPrincipal(token.name, token.role, role, self._record)
        return self._principals[name]

    def _require_grace(self, name: str, grace_ms: int) -> None:
        age_ms = self._copy.age_ms()
        if age_ms is None or age_ms > grace_ms:
            self._audit.record(name, "authenticate", "", False, "grace period ended")
            raise NoQuorum(
                "this node cannot tell whether the token was revoked, because no voter has confirmed it"
                f" within the grace period of {duration_text(grace_ms)}",
                fix="try again, or use a node that can reach the voters",
                group=GROUP,
            )

    @property
    def version(self) -> str:
        """Changes with the tokens and the rules."""
        return self._copy.table.version

    def has_token(self, principal: str) -> bool:
        """Return whether the token of the principal with this name existed at the last refresh."""
        return principal in self._roles

    def anonymous(self, reads: Iterable[str]) -> TokenPrincipal:
        """Return the principal of clients without a token, who may read these routes."""
        return TokenPrincipal("(none)", "", TokenRole([("reads", route) for route in reads]), self._record)

    def _record(self, who: str, action: str, target: str, is_allowed: bool, because: str) -> None:
        record = partial(self._audit.record, who, action, target, is_allowed, because)
        if is_running_loop(self._scope.loop):
            record()
        else:
            self._scope.call_soon_threadsafe(record)

    def budget(self, limit: Limit) -> Budget:
        """Return a new budget whose parties are the names of principals."""
        return Budget(limit, self._me.clock.mono_ns, self)

    def amount_of(self, limit: Limit, party: str) -> int:
        """Return the amount in the role of a token, or the default."""
        return self._roles.get(party, _NO_ROLE).budgets.get(limit.name, limit.amount)

    def advice(self, limit: Limit) -> str:
        """See `Budgets.advice`."""
        return self._me.budgets.advice(limit)

    def on_exceeded(self, limit: Limit, party: str, text: str) -> None:
        """See `Budgets.on_exceeded`."""
        self._me.budgets.on_exceeded(limit, party, text)
