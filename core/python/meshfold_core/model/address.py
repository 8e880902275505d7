"""Route addresses.

An address consists of six tokens and identifies a route across the whole mesh. Distinct addresses have
distinct string forms. Every token is 1 to 48 bytes of `[a-z0-9-]` and `_hh` escapes. `parse` accepts only the
canonical form, so parsing and formatting round-trip.

The owner, family and stream may each be a **placeholder** such as `{vehicle}`, which matches any name in that
position.

A route of a **remote site** is in the `site` layer, with the site's name in place of the variant:
`engine/fuel/used@oslo`. So readers, grants and formats need nothing of their own for sites.
"""

import hashlib
import re
from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property, lru_cache
from typing import Final

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import check_choice
from meshfold_core.model.registry import LAYERS, PLANES, VARIANT_PLANES
from meshfold_native import placeholder_device

__all__ = ("TOKEN_BYTES_MAX", "Address", "check_site", "escape_token", "is_placeholder", "unescape_token")

TOKEN_BYTES_MAX: Final = 48
#: Names that brokers and this runtime use. Routes cannot use them, so that listings stay unambiguous.
_RESERVED: Final = frozenset(("$js", "$sys", "$kv", "$o", "raft", "_mf", "_inbox"))
_PLAIN: Final = frozenset(b"abcdefghijklmnopqrstuvwxyz0123456789-")
_TOKEN: Final = re.compile(r"(?:[a-z0-9-]|_[0-9a-f]{2})+")
#: A placeholder as users write it, and as a token.
_PLACEHOLDER: Final = re.compile(r"\{[a-z][a-z0-9_]*\}")
_PLACEHOLDER_TOKEN: Final = re.compile(r"_7b[a-z](?:[a-z0-9]|_5f)*_7d")
_SITE: Final = re.compile(r"[a-z0-9][a-z0-9-]{0,31}")
#: For each plane, the default variant. Only routes with that variant keep their stream name at other sites.
_USUAL_VARIANTS: Final = {"read": "meta", "write": "request", "query": "query_request"}
#: The prefix of the stream name that any other route has at other sites. The start of its digest follows, in
#: hex.
_HASHED: Final = "_23"
#: The reader of a fleet looks up a device for each batch.
_device_of: Final = lru_cache(16_384)(placeholder_device)


def check_site(name: str) -> str:
    """Validate and return a site name.

    :raises WiringError: if the name is invalid
    """
    if not isinstance(name, str) or not _SITE.fullmatch(name):  # pyright: ignore[reportUnnecessaryIsInstance]
        raise WiringError(
            f"{name!r:.60} is not a valid site name",
            fix="use up to 32 characters from a-z, 0-9 and -",
            item="site",
        )
    return name


def escape_token(text: str) -> str:
    """Escape text for use in an address: bytes outside `[a-z0-9-]` become `_` and two hex digits.

    >>> escape_token("Kiln 7")
    '_4biln_207'


    :raises WiringError: if `text` is empty, contains a lone surrogate,
        or has more than 48 bytes after escaping
    """
    try:
        raw = text.encode()
    except UnicodeEncodeError:
        raise WiringError(
            "a route token contains a lone surrogate", fix="use valid Unicode text", item="token"
        ) from None
    token = "".join(chr(byte) if byte in _PLAIN else f"_{byte:02x}" for byte in raw)
    if not token:
        raise WiringError("a route token is empty", fix="give every token at least one character", item=text)
    if len(token) > TOKEN_BYTES_MAX:
        raise WiringError(
            f"route token {text[:60]!r} has {len(token)} bytes after escaping",
            fix=f"use at most {TOKEN_BYTES_MAX} bytes",
            item=text,
        )
    # Reuse the string object, because many routes share an owner or stream.
    return text if token == text and type(text) is str else token


