"""The token of a link, and what a site that has one says about itself."""

from __future__ import annotations

import base64
import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import ConfigError, FrameRejected
from meshfold_security.tunnel import Card

__all__ = ("SiteIntroduction", "SiteToken")

PREFIX: Final = "mflink1-"
CHECK_BYTES: Final = 4
_Key = Annotated[bytes, msgspec.Meta(min_length=32, max_length=32)]
_Id = Annotated[bytes, msgspec.Meta(min_length=16, max_length=16)]


class SiteToken(msgspec.Struct, array_like=True):
    """What a site needs to join another one."""

    id: _Id
    secret: _Key
    #: the inviting site
    site: str
    relay: str
    card: Card
    endorsement: bytes
    until_ms: int

    def __repr__(self) -> str:
        return "SiteToken(REDACTED)"

    def encode(self) -> str:
        """Return it as one line of text."""
        raw = msgspec.msgpack.encode(self)
        return PREFIX + base64.urlsafe_b64encode(hashlib.sha256(raw).digest()[:CHECK_BYTES] + raw).decode()

    @classmethod
    def parse(cls, text: str) -> SiteToken:
        """Return the token of a text.

        :raises ConfigError: if it is none
        """
        try:
            # Python accepts these two of the other alphabet, and since 3.15 with a warning.
            if "+" in text or "/" in text:
                raise ValueError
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


class SiteIntroduction(msgspec.Struct, array_like=True):
    """A part of a site's application, which the secret of its token protects."""

    token_id: _Id
    name: Annotated[str, msgspec.Meta(max_length=32)]
    #: of its card
    endorsement: bytes

    def encode(self) -> bytes:
        """Return it as bytes."""
        return msgspec.msgpack.encode(self)

    @classmethod
    def parse(cls, raw: bytes) -> SiteIntroduction:
        """Return the introduction in some bytes.

        :raises FrameRejected: if they are none
        """
        try:
            return msgspec.msgpack.decode(raw, type=cls)
        except (msgspec.MsgspecError, UnicodeDecodeError):
            raise FrameRejected("format", "not the introduction of a site") from None
