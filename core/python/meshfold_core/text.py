"""Turns bytes into text without guessing a code page, and makes any text safe to encode."""

import codecs

import webencodings

__all__ = ("NotText", "decode_text", "encodable", "encoding_of")


class NotText(ValueError):
    """Some bytes are not valid in their encoding. The message names their line."""

    def __init__(self, line: int, encoding: str) -> None:
        super().__init__(f"line {line} is not {encoding.upper()} text")
        self.line = line


def _decode(data: bytes, encoding: str, errors: str) -> tuple[str, str]:
    stated = webencodings.Encoding(encoding, codecs.lookup(encoding))
    text, used = webencodings.decode(data, stated, errors)
    return text, used.codec_info.name


def decode_text(data: bytes, encoding: str = "utf-8") -> str:
    """Decode text as its byte order mark says, or else in an encoding.

    :raises NotText: if it is not valid
    :raises LookupError: if there is no such encoding
    """
    try:
        return _decode(data, encoding, "strict")[0]
    except UnicodeDecodeError as error:
        used = encoding_of(data, encoding)
        before = error.object[: error.start].decode(used, "replace")
        raise NotText(before.count("\n") + 1, used) from None


def encoding_of(start: bytes, encoding: str) -> str:
    """Return the encoding that `decode_text` uses for data that begins with these bytes."""
    return _decode(start[:3], encoding, "ignore")[1]


def encodable(text: str, chars_max: int | None = None) -> str:
    """Escape the lone surrogates of a string, which UTF-8 cannot encode, and truncate it.

    File names and the messages of exceptions can contain those.
    """
    return text[:chars_max].encode(errors="backslashreplace").decode()[:chars_max]
