"""The joining node's side of the join protocol.

It exchanges a join token for an identity, grants and a login, and saves them in a folder.
"""

import asyncio
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from meshfold_core.errors import ClockSkew, ConfigError, FrameRejected, TransportClosed, TransportTimeout
from meshfold_core.logs import get_logger
from meshfold_core.ports.transport import Transport
from meshfold_core.record_codec import Codec
from meshfold_mesh.base.clock_offset import WARN_MS, ahead_ms, offset_text
from meshfold_mesh.base.files import as_config_error, write_private
from meshfold_mesh.base.folders import state_folder
from meshfold_mesh.member.enrolment.grant_files import save_grants
from meshfold_mesh.member.enrolment.member_folder import MEMBER_FILE, MemberFile, MemberFolder
from meshfold_mesh.member.enrolment.restart_state import RestartState
from meshfold_mesh.member.enrolment.server_ca import SERVER_CA_FILE, with_saved_ca
from meshfold_mesh.member.enrolment.voter_state import VOTER_LIST_FILE, VoterState
from meshfold_mesh.protocol.subjects import Subjects
from meshfold_mesh.transport import Login, NatsTransport, TlsFiles
from meshfold_mesh.transport.connect import connect_within
from meshfold_security import CLOCK_MS_MAX, Grant, Identity, IssuerCertificate, NodeKeys
from meshfold_security.identity import utc
from meshfold_security.join import JoinAttempt, JoinToken, check_response_signature, new_body

__all__ = ("JOIN_DOCUMENT", "JoinDocument", "join", "join_over", "save_membership")

_log = get_logger("meshfold.mesh")
#: The first requests use a shorter timeout than `ASK_S`, because only the leading voter responds and an
#: election may be in progress.
FIRST_ASK_S: Final = 0.6
ASK_S: Final = 2.0
TRIES_MAX: Final = 10
RETRY_S: Final = 0.5


