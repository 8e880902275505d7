"""A client of the broker that may do everything."""

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import Permissions


def wide_open(mesh: LocalMesh) -> NatsTransport:
    """A login of this mesh's account that may publish and subscribe everywhere."""
    key = Ed25519PrivateKey.generate()
    assert mesh.context is not None and mesh.context.authority_dir is not None
    token = AuthorityFolder.open(mesh.context.authority_dir).mint_login(
        key.public_key().public_bytes_raw(),
        name="hostile",
        permissions=Permissions(pub=(">",), sub=(">",), allow_responses=True),
        expires_s=2**33,
    )
    return NatsTransport(
        mesh.context.url,
        name="hostile",
        login=Login(jwt=lambda: token, sign=key.sign),
        inbox_prefix="_HOSTILE",
    )
