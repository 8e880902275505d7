"""Parsing of what an HTTP peer sends, in time that is proportional to its size."""

import contextlib
import functools
import importlib
import re
from typing import Final

__all__ = ("charset_of", "make_h11_linear")

#: A closed set, because codecs such as punycode take quadratic time, and Python caches every name that is
#: looked up. The parser in `email` is not used, because it takes quadratic time, too.
_CHARSET: Final = re.compile(
    r'; *+charset *+= *+"?('
    r"iso[-_]?8859[-_][0-9]{1,2}|latin-?[0-9]|(?:windows-|cp|ibm)[0-9]{3,4}|utf-16(?:-?[bl]e)?"
    r"|koi8-[ru]|shift[-_]jis|euc-(?:jp|kr)|iso-2022-jp|gb(?:k|2312|18030)|big5|tis-620"
    r')"? *+(?:;|$)'
)
#: By the name of an expression of h11: the part that scans a run of spaces again from each of its positions,
#: and a replacement that accepts the same lines.
_H11_REPLACEMENTS: Final = {
    "header_field_re": (rb":[ \t]*(?P<field_value>", rb":[ \t]*+(?P<field_value>"),
    "chunk_header_re": (rb")?[ \t]*\r\n", rb")?(?<![ \t])[ \t]*+\r\n"),
}


def charset_of(content_type: str) -> str:
    """Return the charset that a `Content-Type` names, or UTF-8 if it is not a common one."""
    charset = _CHARSET.search(content_type.partition(",")[0].lower().replace("\t", " "))
    return charset[1] if charset else "utf-8"


@functools.cache
def make_h11_linear() -> None:
    """Replace the quadratic expressions of h11, the parser of httpx and uvicorn, for the whole process.

    One invalid header of 100 KB would otherwise take a minute. h11 has no limit or hook that applies earlier.
    The expressions are private, so a version that has other ones is left as it is.
    """
    for name, (quadratic, linear) in _H11_REPLACEMENTS.items():
        with contextlib.suppress(ImportError, KeyError, AttributeError, TypeError, re.error):
            readers = vars(importlib.import_module("h11._readers"))
            readers[name] = re.compile(readers[name].pattern.replace(quadratic, linear))