def unescape_token(token: str) -> str:
    """Return the text that `escape_token` escaped.

    :raises WiringError: if `token` is not the result of `escape_token`
    """
    if not _TOKEN.fullmatch(token) or len(token) > TOKEN_BYTES_MAX:
        raise WiringError(
            f"{token[:60]!r} is not a route token",
            fix="tokens are 1-48 bytes of a-z, 0-9, '-' and escapes such as _5f",
            item=token,
        )
    if "_" not in token:
        return token
    raw = re.sub(rb"_([0-9a-f]{2})", lambda match: bytes([int(match[1], 16)]), token.encode())
    try:
        text = raw.decode()
    except UnicodeDecodeError:
        raise WiringError(
            f"route token {token!r} does not contain valid UTF-8", fix="use escape_token(text)", item=token
        ) from None
    if escape_token(text) != token:
        raise WiringError(
            f"route token {token!r} escapes characters that need no escape",
            fix=f"write {escape_token(text)!r}",
            item=token,
        )
    return text


def is_placeholder(text: str) -> bool:
    """Return whether plain text is a placeholder: a name of `a-z 0-9 _` in braces."""
    return _PLACEHOLDER.fullmatch(text) is not None


def _split(text: str, separator: str) -> list[str]:
    tokens = text.split(separator)
    return (
        [escape_token(token) if is_placeholder(token) else token for token in tokens]
        if "{" in text
        else tokens
    )


def _site_token(site: str) -> str:
    name = "{site}" if site == "*" else site
    return escape_token(name) if isinstance(name, str) and is_placeholder(name) else check_site(name)  # pyright: ignore[reportUnnecessaryIsInstance]


