"""The enrolment protocol, by which a new node joins a mesh with a token.

A join token admits one node. A fleet token admits a fixed number of nodes, each under its own name. The
operator delivers the token out of band. Request and response are the two messages of
`Noise_NKpsk0_25519_ChaChaPoly_SHA256`: the token has the responder's static key, and a secret from which the
pre-shared key is derived. A broker that reads, delays, replays or forges messages learns no key and cannot
join.

This module only encodes and decodes messages. Their layouts, with sizes in bytes:

    request:  token_id 16 | Noise message 1, with the payload: SHA-256 of the token's claims 32 | body
    body:     node_pub 32 | wrap_pub 32 | channel_pub 32 | login_pub 32 | nonce 16 | signature 64 by node_pub
    response: Noise message 2, without a payload 48 | result, encrypted with the responder's key
    result:   1 (granted) | signature 64 by the issuer | document
              2 (rejected) | code and message (length byte each)

The result is not a Noise payload, because a document can exceed 64 KiB. An issuer that does not know the
token sends `UNKNOWN_TOKEN_RESPONSE`, which cannot be authenticated.
"""

import base64
import hashlib
import os
import re
from dataclasses import dataclass, field
from typing import Final

import msgspec
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_core.record_codec import Codec
from meshfold_native import NoiseHandshake, SectionKey
from meshfold_security.codec import Reader
from meshfold_security.issuer import Issuer
from meshfold_security.keys import NodeKeys, check_ed25519_public, check_x25519_public, verify

__all__ = (
    "UNKNOWN_TOKEN_RESPONSE",
    "JoinAttempt",
    "JoinRequest",
    "JoinToken",
    "check_response_signature",
    "new_body",
    "of_fleet",
    "open_request",
)

PREFIX: Final = "mfj1_"
SECRET_BYTES: Final = 32
TOKEN_TEXT_MAX: Final = 16_384
RESPONSE_BYTES_MAX: Final = 512 * 1024
REQUEST_DOMAIN: Final = b"MF1 enrol request"
RESPONSE_DOMAIN: Final = b"MF1 enrol answer"
#: Length of the part after the dash in the names of a fleet's nodes.
FLEET_SUFFIX_CHARS: Final = 8
BODY_BYTES: Final = 32 * 4 + 16 + 64
DIGEST_BYTES: Final = 32
#: The length of the second Noise message.
REPLY_BYTES: Final = 48
CHACHA20_POLY1305: Final = 2
GRANTED: Final = b"\x01"
REJECTED: Final = b"\x02"
UNKNOWN_TOKEN_RESPONSE: Final = b"\x03\x00"


class JoinToken(msgspec.Struct, forbid_unknown_fields=True, frozen=True):
    """A join token. The first node that uses it joins as `name`, so treat it like a password."""

    mesh: str
    cluster: bytes
    #: SHA-256 of the authority's two public keys and the cluster id
    authority: bytes
    join_pub: bytes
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
    #: the PEM certificates with which the node verifies the server at `url`; empty for those of its system
    server_ca: bytes = b""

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
        return PREFIX + base64.urlsafe_b64encode(_TOKEN.encode(self)).decode().rstrip("=")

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
            token = _TOKEN.decode(base64.b64decode(raw + "=" * (-len(raw) % 4), b"-_", True))
            sizes = len(token.cluster), len(token.authority), len(token.secret)
            if sizes != (16, 32, SECRET_BYTES) or not 0 <= token.expires_ms < 2**63:
                raise ValueError
            if any(len(name.encode()) > 255 for name in (token.mesh, token.name, *token.roles)):
                raise ValueError
        except ValueError, msgspec.MsgspecError:
            raise ConfigError(
                "the value is not a join token, or it is incomplete",
                fix=f"copy the whole token: one word that begins with {PREFIX}",
                item="token",
            ) from None
        try:
            check_x25519_public(token.join_pub)
        except FrameRejected:
            raise ConfigError(
                "the join token contains an unusable key",
                fix="ask the operator for a new token",
                item="token",
            ) from None
        return token

    def __repr__(self) -> str:
        return f"JoinToken({self.mesh}, {self.name}, REDACTED)"


_TOKEN: Final = Codec("join.token", JoinToken)


def of_fleet(fleet: str, name: str) -> bool:
    """Whether a node of this name can have joined with a fleet token for the name `fleet`."""
    return re.fullmatch(f"{re.escape(fleet)}-[0-9a-f]{{{FLEET_SUFFIX_CHARS}}}", name) is not None


def _claims(token: JoinToken) -> bytes:
    """Hash all that a token states. Each part has a fixed length or is preceded by its length."""
    names = [token.mesh, token.name, *token.roles]
    texts = b"".join(bytes([len(name.encode())]) + name.encode() for name in names)
    fixed = token.cluster + token.authority + token.join_pub + token.id + token.expires_ms.to_bytes(8)
    return hashlib.sha256(fixed + bytes([token.fleet]) + texts).digest()


