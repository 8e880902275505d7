"""The enrolment protocol, by which a new node joins a mesh with a token.

A join token admits one node. A fleet token admits a fixed number of nodes, each under its own name. The
operator delivers the token out of band. It contains a secret that is never transmitted: requests and
responses are authenticated with it (HMAC-SHA256) and encrypted with HPKE. A broker that reads, delays,
replays or forges messages learns no key and cannot join.

This module only encodes and decodes messages. Their layouts, with sizes in bytes:

    request:  token_id 16 | HPKE to the issuer's enrol key of (body | HMAC under k_request over the
              request's transcript)
    body:     node_pub 32 | wrap_pub 32 | login_pub 32 | nonce 16 | signature 64 by node_pub
    response: kind 1 | ...

The rest of a response depends on its kind:

- 1, granted: HPKE to wrap_pub of (document | signature 64 by the issuer | HMAC under k_answer over both
  transcripts).
- 2, rejected: code and message (length byte each) | HMAC under k_answer over the token's id, the body, the
  code and the message.
- 3, unknown: the issuer has no token with this id. This response cannot be authenticated.
"""

from __future__ import annotations

import base64
import hashlib
import hmac
import os
from dataclasses import dataclass
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_security.codec import Reader
from meshfold_security.issuer import Issuer
from meshfold_security.key_tree import unwrap, wrap
from meshfold_security.keys import NodeKeys, check_ed25519_public, check_x25519_public, verify

__all__ = (
    "UNKNOWN_TOKEN_RESPONSE",
    "JoinRequest",
    "JoinToken",
    "check_response_signature",
    "new_body",
    "open_request",
    "open_response",
    "seal_rejection",
    "seal_request",
    "seal_response",
)

PREFIX: Final = "mfj1_"
SECRET_BYTES: Final = 32
TOKEN_TEXT_MAX: Final = 16_384
RESPONSE_BYTES_MAX: Final = 512 * 1024
REQUEST_DOMAIN: Final = b"MF1 enrol request"
RESPONSE_DOMAIN: Final = b"MF1 enrol answer"
#: Length of the part after the dash in the names of a fleet's nodes.
FLEET_SUFFIX_CHARS: Final = 8
BODY_BYTES: Final = 32 * 3 + 16 + 64
MAC_BYTES: Final = 32
GRANTED: Final = 1
REFUSED: Final = 2
UNKNOWN: Final = 3
UNKNOWN_TOKEN_RESPONSE: Final = bytes([UNKNOWN, 0])