@dataclass(frozen=True)
class Address:
    """The address of a route: plane, layer, owner, family, stream and variant, each an escaped token.

    Create one with `Address.of` from plain text, or with `Address.parse` from its string form.

    :raises WiringError: if a token is not valid or reserved, or if plane, layer and variant are incompatible
    """

    plane: str
    layer: str
    owner: str
    family: str
    stream: str
    variant: str

    def __post_init__(self) -> None:
        check_choice("plane", self.plane, PLANES)
        check_choice("layer", self.layer, LAYERS)
        if self.layer != "site":
            check_choice("variant", self.variant, VARIANT_PLANES)
        elif not _PLACEHOLDER_TOKEN.fullmatch(self.variant):
            check_site(self.variant)
        planes = tuple(_USUAL_VARIANTS) if self.layer == "site" else VARIANT_PLANES[self.variant]
        if self.plane not in planes:
            raise WiringError(
                f"variant {self.variant!r} is not valid on plane {self.plane!r}",
                fix=f"use it on {', '.join(planes)}, or choose another variant",
                item=self.variant,
            )
        if self.layer == "shadow" and self.plane != "write":
            raise WiringError("layer 'shadow' exists only on plane 'write'", item=self.layer)
        for token in (self.owner, self.family, self.stream):
            if unescape_token(token).lower() in _RESERVED:
                raise WiringError(
                    f"route token {unescape_token(token)!r} is reserved", fix="use another name", item=token
                )

    @classmethod
    def of(
        cls,
        owner: str,
        family: str,
        stream: str,
        *,
        plane: str = "read",
        layer: str = "logical",
        variant: str = "meta",
    ) -> Address:
        """Create an address from plain text. Owner, family and stream are escaped.

        :raises WiringError: if a token is empty, reserved or too long, or if plane, layer and variant are
            unknown or incompatible
        """
        return cls(plane, layer, escape_token(owner), escape_token(family), escape_token(stream), variant)

    @classmethod
    def parse(cls, text: str) -> Address:
        """Parse an address in its full or short form.

        The full form is `read.logical.kiln-7.thermal.temperature.meta`, and the short form is
        `kiln-7/thermal/temperature`. The short form may end with `@SITE`, or with `@*` for all remote sites.

        :raises WiringError: if `text` has neither form; the message names the invalid token
        """
        if "/" in text:
            path, at, site = text.partition("@")
            tokens = _split(path, "/")
            if len(tokens) == 3 and at:
                return cls("read", "site", tokens[0], tokens[1], tokens[2], _site_token(site))
            if len(tokens) == 3:
                return cls("read", "logical", tokens[0], tokens[1], tokens[2], "meta")
        else:
            tokens = _split(text, ".")
            if len(tokens) == 6:
                return cls(*tokens)
        raise WiringError(
            f"{text[:80]!r} is not a route",
            fix="write owner/family/stream, or all six tokens: plane.layer.owner.family.stream.variant",
            item=text,
        )

    @property
    def tokens(self) -> tuple[str, str, str, str, str, str]:
        """The six escaped tokens, most general first."""
        return (self.plane, self.layer, self.owner, self.family, self.stream, self.variant)

    @cached_property
    def text(self) -> str:
        """The full form.

        Broker subjects, grants, keys, retention, the audit log and credit are keyed by it.
        """
        return ".".join(self.tokens)

    @cached_property
    def short(self) -> str:
        """`owner/family/stream` if plane, layer and variant are the defaults, else the full form."""
        tokens: Sequence[str] = self.tokens
        if self.placeholders:
            tokens = [unescape_token(token) if token in self.placeholders else token for token in tokens]
        if (self.plane, self.layer, self.variant) == ("read", "logical", "meta"):
            return "/".join(tokens[2:5])
        if (self.plane, self.layer) == ("read", "site"):
            return f"{'/'.join(tokens[2:5])}@{tokens[5]}"
        return ".".join(tokens)

    @property
    def site(self) -> str | None:
        """The token of the remote site that owns the route, or None for a local route."""
        return self.variant if self.layer == "site" else None

    def at_site(self, site: str) -> Address:
        """Return the local address of this route of a remote site.

        :param site: the name of the site, or `*` for all remote sites
        :raises WiringError: if the name is invalid, or the address has a placeholder and a non-default plane,
            layer or variant
        """
        token = _site_token(site)
        is_usual = (self.layer, self.variant) == ("logical", _USUAL_VARIANTS.get(self.plane))
        if self.layer == "site" or (is_usual and not self.stream.startswith(_HASHED)):
            return Address(self.plane, "site", self.owner, self.family, self.stream, token)
        if self.placeholders:
            raise WiringError(
                f"{self.short} cannot be read from another site with placeholders", item=self.short
            )
        return Address("read", "site", self.owner, self.family, _HASHED + self.digest[:16].hex(), token)

    @property
    def at_home(self) -> Address:
        """The address of a remote route at its own site, assuming the default layer and variant."""
        if self.layer != "site":
            return self
        return Address(
            self.plane, "logical", self.owner, self.family, self.stream, _USUAL_VARIANTS[self.plane]
        )

    @cached_property
    def home_tag(self) -> bytes:
        """The tag in the ids of the route's events. For a remote route, that is its tag at its own site."""
        if self.layer == "site" and re.fullmatch(_HASHED + "[0-9a-f]{32}", self.stream):
            return bytes.fromhex(self.stream.removeprefix(_HASHED))[:8]
        return self.at_home.tag

    @cached_property
    def placeholders(self) -> tuple[str, ...]:
        """The tokens that are placeholders, in order."""
        return tuple(filter(_PLACEHOLDER_TOKEN.fullmatch, self.tokens)) if "_7b" in self.text else ()

    @property
    def pattern(self) -> str:
        """The full form with `*` for each placeholder, as in grants and subscriptions."""
        if not (placeholders := self.placeholders):
            return self.text
        return ".".join("*" if token in placeholders else token for token in self.tokens)

    def device_of(self, other: Address) -> str | None:
        """Return the names in `other` that fill the placeholders of this address, joined by `/`.

        Returns None if `other` does not match, if this address has no placeholders, or if `other` has some.
        """
        return _device_of(self.short, other.short) if self.placeholders else None

    def covers(self, other: Address) -> bool:
        """Return whether this address equals `other` or matches it through placeholders."""
        return self == other or self.device_of(other) is not None

    @cached_property
    def digest(self) -> bytes:
        """SHA-256 of the full form, 32 bytes."""
        return hashlib.sha256(self.text.encode()).digest()

    @cached_property
    def tag(self) -> bytes:
        """The first 8 bytes of `digest`. They identify the route in frames and offsets."""
        return self.digest[:8]

    def __str__(self) -> str:
        return self.short
