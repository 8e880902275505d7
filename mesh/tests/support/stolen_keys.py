"""What a thief can do at the NATS server with the authority folder of a voter."""

import contextlib
import os

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold.core.errors import MeshfoldError
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.member.enrolment.authority_folder import OPERATOR_KEY
from meshfold_mesh.member.enrolment.broker_keys import derive
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker.jwt import Permissions, mint_user, public_key


async def accepted_keys(stolen: AuthorityFolder, url: str) -> set[str]:
    """Sign a login for all subjects with each key, and return the names of those that the server accepts."""
    accounts = stolen.accounts
    keys = stolen.broker_keys().generations[-1]
    operator = (stolen.path / "issuer" / OPERATOR_KEY).read_bytes()
    user = os.urandom(32)
    accepted = set()
    for name, signer, account_pub in (
        ("account", keys.account, accounts.account_pub),
        ("system", keys.system, accounts.system_pub),
        ("narrow", derive(operator, "narrow"), accounts.account_pub),
    ):
        jwt = mint_user(
            signer,
            public_key(user),
            name="thief",
            permissions=Permissions((">",), (">",)),
            expires_s=None,
            account_pub=account_pub,
        )
        login = Login(jwt=jwt.__str__, sign=Ed25519PrivateKey.from_private_bytes(user).sign)
        transport = NatsTransport(url, name="thief", login=login, inbox_prefix="_MF.thief")
        try:
            with contextlib.suppress(MeshfoldError):
                await transport.connect()
                accepted.add(name)
        finally:
            await transport.close()
    return accepted
