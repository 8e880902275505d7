"""Members that join with a token, and plain clients with their logins."""

import asyncio
import time
from pathlib import Path

from meshfold.core import Schema, route
from meshfold.core.errors import TransportClosed
from meshfold_core.model.registry import Action
from meshfold_mesh.member.enrolment import AuthorityFolder, MemberFolder
from meshfold_mesh.member.enrolment.invites import Invites
from meshfold_mesh.member.enrolment.join_client import join
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport import Login, NatsTransport

WAIT_S = 30.0
READING = Action.META_READ | Action.PAYLOAD_OPEN
SECRET = route("edge", "vault", "secret", schema=Schema.str())


def authority_of(mesh: LocalMesh) -> AuthorityFolder:
    """Its issuer."""
    assert mesh.context is not None and mesh.context.authority_dir is not None
    return AuthorityFolder.open(mesh.context.authority_dir)


async def joined(mesh: LocalMesh, folder: Path, *capabilities: tuple[int, str]) -> MemberFolder:
    """A node that joined by token, with what the token grants."""
    from meshfold.security import Capability

    assert mesh.context is not None
    token = await asyncio.to_thread(
        Invites(authority_of(mesh)).make,
        mesh="local",
        name="guest",
        roles=("node",),
        capabilities=tuple(Capability(Action(actions), pattern) for actions, pattern in capabilities),
        url=mesh.context.url,
        expires_ms=time.time_ns() // 1_000_000 + 3_600_000,
    )
    return await join(token.encode(), folder)


def client_of(mesh: LocalMesh, folder: MemberFolder, jwt: str, name: str = "thief") -> NatsTransport:
    """Somebody with a login and the key to it, who does not go by our rules."""
    assert mesh.context is not None
    login = Login(jwt=lambda: jwt, sign=folder.keys.login_sign)
    identity = folder.enrolment().identity
    return NatsTransport(mesh.context.url, name=name, login=login, inbox_prefix=f"_MF.{identity.tag.hex()}")


async def refused(client: NatsTransport) -> bool:
    """Whether the server refuses its login now."""
    try:
        await client.connect()
    except TransportClosed as error:
        return bool(error.fields.get("login"))
    await client.close()
    return False
