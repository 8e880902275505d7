"""The fuzz targets of this package. `tools/fuzz.py` runs them.

A target takes bytes, and returns a text that describes how they were refused. The fuzzer uses this text to
find inputs that reach later checks. Accepted input must be a valid one, or have the same meaning when it is
encoded again. Any other error is a bug.
"""

import copy
import re
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import zstandard

from meshfold.core.errors import FrameRejected, KeyMissing
from meshfold.security import Capability, Grant
from meshfold_core.model.registry import Action, FrameKind
from meshfold_security import PolicyRecord, ReplayGuard, StartRecord, voters_hash
from meshfold_security.capability import check_pattern
from meshfold_security.channel_table import ChannelTable, open_reset
from meshfold_security.compress import SECTION_BYTES_MAX, unpack
from meshfold_security.stamps import first_stamp
from meshfold_security.voter_list import VoterList
from security.tests.parties import CLUSTER, NOW_MS, SECRET, Mesh, channel_sides
from security.tests.voter_lists import VoterLists

__all__ = ("TARGETS", "Target", "Violation")


class Violation(AssertionError):
    """Raised when a target does something that it must never do."""


@dataclass(frozen=True)
class Target:
    """A fuzz target: valid inputs to begin with, and a function that processes an input."""

    name: str
    seeds: tuple[bytes, ...]
    run: Callable[[bytes], str]


def _words(detail: str) -> str:
    """Return the text of a refusal without numbers and names of the input,
    so that similar refusals are equal.
    """
    return re.sub(r"[0-9][0-9a-f]*|\[.*|\(.*|'.*", "#", detail)[:32]


def _refusal(work: Callable[[], Any]) -> str:
    try:
        work()
    except FrameRejected as error:
        named = error.reason in ("pattern", "attenuation") and error.detail.find(".") >= 0
        return f"{error.reason}:{'' if named else _words(error.detail)}"
    except KeyMissing:
        return "key"
    return ""


def _frame() -> Target:
    mesh = Mesh()
    # A reader that has taken none of them, so that an honest frame could be accepted once at each try.
    seeds = [
        mesh.edge.seal().whole(),
        mesh.edge.seal(meta=b"m" * 2000, payload=b"p" * 2000, compress=True).whole(),
    ]
    honest = set(seeds)
    before = mesh.edge.seal().whole()

    def run(data: bytes) -> str:
        opener = mesh.hub.opener
        words = []
        if not opener._predictions:
            opener.open_events("d", SECRET, before)
        for form in ("d", "m"):
            state = opener.fingerprint()
            found = _refusal(lambda form=form: opener.open_events(form, SECRET, data))  # type: ignore[misc]
            if not found and data not in honest:
                raise Violation(f"accepted in form {form}")
            if found and opener.fingerprint() != state:
                raise Violation("a refused frame changed the reader")
            words.append(found)
        opener.replay = ReplayGuard()
        return " ".join(words)

    box = mesh.edge.sealer.seal_box(
        FrameKind.QUERY, mesh.hub.identity, b"q", hlc=first_stamp(NOW_MS), policy_epoch=0, subject="q"
    )
    return Target("frame", (*seeds, box), run)


def _channel() -> Target:
    mesh = Mesh()
    kind = FrameKind.WRITE
    initiator, responder = channel_sides(mesh.channel())
    request, seen = (initiator.seal_request(kind, b"the request", "w", 0) for _ in range(2))
    responder.open_request(kind, seen, "w", 0)
    answer = responder.seal_response(b"the answer", request)
    reset = ChannelTable(0).reset(mesh.hub.keys, request, 9)

    def run(data: bytes) -> str:
        reader = copy.copy(responder)
        found = {
            request: _refusal(lambda: reader.open_request(kind, data, "w", 1)),
            answer: _refusal(lambda: initiator.open_response(data, request)),
            reset: _refusal(lambda: open_reset(data, request, mesh.hub.keys.node_pub)),
        }
        if any((data == honest) == bool(refusal) for honest, refusal in found.items()):
            raise Violation("a forged message was accepted, or an honest one refused")
        if data != request and vars(reader) != vars(responder):
            raise Violation("a refused request changed the channel")
        return " ".join(found.values())

    return Target("channel", (request, seen, answer, reset), run)


def _grant() -> Target:
    mesh = Mesh()
    chain = mesh.grant(mesh.hub, Capability(Action.META_READ | Action.DELEGATE, "read.>"), depth_left=2)
    below = chain.attenuate(
        mesh.hub.keys,
        mesh.meta.keys.node_pub,
        (Capability(Action.META_READ, SECRET.text),),
        not_after_ms=NOW_MS + 1000,
    )
    seeds = (chain.raw, below.raw, mesh.edge.grant.raw)
    fields: Any = {"cluster": CLUSTER, "roots": mesh.roots, "now_ms": NOW_MS}

    def run(data: bytes) -> str:
        found = _refusal(lambda: Grant.parse(data).verify(**fields))
        if not found and data not in seeds:
            raise Violation("a grant nobody signed holds")
        return found

    return Target("grant", seeds, run)


