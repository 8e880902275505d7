"""Account management and authentication in the simulated broker.

Each account has its own subject space. Like the memory resolver of a real server, the broker keeps account
updates only in memory.
"""

import time
from dataclasses import dataclass, field

from meshfold_mesh.transport.broker import BrokerAccounts
from meshfold_testing.broker.claims import Claims, read_claims, verify
from meshfold_testing.broker.router import Router

__all__ = ("Account", "Accounts")


@dataclass(slots=True)
class Account:
    """The newest claims of an account, and its subscriptions."""

    claims: Claims
    router: Router = field(default_factory=Router)

    def revokes(self, login: Claims) -> bool:
        """Whether a login was issued before its key was revoked."""
        revocations = self.claims.nats.revocations
        return any(revocations[key] >= login.issued_s for key in (login.key, "*") if key in revocations)


class Accounts:
    """The account of a mesh, and the system account if it has one.

    :raises ValueError: if a JWT is malformed, or the operator has not signed it
    """

    def __init__(self, accounts: BrokerAccounts) -> None:
        self._operator = read_claims(accounts.operator_jwt, "operator")
        self._is_strict = self._operator.nats.strict_signing_key_usage
        self.mesh = Account(self._read(accounts.account_jwt))
        self.system = Account(self._read(accounts.system_jwt)) if accounts.system_jwt else None
        self._by_key = {account.claims.key: account for account in (self.mesh, self.system) if account}

    def _read(self, jwt: str) -> Claims:
        claims = read_claims(jwt, "account")
        if not self._operator.trusts(claims.issuer, is_strict=self._is_strict):
            raise ValueError("account validation failed")
        return claims

    def log_in(self, jwt: str, signature: str, nonce: str) -> tuple[Account, Claims]:
        """Return the account and the claims of a client that has signed the nonce.

        :raises ValueError: if the login is rejected
        """
        login = read_claims(jwt, "user")
        account = self._by_key.get(login.nats.issuer_account or login.issuer)
        if account is None or not account.claims.trusts(login.issuer, is_strict=self._is_strict):
            raise ValueError("no account has signed the login")
        if 0 < login.expires_s < int(time.time()):
            raise ValueError("the login has expired")
        if login.nats.bearer_token:
            raise ValueError("the accounts of a mesh do not accept bearer tokens")
        if account.revokes(login):
            raise ValueError("the login is revoked")
        verify(login.key, signature, nonce.encode())
        return account, account.claims.apply_scope(login)

    def update(self, key: str, jwt: str) -> None:
        """Replace the claims of an account, even by older ones. An unknown account is skipped.

        :raises ValueError: if the JWT is malformed, of another account, or the operator has not signed it
        """
        claims = self._read(jwt)
        if claims.key != key:
            raise ValueError("subject does not match jwt content")
        if key in self._by_key:
            self._by_key[key].claims = claims
