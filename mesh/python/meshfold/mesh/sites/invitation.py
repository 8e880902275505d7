"""Creates the two ends of a link. Neither step needs the network."""

from __future__ import annotations

import base64
import contextlib
import hashlib
import os
import time
from collections.abc import Generator
from typing import Annotated, Final

import msgspec

from meshfold.core.errors import ConfigError
from meshfold.mesh.member.context import Context
from meshfold.mesh.member.enrolment import MemberFolder, enrol_locally
from meshfold.mesh.member.enrolment.link_grants import link_capabilities
from meshfold.mesh.member.enrolment.local_enrolment import IDENTITY_MS, grant_locally
from meshfold.mesh.protocol.site_names import link_node
from meshfold.mesh.sites.folder import LinkFolder, LinkSettings
from meshfold.mesh.sites.relay_access import check_relay
from meshfold.mesh.sites.rules import Rules
from meshfold.security import IssuerCertificate, NodeKeys
from meshfold.security.recipient import Recipient
from meshfold.security.tunnel import Card, LinkKey

__all__ = ("invite", "join", "link_key")

PREFIX: Final = "mflink1-"
CHECK_BYTES: Final = 4
_Secret = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]


class _Token(msgspec.Struct, array_like=True):
    site: str
    relay: str
    secret: _Secret
    #: signs the recipients; neither end keeps it
    key: _Secret
    card: Card
    voters: bytes
    until_ms: int

    def encode(self) -> str:
        raw = msgspec.msgpack.encode(self)
        return PREFIX + base64.urlsafe_b64encode(hashlib.sha256(raw).digest()[:CHECK_BYTES] + raw).decode()

    @classmethod
    def parse(cls, text: str) -> _Token:
        try:
            token = msgspec.msgpack.decode(
                base64.urlsafe_b64decode(text[len(PREFIX) :])[CHECK_BYTES:], type=cls
            )
        except (ValueError, msgspec.MsgspecError):
            token = None
        if token is None or token.encode() != text:
            raise ConfigError(
                "this is not the token of a link",
                fix="copy all that `meshfold link invite` wrote",
                item="token",
            )
        return token


def invite(
    context: Context, site: str, relay: str, rules: Rules, *, name: str | None = None, valid_s: float = 86_400
) -> str:
    """Create this mesh's end of a link, and return a secret token with which one other mesh can `join`.

    If this machine has the mesh's issuer, the link's node is granted the routes that leave. An unused invitation is replaced.

    :param site: what this mesh calls the other one
    :param relay: URL of a NATS server that both can reach
    :param name: what the other mesh calls this one; None takes the mesh's name
    :param valid_s: seconds within which the two ends must meet for the first time
    :raises ConfigError: if a name or the URL is invalid, the link exists, or this folder cannot run its node
    :raises OSError: if the folder cannot be written
    """
    name = name or context.mesh
    key = os.urandom(32)
    link_node(name)
    folder = LinkFolder(context.state_dir, site)
    until_ms = int((time.time() + valid_s) * 1000)
    with _creating(context, folder, relay, rules, key) as (card, voters):
        folder.write(LinkSettings(relay, rules, secret := os.urandom(32), card, None, until_ms, voters, b""))
    return _Token(name, relay, secret, key, card, voters, until_ms).encode()


def join(
    context: Context, token: str, rules: Rules, *, site: str | None = None, relay: str | None = None
) -> LinkFolder:
    """Create this mesh's end of the link that a token invites to. It grants as `invite` does.

    :param site: what this mesh calls the inviting one, instead of the name in the token
    :param relay: a URL instead of the one in the token, such as that of a leaf node
    :raises ConfigError: if the token is invalid, expired or of this mesh; and as `invite`
    :raises OSError: if the folder cannot be written
    """
    parsed = _Token.parse(token.strip())
    if parsed.card.cluster == context.cluster:
        raise ConfigError("this mesh made the token", fix="join at the other site", item="token")
    if time.time() * 1000 > parsed.until_ms:
        raise ConfigError(
            "the token has expired", fix="invite again, or set this machine's clock", item="token"
        )
    folder = LinkFolder(context.state_dir, site or parsed.site)
    with _creating(context, folder, relay := relay or parsed.relay, rules, parsed.key) as (card, voters):
        folder.write(
            LinkSettings(relay, rules, parsed.secret, card, parsed.card, None, voters, parsed.voters)
        )
    return folder


@contextlib.contextmanager
def _creating(
    context: Context, folder: LinkFolder, relay: str, rules: Rules, key: bytes
) -> Generator[tuple[Card, bytes]]:
    """Lock the folder of a new end, and yield its card and the record of this mesh's voters."""
    check_relay(relay)
    folder.path.mkdir(mode=0o700, parents=True, exist_ok=True)
    with folder.lock():
        if folder.exists() and folder.read().theirs is not None:
            fix = (
                f"choose another name, or remove {folder.path} at this site and its counterpart at the other"
            )
            raise ConfigError(f"there is a link to {folder.site} already", fix=fix, item=folder.site)
        yield _enrol(context, folder, rules, key)


def _enrol(context: Context, folder: LinkFolder, rules: Rules, key: bytes) -> tuple[Card, bytes]:
    node = folder.node
    now_ms = time.time_ns() // 1_000_000
    if context.member == node:
        enrolment = MemberFolder.open(context.state_dir).enrolment()
    elif context.authority_dir is not None:
        enrolment = enrol_locally(context, node, now_ms)
    else:
        fix = f"run it at a voter, or in the folder of a node that joined as {node}"
        raise ConfigError(f"{context.member} cannot run this link", fix=fix, item=node)
    trust = enrolment.trust
    voters = Recipient.sign(key, IssuerCertificate.parse(trust.certificates[-1]).enrol_pub, folder.site)
    if context.member != node:
        invitation = Recipient.check(voters).invitation
        for capabilities in link_capabilities(invitation, rules.routes, rules.accept, blind=rules.blind):
            grant_locally(context, node, capabilities, now_ms, IDENTITY_MS)
    ours = link_key(enrolment.keys)
    return Card(ours.sign_pub, trust.cluster, trust.identity_root, trust.grant_root, ours.tunnel_pub), voters


def link_key(keys: NodeKeys) -> LinkKey:
    """Return the key with which a node is an end of a link."""
    return LinkKey(keys.own_key(b"link"))