def _key_packet() -> Target:
    mesh = Mesh()
    seeds = (mesh.packet(mesh.hub), mesh.packet(mesh.meta))
    voters = mesh.voters

    def run(data: bytes) -> str:
        held = mesh.hub.keyring.held()
        found = _refusal(lambda: mesh.hub.keyring.install(data, voters))
        if not found and data not in seeds:
            raise Violation("a packet no voter made was installed")
        if found and mesh.hub.keyring.held() != held:
            raise Violation("a refused packet changed the keyring")
        return found

    return Target("key packet", seeds, run)


def _character(one: str) -> str:
    """Return the kind of a character as one letter."""
    if one in ".>*_-":
        return one
    if one.isascii():
        return "a" if one.islower() else "A" if one.isupper() else "0" if one.isdigit() else "!"
    return "s" if "\ud800" <= one <= "\udfff" else "u"


def _pattern() -> Target:
    seeds = tuple(
        one.encode() for one in ("read.logical.edge.>", SECRET.text, ">", "write.raw.a_5f.b.c.request")
    )

    def run(data: bytes) -> str:
        text = data.decode("utf-8", "surrogateescape")
        found = _refusal(lambda: check_pattern(text))
        if found.startswith("pattern:"):
            kinds = sorted({_character(one) for one in text})
            return f"pattern:{min(text.count('.'), 8)}:{''.join(kinds)}"
        if not found:
            tokens = text.removesuffix(">").rstrip(".").split(".") if text != ">" else []
            if any(set(token) - set("abcdefghijklmnopqrstuvwxyz0123456789-_") for token in tokens):
                raise Violation(f"accepted {text!r}")
            if len(tokens) > 6 or (not text.endswith(">") and len(tokens) != 6):
                raise Violation(f"accepted {text!r}")
        return found

    return Target("route pattern", seeds, run)


def _zstd() -> Target:
    plain = (b"x" * 5000, b'{"value": 1.25}' * 300, b"")
    seeds = tuple(zstandard.ZstdCompressor().compress(one) for one in plain)

    def run(data: bytes) -> str:
        try:
            out = unpack(data)
        except FrameRejected as error:
            return _words(error.detail)
        if len(out) > SECTION_BYTES_MAX:
            raise Violation(f"{len(out)} bytes came out")
        if zstandard.ZstdDecompressor().decompress(data, max_output_size=SECTION_BYTES_MAX) != out:
            raise Violation("another decompressor finds something else")
        return ""

    return Target("zstd guard", seeds, run)


def _voter_list() -> Target:
    lists = VoterLists()
    # Only one of three voters has signed the proposal, so no input may put it in force.
    seeds = (lists.signed(), lists.signed(lists.previous[0]), lists.rebuilt.encode())
    in_force = {lists.proposal.head(): False, lists.rebuilt.head(): True}

    def check(data: bytes) -> None:
        found = VoterList.parse(data)
        if found.encode() != data:
            raise Violation("a voter list has two encodings")
        found.verify(lists.trust)
        if in_force.get(found.head()) != found.has_majority:
            raise Violation("a voter list holds without its signatures")

    return Target("voter list", seeds, lambda data: _refusal(lambda: check(data)))


def _records() -> Target:
    mesh = Mesh()
    voter = mesh.voter
    record = PolicyRecord(CLUSTER, voters_hash([voter.identity]), 3, 2, frozenset({b"r" * 32}), mesh.epochs)
    signed = PolicyRecord(
        CLUSTER, record.voters, 3, 2, record.revoked, mesh.epochs, signatures=(record.sign(voter.keys),)
    ).encode()
    start = StartRecord.issue(mesh.edge.keys, CLUSTER, b"life-two", b"life-one", first_stamp(NOW_MS)).raw
    seeds = (signed, start)

    def policy(data: bytes) -> None:
        found = PolicyRecord.parse(data)
        found.verify(CLUSTER, mesh.voters)
        if found.encode() != data:
            raise Violation("a policy has two encodings")

    def run(data: bytes) -> str:
        if data[:2] == b"SR":
            found = _refusal(lambda: StartRecord.parse(data, cluster=CLUSTER))
        else:
            found = _refusal(lambda: policy(data))
        if not found and data not in seeds:
            raise Violation("a record nobody signed holds")
        return found

    return Target("policy and start records", seeds, run)


#: Built when asked for: each makes keys of its own.
TARGETS: dict[str, Callable[[], Target]] = {
    "frame": _frame,
    "channel": _channel,
    "grant": _grant,
    "key-packet": _key_packet,
    "voter-list": _voter_list,
    "pattern": _pattern,
    "zstd": _zstd,
    "records": _records,
}