class JoinDocument(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """The issuer's response to a join request."""

    member: MemberFile
    identity: bytes
    grants: list[bytes]
    login_jwt: str
    narrow_jwt: str = ""
    #: an encoded `VoterState`
    voter_state: bytes = b""


JOIN_DOCUMENT: Final = Codec("join.document", JoinDocument)


async def join(
    text: str,
    folder: Path,
    *,
    login: Login | None = None,
    url: str | None = None,
    tls: TlsFiles | None = None,
    wait_s: float = 0.0,
) -> MemberFolder:
    """Join the mesh of a token, and save identity, grants and login in `folder`.

    An interrupted join resumes from that folder.

    :param login: a login for servers that do not use this mesh's JWTs
    :param url: the server's URL, instead of the token's
    :param tls: for servers whose certificate is signed by a private CA that the token does not contain
    :param wait_s: seconds to wait for a server that cannot be reached, and for voters that do not respond
    :raises ConfigError: if the token is malformed, expired, used or altered, or the folder cannot be used
    :raises TransportClosed: if the server cannot be reached
    :raises TransportTimeout: if no issuer responds
    """
    token = JoinToken.decode(text)
    folder = state_folder(folder)
    if MemberFolder.exists(folder):
        raise ConfigError(
            f"a node has already joined in {folder}",
            fix="choose another folder, or run it as it is",
            item="--state-dir",
        )
    now_ms = int(time.time() * 1000)
    if now_ms > token.expires_ms:
        raise ConfigError(
            f"the token has expired at {utc(token.expires_ms)}: this machine's clock says {utc(now_ms)}",
            fix="if the clock is correct, ask for a new token",
            item="token",
            reason="expired",
        )
    key = Ed25519PrivateKey.from_private_bytes(token.login_key) if token.login_key else None
    chosen = login or (Login(jwt=lambda: token.login_jwt, sign=key.sign) if key else Login())
    if token.server_ca:
        with as_config_error("save the CA of the server"):
            folder.mkdir(parents=True, exist_ok=True, mode=0o700)
            write_private(folder / SERVER_CA_FILE, token.server_ca)
    if (tls := with_saved_ca(tls, folder, url or token.url)) is not None:
        chosen = chosen.over(tls)
    transport = NatsTransport(
        url or token.url,
        name=f"join {token.name}",
        login=chosen,
        inbox_prefix=Subjects(token.cluster).enrol_inbox(token.id),
    )
    end = time.monotonic() + wait_s
    await _connect(transport, token, url or token.url, wait_s)
    try:
        while True:
            try:
                return await join_over(transport, token, folder, url)
            except TransportTimeout as error:
                if time.monotonic() >= end:
                    raise
                _log.warning("%s; retrying", error.what)
    finally:
        await transport.close()


async def _connect(transport: NatsTransport, token: JoinToken, url: str, wait_s: float) -> None:
    try:
        await connect_within(transport, token.name, wait_s)
    except TransportClosed as error:
        if not error.fields.get("login"):
            raise
        raise ConfigError(
            f"the server at {url} rejects the token's login: it is not a server of the mesh {token.mesh}",
            fix="name its server with --nats, or ask for a new token",
            item="token",
            reason="mesh",
        ) from None


async def join_over(
    transport: Transport,
    token: JoinToken,
    folder: Path,
    url: str | None = None,
    *,
    retry_s: float = RETRY_S,
    ask_s: float = ASK_S,
) -> MemberFolder:
    """Join over a connected transport. Raises the same errors as `join`."""
    keys, body, begun = await asyncio.to_thread(_prepare, folder, token)
    asked_ms = 0 if begun else int(time.time() * 1000)
    subject = Subjects(token.cluster).enrol(token.id)
    last: Exception = TransportTimeout("nobody answers", subject=subject, timeout_s=ask_s)
    for attempt in range(1, TRIES_MAX + 1):
        timeout_s = min(ask_s, attempt * FIRST_ASK_S)
        next_at = time.monotonic() + retry_s
        try:
            handshake = JoinAttempt(body, token)
            response = await transport.request(subject, handshake.request, timeout_s=timeout_s)
            signed = handshake.open_response(response.data)
            return await asyncio.to_thread(_accept, signed, token, keys, body, folder, url, asked_ms)
        except ConfigError:
            # The handshake proves that the issuer rejected the request, so a retry would not help.
            _remove_pending(folder)
            raise
        except (TransportTimeout, FrameRejected) as error:
            # Ignore a response that is not authentic, because the real issuer may still respond.
            last = error
            await asyncio.sleep(max(0.0, next_at - time.monotonic()))
    if isinstance(last, FrameRejected) and last.reason == "member":
        raise ConfigError(
            "the response says that this token is unknown; such a response is not authenticated",
            fix="the token was withdrawn or altered, or belongs to another mesh: ask for a new one",
            item="token",
            reason="unknown",
        )
    if isinstance(last, FrameRejected):
        raise ConfigError(
            f"the response is not from the issuer of the token: {last}",
            fix="check that this is the mesh's server, or ask whoever invited you",
            item="token",
            reason="impostor",
        )
    raise TransportTimeout(
        f"no issuer of the mesh {token.mesh} answers",
        fix="check that this is the mesh's server and that its hub is running, or ask whoever invited you",
        subject=subject,
        timeout_s=ask_s * TRIES_MAX,
    )


def _prepare(folder: Path, token: JoinToken) -> tuple[NodeKeys, bytes, bool]:
    """Return keys, request body, and whether they existed already.

    They are on disk before anything is sent.
    """
    pending = folder / "join.body"
    try:
        folder.mkdir(parents=True, exist_ok=True, mode=0o700)
        folder.chmod(0o700)
        if pending.exists():
            saved = pending.read_bytes()
            if saved[:16] != token.id:
                raise ConfigError(
                    f"{folder} holds an unfinished join with another token",
                    fix="use that token, or another folder",
                    item="--state-dir",
                )
            return NodeKeys.load(folder), saved[16:], True
        keys = NodeKeys.generate()
        keys.save(folder)
        body = new_body(keys, token)
        write_private(pending, token.id + body)
    except OSError as error:
        raise ConfigError(f"cannot use {folder}: {error.strerror}", item="--state-dir") from error
    return keys, body, False


def _remove_pending(folder: Path) -> None:
    """Remove the files of an unfinished join. The folder stays."""
    for path in (folder / "join.body", folder / SERVER_CA_FILE, *folder.glob("*.key")):
        path.unlink(missing_ok=True)


def _check_clock(issued_ms: int, asked_ms: int, now_ms: int) -> None:
    """Fail the join if this clock is so far from the mesh's that its frames would be rejected.

    A smaller offset causes a warning.

    :param issued_ms: when the response was created, on the authority's clock
    :param asked_ms: when it was first requested, on this clock; 0 if an earlier run requested it
    """
    offset_ms = ahead_ms(asked_ms, issued_ms, now_ms)
    text = f"this machine's clock is {offset_text(offset_ms)} the mesh's"
    if abs(offset_ms) > CLOCK_MS_MAX:
        raise ClockSkew(
            text,
            fix="set the clock, preferably with NTP, and join again",
            skew_ms=offset_ms,
            limit_ms=CLOCK_MS_MAX,
            peer="the mesh's authority",
        )
    if abs(offset_ms) >= WARN_MS:
        _log.warning("%s: set the clock, preferably with NTP", text)


def _accept(
    signed: tuple[bytes, bytes],
    token: JoinToken,
    keys: NodeKeys,
    body: bytes,
    folder: Path,
    url: str | None,
    asked_ms: int,
) -> MemberFolder:
    raw, signature = signed
    document = JOIN_DOCUMENT.decode_untrusted(raw)
    member = document.member
    roots = VoterState.decode(document.voter_state).roots if document.voter_state else b""
    trust = replace(member.trust().with_roots(roots), certificates=member.certificates)
    now_ms = int(time.time() * 1000)
    # Check the clock before anything that depends on it. The response is authentic, because it was created
    # with the token's secret.
    identity = Identity.parse(document.identity)
    _check_clock(identity.not_before_ms, asked_ms, now_ms)
    if trust.authority_hash != token.authority or member.cluster != token.cluster:
        raise FrameRejected("root", "the response is from another authority")
    certificate = IssuerCertificate.parse(member.certificates[0])
    certificate.verify(cluster=token.cluster, root_pub=trust.identity_root)
    check_response_signature(raw, signature, token, body, certificate.identity_pub)
    identity.verify(cluster=token.cluster, issuers=trust.issuers(), now_ms=now_ms)
    if (identity.node_pub, identity.name) != (keys.node_pub, token.node_name(keys.node_pub)):
        raise FrameRejected("member", "an identity of another node")
    grants = [Grant.parse(grant) for grant in document.grants]
    for grant in grants:
        grant.verify(cluster=token.cluster, roots=frozenset({trust.grant_root}), now_ms=now_ms)
    return save_membership(folder, keys, document, url)


def save_membership(folder: Path, keys: NodeKeys, document: JoinDocument, url: str | None) -> MemberFolder:
    """Write what a voter has sent into the folder with the keys of a new node.

    :param url: the server's URL, instead of the voter's
    """
    member = document.member
    write_private(folder / "identity", document.identity)
    save_grants(folder, map(Grant.parse, document.grants))
    write_private(folder / "login.jwt", document.login_jwt.encode())
    if document.narrow_jwt:
        write_private(folder / "narrow.jwt", document.narrow_jwt.encode())
    if document.voter_state:
        write_private(folder / VOTER_LIST_FILE, document.voter_state)
    if url:
        member = msgspec.structs.replace(member, url=url)
    # Written last, because its presence marks the join as complete.
    write_private(folder / "member.json", MEMBER_FILE.encode(member))
    joined = MemberFolder(folder, keys, member, RestartState(folder))
    joined.context().save(link=False)
    return joined
