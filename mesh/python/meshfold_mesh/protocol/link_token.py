"""The token of a link, and the introduction that a joining site sends with it."""

import base64
import hashlib
from typing import Annotated, Final

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_core.record_codec import Codec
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
        raw = _TOKEN.encode(self)
        return PREFIX + base64.urlsafe_b64encode(hashlib.sha256(raw).digest()[:CHECK_BYTES] + raw).decode()

    @classmethod
    def parse(cls, text: str) -> SiteToken:
        """Parse a token.

        :raises ConfigError: if the text is not a token
        """
        try:
            # Python would accept these two characters of the standard base64 alphabet, since 3.15 with a
            # warning.
            if "+" in text or "/" in text:
                raise ValueError
            token = _TOKEN.decode(base64.urlsafe_b64decode(text[len(PREFIX) :])[CHECK_BYTES:])
        except ValueError, msgspec.MsgspecError:
            token = None
        if token is None or token.encode() != text:
            raise ConfigError(
                "this is not the token of a link",
                fix="copy the complete output of `meshfold link invite`",
                item="token",
            )
        return token


_TOKEN: Final = Codec("link.token", SiteToken)


class SiteIntroduction(msgspec.Struct, array_like=True):
    """A part of a site's application, which the secret of its token protects."""

    token_id: _Id
    name: Annotated[str, msgspec.Meta(max_length=32)]
    #: the endorsement of its card
    endorsement: bytes

    def encode(self) -> bytes:
        """Return it as bytes."""
        return _INTRODUCTION.encode(self)

    @classmethod
    def parse(cls, raw: bytes) -> SiteIntroduction:
        """Parse an introduction.

        :raises FrameRejected: if the bytes are not an introduction
        """
        return _INTRODUCTION.decode_untrusted(raw, "format")


_INTRODUCTION: Final = Codec("link.introduction", SiteIntroduction)