def _handshake(token: JoinToken, private: bytes | None, theirs: bytes | None) -> NoiseHandshake:
    psk = HKDF(SHA256(), 32, token.cluster, b"MF1 enrol psk").derive(token.secret)
    return NoiseHandshake(REQUEST_DOMAIN + token.cluster, os.urandom(32), private, theirs, psk)


def _result_key(handshake: NoiseHandshake) -> SectionKey:
    return SectionKey(CHACHA20_POLY1305, handshake.split()[1])


def new_body(keys: NodeKeys, token: JoinToken) -> bytes:
    """Create the body of a join request. Keep it for retries: the same body gets the same response."""
    body = keys.node_pub + keys.wrap_pub + keys.channel_pub + keys.login_pub + os.urandom(16)
    return body + keys.sign(REQUEST_DOMAIN, token.cluster + token.id + body)


class JoinAttempt:
    """One handshake, on the side of the new node. A retry needs a new attempt with the same body."""

    def __init__(self, body: bytes, token: JoinToken) -> None:
        self._name = token.name
        self._handshake = _handshake(token, None, token.join_pub)
        #: the message for the issuer
        self.request = token.id + self._handshake.write(_claims(token) + body)

    def open_response(self, data: bytes) -> tuple[bytes, bytes]:
        """Decrypt the response. Returns the document, and its signature for `check_response_signature`.

        :raises ConfigError: if the issuer rejected the request; its field `reason` is the issuer's code
        :raises FrameRejected: if the bytes are not the response of the token's issuer to this attempt
        """
        if data == UNKNOWN_TOKEN_RESPONSE:
            raise FrameRejected("member", "an unauthenticated response says that this token is unknown")
        if len(data) > RESPONSE_BYTES_MAX:
            raise FrameRejected("size", f"a join response of {len(data)} bytes")
        result = None
        if self._handshake.read(data[:REPLY_BYTES]) is not None:
            result = _result_key(self._handshake).open(0, data[REPLY_BYTES:], b"")
        if result is None:
            raise FrameRejected("tag", "the join response is not from the token's issuer")
        reader = Reader(result)
        if reader.take(1) == GRANTED:
            signature = reader.take(64)
            return result[reader.at :], signature
        code = reader.text()
        raise ConfigError(
            f"the mesh rejected the join request of {self._name}: {reader.text()}", item="token", reason=code
        )


@dataclass(frozen=True, slots=True)
class JoinRequest:
    """A join request whose sender has proved that it has the token's secret. It can be answered once."""

    node_pub: bytes
    wrap_pub: bytes
    channel_pub: bytes
    login_pub: bytes
    body: bytes
    #: whether the sender's token states something else than the one that was issued
    is_altered: bool
    _claims: bytes
    _handshake: NoiseHandshake = field(repr=False)

    def grant(self, document: bytes, issuer: Issuer) -> bytes:
        """Return the response that admits the node, with a signed document."""
        return self._respond(
            GRANTED + issuer.sign(RESPONSE_DOMAIN, self._claims + self.body + document) + document
        )

    def reject(self, code: str, text: str) -> bytes:
        """Return the response that rejects the node."""
        parts = [part.encode()[:255] for part in (code, text)]
        return self._respond(REJECTED + b"".join(bytes([len(part)]) + part for part in parts))

    def _respond(self, result: bytes) -> bytes:
        reply = self._handshake.write(b"")
        return reply + _result_key(self._handshake).seal(0, result, b"")


def open_request(data: bytes, token: JoinToken, join_private: X25519PrivateKey) -> JoinRequest:
    """Decrypt and check a request, on the issuer's side.

    :param token: the token as it was issued
    :raises FrameRejected: with reason `tag`, `short`, `key` or `sig`
    """
    handshake = _handshake(token, join_private.private_bytes_raw(), None)
    payload = handshake.read(data[16:])
    if payload is None:
        raise FrameRejected("tag", "the join request cannot be decrypted")
    if len(payload) != DIGEST_BYTES + BODY_BYTES:
        raise FrameRejected("short", "the join request has a wrong length")
    body = payload[DIGEST_BYTES:]
    node_pub = body[:32]
    wrap_pub = body[32:64]
    channel_pub = body[64:96]
    login_pub = body[96:128]
    check_x25519_public(wrap_pub)
    check_x25519_public(channel_pub)
    check_ed25519_public(login_pub)
    verify(node_pub, REQUEST_DOMAIN, token.cluster + token.id + body[:-64], body[-64:])
    claims = _claims(token)
    return JoinRequest(
        node_pub, wrap_pub, channel_pub, login_pub, body, payload[:DIGEST_BYTES] != claims, claims, handshake
    )


def check_response_signature(
    document: bytes, signature: bytes, token: JoinToken, body: bytes, issuer_pub: bytes
) -> None:
    """Check the issuer's signature of the document.

    Check the issuer's certificate against the token's authority first.

    :raises FrameRejected: with reason `sig`
    """
    verify(issuer_pub, RESPONSE_DOMAIN, _claims(token) + body + document, signature)
