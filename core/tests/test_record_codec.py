"""Records are written at the mesh's format level, and read at every earlier one."""

import contextlib

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold_core.errors import FrameRejected, UnsupportedFormat, WiringError
from meshfold_core.record_codec import (
    FIRST_LEVEL,
    NEWEST_LEVEL,
    Codec,
    EarlierShape,
    Encoding,
    VersionedCodec,
)

NEXT = NEWEST_LEVEL + 1


class Old(msgspec.Struct, array_like=True):
    name: str


class New(msgspec.Struct, array_like=True):
    hops: int = 0
    name: str = ""


def test_the_first_level_costs_no_bytes() -> None:
    assert Codec("test", Old).encode(Old("a")) == msgspec.msgpack.encode(["a"])


@pytest.mark.parametrize("encoding", ["msgpack", "json", "trimmed"])
def test_two_releases_understand_each_other_until_the_level_rises(encoding: Encoding) -> None:
    old = Codec("test", Old, encoding)
    new = VersionedCodec("test", New, encoding, since=NEXT, earlier=[EarlierShape(FIRST_LEVEL, Old)])
    assert new.encode(New(3, "a"), NEWEST_LEVEL) == old.encode(Old("a"))
    assert new.decode(old.encode(Old("a"))) == New(0, "a")
    newer = new.encode(New(3, "a"), NEXT)
    assert new.decode(newer) == New(3, "a")
    with pytest.raises(UnsupportedFormat, match=f"`test` has format level {NEXT}") as raised:
        old.decode(newer)
    # Readers treat these two as damage.
    assert not isinstance(raised.value, ValueError | msgspec.MsgspecError)
    with pytest.raises(FrameRejected) as rejected:
        old.decode_untrusted(newer)
    assert rejected.value.reason == "version"


def test_functions_convert_between_shapes() -> None:
    codec = VersionedCodec(
        "test", int, since=NEXT, earlier=[EarlierShape(FIRST_LEVEL, str, upgrade=int, downgrade=str)]
    )
    assert codec.encode(7, FIRST_LEVEL) == msgspec.msgpack.encode("7")
    assert codec.decode(codec.encode(7, FIRST_LEVEL)) == 7


def test_a_new_record_is_not_written_before_its_level() -> None:
    with pytest.raises(WiringError, match="upgrade finish"):
        VersionedCodec("test", New, since=NEXT).encode(New(), NEWEST_LEVEL)


@given(st.sampled_from([b"", b"\xc1L", b"\xc1L\x00", b"\x91\xa1"]), st.binary(max_size=4))
def test_untrusted_bytes_are_decoded_or_rejected(start: bytes, rest: bytes) -> None:
    with contextlib.suppress(FrameRejected):
        assert isinstance(Codec("test", Old).decode_untrusted(start + rest), Old)