class JoinToken(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A join token. The first node that uses it joins as `name`, so treat it like a password."""

    mesh: str
    cluster: bytes
    #: SHA-256 of the authority's two public keys and the cluster id
    authority: bytes
    enrol_pub: bytes
    secret: bytes
    name: str
    roles: tuple[str, ...]
    expires_ms: int
    url: str
    #: NATS login for the enrolment subject only: the user JWT, and the private key that signs the server's
    #: nonce. Both are empty if the mesh does not run the server
    login_jwt: str = ""
    login_key: bytes = b""
    #: whether several nodes can join; each is named `name`, a dash,
    #: and eight hex digits of the hash of its key
    fleet: bool = False

    @property
    def id(self) -> bytes:
        """The identifier of the token on the wire. It does not reveal the secret."""
        return hashlib.sha256(b"MF1 token id\0" + self.secret).digest()[:16]

    def node_name(self, node_pub: bytes) -> str:
        """Return the name of the node that joins with this token and this public key."""
        if not self.fleet:
            return self.name
        return f"{self.name}-{hashlib.sha256(b'MF1 fleet name' + node_pub).hexdigest()[:FLEET_SUFFIX_CHARS]}"

    def encode(self) -> str:
        """Return the token as a string without spaces."""
        return PREFIX + base64.urlsafe_b64encode(msgspec.msgpack.encode(self)).decode().rstrip("=")

    @classmethod
    def decode(cls, text: str) -> JoinToken:
        """Parse an encoded token.

        :raises ConfigError: if the string is not a valid token.
            The message does not include the input, because it is secret
        """
        text = text.strip()
        try:
            if not text.startswith(PREFIX) or len(text) > TOKEN_TEXT_MAX:
                raise ValueError
            raw = text[len(PREFIX) :]
            # Python accepts these two of the other alphabet, and since 3.15 with a warning.
            if "+" in raw or "/" in raw:
                raise ValueError
            token = msgspec.msgpack.decode(
                base64.b64decode(raw + "=" * (-len(raw) % 4), b"-_", True), type=cls
            )
            sizes = len(token.cluster), len(token.authority), len(token.secret)
            if sizes != (16, 32, SECRET_BYTES) or not 0 <= token.expires_ms < 2**63:
                raise ValueError
            if any(len(name.encode()) > 255 for name in (token.mesh, token.name, *token.roles)):
                raise ValueError
        except (ValueError, msgspec.MsgspecError):
            raise ConfigError(
                "the value is not a join token, or it is incomplete",
                fix=f"copy the whole token: one word that begins with {PREFIX}",
                item="token",
            ) from None
        try:
            check_x25519_public(token.enrol_pub)
        except FrameRejected:
            raise ConfigError(
                "the join token contains an unusable key",
                fix="ask the operator for a new token",
                item="token",
            ) from None
        return token

    def key(self, purpose: bytes) -> bytes:
        """Derive a key for one purpose from the secret of the token."""
        return HKDF(SHA256(), 32, self.cluster, b"MF1 enrol " + purpose).derive(self.secret)

    def __repr__(self) -> str:
        return f"JoinToken({self.mesh}, {self.name}, REDACTED)"


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A join request whose sender has proved that it has the token."""

    node_pub: bytes
    wrap_pub: bytes
    login_pub: bytes
    body: bytes


def _transcript(token: JoinToken, body: bytes) -> bytes:
    """Return everything that the request states.

    Each part has a fixed length or is preceded by its length.
    """
    names = [token.mesh, token.name, *token.roles]
    signed_data = b"".join(bytes([len(name.encode())]) + name.encode() for name in names)
    kind = b"fleet" if token.fleet else b""
    fixed = token.cluster + token.authority + token.enrol_pub + token.id + token.expires_ms.to_bytes(8, "big")
    return REQUEST_DOMAIN + fixed + signed_data + kind + body


def _mac(key: bytes, *parts: bytes) -> bytes:
    lengths = b"".join(len(part).to_bytes(4, "big") for part in parts)
    return hmac.digest(key, lengths + b"".join(parts), "sha256")


def new_body(keys: NodeKeys, token: JoinToken) -> bytes:
    """Create the body of a join request. Keep it for retries: the same body gets the same response."""
    body = keys.node_pub + keys.wrap_pub + keys.login_pub + os.urandom(16)
    return body + keys.sign(REQUEST_DOMAIN, token.cluster + token.id + body)


def seal_request(body: bytes, token: JoinToken) -> bytes:
    """Authenticate a request with the token and encrypt it for the issuer."""
    mac = _mac(token.key(b"request"), _transcript(token, body))
    info = REQUEST_DOMAIN + token.cluster + token.id
    return token.id + wrap(body + mac, token.enrol_pub, info)


def open_request(data: bytes, token: JoinToken, enrol_private: X25519PrivateKey) -> JoinRequest:
    """Decrypt and check a request, on the issuer's side.

    :param token: the token as it was issued
    :raises FrameRejected: with reason `short`, `unwrap`, `tag` (the sender's token differs from `token`),
        `key` or `sig`
    """
    inner = unwrap(data[16:], [enrol_private], REQUEST_DOMAIN + token.cluster + token.id, "the join request")
    if len(inner) != BODY_BYTES + MAC_BYTES:
        raise FrameRejected("short", "the join request has a wrong length")
    body = inner[:BODY_BYTES]
    mac = inner[BODY_BYTES:]
    if not hmac.compare_digest(mac, _mac(token.key(b"request"), _transcript(token, body))):
        raise FrameRejected("tag", "the token was changed, or is not the one that was issued", body=body)
    node_pub = body[:32]
    wrap_pub = body[32:64]
    login_pub = body[64:96]
    check_x25519_public(wrap_pub)
    check_ed25519_public(login_pub)
    verify(node_pub, REQUEST_DOMAIN, token.cluster + token.id + body[:112], body[112:])
    return JoinRequest(node_pub, wrap_pub, login_pub, body)


def seal_response(document: bytes, token: JoinToken, request: JoinRequest, issuer: Issuer) -> bytes:
    """Sign the document that admits the node, and encrypt it with the key from the request."""
    signature = issuer.sign(RESPONSE_DOMAIN, _transcript(token, request.body) + document)
    mac = _mac(token.key(b"answer"), _transcript(token, request.body), document, signature)
    info = RESPONSE_DOMAIN + token.cluster + token.id
    return bytes([GRANTED]) + wrap(document + signature + mac, request.wrap_pub, info)


def seal_rejection(code: str, text: str, token: JoinToken, body: bytes) -> bytes:
    """Create a rejection that is authenticated with the token, so that it cannot be forged."""
    parts = [part.encode()[:255] for part in (code, text)]
    signed_data = b"".join(bytes([len(part)]) + part for part in parts)
    return (
        bytes([REFUSED]) + signed_data + _mac(token.key(b"answer"), b"refused", token.id + body, signed_data)
    )


def open_response(data: bytes, token: JoinToken, keys: NodeKeys, body: bytes) -> tuple[bytes, bytes]:
    """Decrypt a response, on the side of the new node. Returns the document and the issuer's signature of it.

    Check the signature with `check_response_signature`.

    :param body: the body of the request
    :raises ConfigError: if the issuer rejected the request; its field `reason` is the issuer's code
    :raises FrameRejected: if the bytes are not a response from the token's issuer
    """
    if not 1 < len(data) <= RESPONSE_BYTES_MAX:
        raise FrameRejected("short" if len(data) < 2 else "size", f"a join response of {len(data)} bytes")
    if data[0] == REFUSED:
        raise _refusal(data, token, body)
    if data == UNKNOWN_TOKEN_RESPONSE:
        raise FrameRejected("member", "an unauthenticated response says that this token is unknown")
    if data[0] != GRANTED:
        raise FrameRejected("kind", f"a join response of the unknown kind {data[0]}")
    info = RESPONSE_DOMAIN + token.cluster + token.id
    inner = unwrap(data[1:], keys.wrap_privates[:1], info, "the join response")
    if len(inner) < 64 + MAC_BYTES:
        raise FrameRejected("short", "the join response is too short")
    document = inner[: -64 - MAC_BYTES]
    signature = inner[-64 - MAC_BYTES : -MAC_BYTES]
    mac = inner[-MAC_BYTES:]
    if not hmac.compare_digest(
        mac, _mac(token.key(b"answer"), _transcript(token, body), document, signature)
    ):
        raise FrameRejected("tag", "the join response is not from the token's issuer")
    return document, signature


def check_response_signature(
    document: bytes, signature: bytes, token: JoinToken, body: bytes, issuer_pub: bytes
) -> None:
    """Check the issuer's signature of the document.

    Check the issuer's certificate against the token's authority first.

    :raises FrameRejected: with reason `sig`
    """
    verify(issuer_pub, RESPONSE_DOMAIN, _transcript(token, body) + document, signature)


def _refusal(data: bytes, token: JoinToken, body: bytes) -> Exception:
    reader = Reader(data[1:])
    code = reader.text()
    text = reader.text()
    signed_data = data[1 : 1 + reader.at]
    mac = reader.take(MAC_BYTES)
    reader.end()
    if not hmac.compare_digest(mac, _mac(token.key(b"answer"), b"refused", token.id + body, signed_data)):
        return FrameRejected("tag", "the rejection is not from the token's issuer")
    return ConfigError(
        f"the mesh rejected the join request of {token.name}: {text}", item="token", reason=code
    )
