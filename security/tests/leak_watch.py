"""Fails a test if a private key appears in its output, its logs or its error messages.

A conftest imports the hook. It remembers every key that is created or read,
and searches every test report for them.
"""

import base64
import itertools
from collections.abc import Callable, Generator
from typing import Any, Final

import pytest

from meshfold_security import KeyStore, NodeKeys
from meshfold_security.join import JoinToken

__all__ = ("WATCHED", "leaked", "pytest_runtest_makereport")

WATCHED_MAX: Final = 4096
#: The newest secrets, oldest first, each with the forms in which it could appear in text.
WATCHED: Final[dict[bytes, tuple[str, ...]]] = {}
#: Every form of a secret has at least so many characters.
BEGINNING_CHARS: Final = 8


def _forms(secret: bytes) -> tuple[str, ...]:
    """Return the forms in which a secret could appear in text."""
    plain = base64.b64encode(secret).decode().rstrip("=")
    return secret.hex(), plain, plain.replace("+", "-").replace("/", "_"), repr(secret)[2:-1]


def _remember(secrets: list[bytes]) -> None:
    for secret in secrets:
        if secret not in WATCHED:
            assert len(secret) >= BEGINNING_CHARS
            WATCHED[secret] = _forms(secret)
    while len(WATCHED) > WATCHED_MAX:
        del WATCHED[next(iter(WATCHED))]


def _watch_keys() -> None:
    original: Callable[..., None] = NodeKeys.__init__

    def watched(self: NodeKeys, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        assert self._sign is not None and self._login is not None
        _remember([one.private_bytes_raw() for one in (self._sign, self._login)])
        _remember([one.raw for one in self._wraps])
        _remember([one.private_bytes_raw() for one in (*self.wrap_privates, *self.channel_privates)])

    NodeKeys.__init__ = watched  # type: ignore[method-assign]


def _watch_store() -> None:
    original = KeyStore.root

    def watched(self: KeyStore, key_class: str, epoch: int) -> bytes:
        key = original(self, key_class, epoch)
        _remember([key])
        return key

    KeyStore.root = watched  # type: ignore[method-assign]


def _watch_members() -> None:
    original = KeyStore.members

    def watched(self: KeyStore) -> list[tuple[int, int, bytes]]:
        found = original(self)
        _remember([key for _, _, key in found])
        return found

    KeyStore.members = watched  # type: ignore[method-assign]


def _watch_tokens() -> None:
    original = JoinToken.encode

    def watched(self: JoinToken) -> str:
        _remember([self.secret])
        return original(self)

    JoinToken.encode = watched  # type: ignore[method-assign]


_watch_keys()
_watch_store()
_watch_members()
_watch_tokens()


def leaked(text: str) -> bool:
    """Return whether the text contains a secret."""
    if not text:
        return False
    # Searching the text for each form would take half a second for a log of a few pages.
    pieces = {text[start : start + BEGINNING_CHARS] for start in range(len(text))}
    forms = itertools.chain.from_iterable(list(WATCHED.values()))
    return any(form[:BEGINNING_CHARS] in pieces and form in text for form in forms)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Fail a test that printed a secret."""
    report = yield
    signed_data = "".join(content for _, content in report.sections)
    if leaked(signed_data) or (report.failed and leaked(report.longreprtext)):
        report.outcome = "failed"
        report.sections = []
        report.longrepr = f"{item.nodeid} printed a private key"
    return report
