"""An error arrives at the node that asked as it was raised, unless its sender lies."""

import msgspec
import pytest

from meshfold.core import errors
from meshfold.core.errors import FrameRejected, MeshfoldError, SecurityError, TransportTimeout
from meshfold_core.record_codec import with_level
from meshfold_mesh.protocol.records import ResponseMessage, decode, encode
from meshfold_mesh.protocol.remote_errors import ITEMS_MAX, MESSAGE_CHARS_MAX, VALUE_CHARS_MAX

FIELDS = {"because": "full", "limit": 2**40, "share": 0.5, "sure": True, "leader": None, "taints": ("a", "b")}


def received(data: bytes) -> MeshfoldError:
    """The error in an encoded answer."""
    record = decode(data, ResponseMessage).error
    assert record is not None
    return record.to_error()


def claimed(**record: object) -> MeshfoldError:
    """The error that a node makes of what a peer says."""
    return received(with_level(msgspec.msgpack.encode([b"", record])))


@pytest.mark.parametrize("name", errors.__all__)
def test_every_error_arrives_with_its_class_fields_and_fix(name: str) -> None:
    kind = getattr(errors, name)
    if kind is FrameRejected:
        sent = FrameRejected("limit", "too many", **FIELDS)
    else:
        sent = kind("it failed", fix="try this", **FIELDS)
    arrived = received(encode(ResponseMessage.refusing(sent), 1))
    assert type(arrived) is kind
    assert (str(arrived), arrived.what, arrived.fix) == (str(sent), sent.what, sent.fix)
    assert arrived.fields == sent.fields
    assert arrived.because == "full"


def test_an_error_of_a_newer_version_keeps_its_code_and_can_be_caught() -> None:
    error = claimed(code="security.new", what="no", fix="wait", retryable=True, fields={"n": 1}, later=1)
    assert type(error) is SecurityError
    assert (error.code, error.retryable, str(error), error.n) == ("security.new", True, "no; wait", 1)
    assert type(claimed(code="other.new")) is MeshfoldError


def test_fields_of_a_peer_cannot_stand_for_attributes() -> None:
    names = (
        "self",
        "what",
        "fix",
        "code",
        "retryable",
        "fields",
        "args",
        "__notes__",
        "no_responders",
        "a b",
    )
    error = claimed(code=errors.GrantDenied.code, what="no", retryable=True, fields=dict.fromkeys(names, "x"))
    assert error.fields == {"self": "x"}
    assert (str(error), error.retryable) == ("no", False)
    assert claimed(code=FrameRejected.code, fields={"reason": ["made up"], "self": 1}).reason == "format"


def test_what_a_peer_sends_is_cut_to_size() -> None:
    long = "x" * 10_000
    fields = {"text": long, "items": [[long]] * 20} | {f"f{n}": n for n in range(100)}
    error = claimed(code=TransportTimeout.code, what=long, fix=long, fields=fields)
    assert len(error.what) == len(error.fix) == MESSAGE_CHARS_MAX
    assert len(error.fields) == ITEMS_MAX
    assert (error.text, error.items) == (long[:VALUE_CHARS_MAX], (None,) * ITEMS_MAX)


def test_an_error_can_be_sent_whatever_it_holds() -> None:
    sent = errors.ConfigError("the file \udcff", item=int, size=10**30)
    assert received(encode(ResponseMessage.refusing(sent), 1)).fields == {
        "item": "<class 'int'>",
        "size": None,
    }
