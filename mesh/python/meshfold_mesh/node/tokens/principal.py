"""`TokenPrincipal`: an authenticated client, with the permissions of its role."""

from collections.abc import Callable
from typing import Literal, cast

from meshfold_core.errors import GrantDenied
from meshfold_mesh.protocol.tokens import PARTY_PREFIX, TokenRole
from meshfold_mesh.rules.roles import Permission
from meshfold_mesh.rules.verbs import Verb, capabilities_of
from meshfold_security.capability import pattern_covers

__all__ = ("ClientVerb", "TokenPrincipal")

ClientVerb = Literal["publishes", "corrects", "declares", "reads", "calls", "runs", "consumes"]


class TokenPrincipal:
    """A client, as `NodeTokens.authenticate` returns it. Use it for one request. It is thread-safe."""

    def __init__(
        self, token: str, role_name: str, role: TokenRole, audit: Callable[[str, str, str, bool, str], None]
    ) -> None:
        #: `token:NAME`, as in the audit log and in the warnings about budgets
        self.name = PARTY_PREFIX + token
        self.role = role_name
        #: the `reads_since` of the role, as Unix time in nanoseconds, or None. `allows` does not check it
        self.reads_since_ns = None if role.reads_since_ms is None else role.reads_since_ms * 10**6
        self._audit = audit
        self._patterns = [
            (verb, capability.pattern)
            for verb, target in role.permissions
            for capability in Permission(cast("Verb", verb), target).capabilities(token)
        ]

    def allows(self, verb: ClientVerb, target: str) -> bool:
        """Return whether the role has a permission: `principal.allows("reads", "kiln/thermal/celsius")`.

        A token holds no keys, so `publishes`, `reads` and `declares` are separate: none includes another.
        `runs` includes `consumes`.

        :param target: a route, a call or the name of a consumer, as in `rules.toml`
        :raises WiringError: if the target is invalid
        """
        pattern = capabilities_of(verb, target)[0].pattern
        enough = (verb, "runs") if verb == "consumes" else (verb,)
        return any(given in enough and pattern_covers(held, pattern) for given, held in self._patterns)

    def require(self, verb: ClientVerb, target: str) -> None:
        """Check a permission as `allows` does, and record the decision in the node's audit log.

        :raises GrantDenied: if the role lacks the permission
        :raises WiringError: if the target is invalid
        """
        is_allowed = self.allows(verb, target)
        self._audit(self.name, verb, target, is_allowed, f"role {self.role}" if self.role else "no role")
        if not is_allowed:
            raise GrantDenied(
                f"{self.name} lacks the permission `{verb}` for {target}",
                fix=f'the token and the serving node both need `{verb} = ["{target}"]` in rules.toml',
                principal=self.name,
                action=verb,
                route=target,
            )
