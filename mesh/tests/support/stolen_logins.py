"""The logins that a thief of a voter and of the root key can sign."""

import os

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import TransportClosed
from meshfold_mesh.member.enrolment import AuthorityFolder, RootLock
from meshfold_mesh.member.enrolment.broker_keys import derive
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker.jwt import Permissions, mint_user, public_key

__all__ = ("connects", "stolen_logins")


def stolen_logins(authority: AuthorityFolder, lock: RootLock) -> list[Login]:
    """Return unrestricted logins: from the signing keys of both accounts, and from their own keys."""
    current = authority.broker_keys().current
    account_key = authority._unseal(lock)[-32:]
    seed = os.urandom(32)
    jwts = [
        mint_user(
            signer,
            public_key(seed),
            name="thief",
            permissions=Permissions((">",), (">",)),
            expires_s=None,
            account_pub=account,
        )
        for signer, account in (
            (current.account, authority.accounts.account_pub),
            (current.system, authority.accounts.system_pub),
            (account_key, None),
            (derive(account_key, "system account"), None),
        )
    ]
    return [Login(jwt=jwt.__str__, sign=Ed25519PrivateKey.from_private_bytes(seed).sign) for jwt in jwts]


async def connects(url: str, login: Login) -> bool:
    """Return whether a server accepts a login."""
    transport = NatsTransport(url, name="thief", login=login, inbox_prefix="_MF.thief")
    try:
        await transport.connect()
    except TransportClosed:
        return False
    finally:
        await transport.close()
    return True
