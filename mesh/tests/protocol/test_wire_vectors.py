"""The product and the second decoder agree on the vectors of stored frames, progress reports and links."""

import itertools
import json
from collections.abc import Callable
from unittest import mock

import pytest

from mesh.tests.support.make_vectors import FOLDER, MAKERS, endpoints, frame_fields, plain
from mesh.tests.support.second_decoder import DECODERS
from meshfold.core import Address
from meshfold.core.errors import DecodeError, FrameRejected
from meshfold_mesh.durable.entry import EntryHeader, EntryLabel, EntryRows, unpack
from meshfold_mesh.durable.reading.home_position import unpack_entries
from meshfold_mesh.sites.connection.packets import PACKET, Segment
from meshfold_mesh.sites.connection.stream import InboundStream
from meshfold_mesh.sites.messages import MESSAGES, STATEMENT, Bundle, ChannelOffset, Signed, short_voucher
from meshfold_native import check_labels, report_gaps
from meshfold_security import Identity
from meshfold_security.derived_keys import EnrolKey
from meshfold_security.tunnel import LinkKey, check_statement, read_application
from meshfold_security.voucher import Voucher
from security.tests.entries import open_together
from security.tests.make_vectors import Case
from security.tests.parties import Mesh
from security.tests.second_decoder import Refused

VECTORS: dict[str, list[Case]] = {
    path.stem: json.loads(path.read_text())["cases"] for path in FOLDER.glob("*.json")
}
#: The others have random keys, or depend on the version of zlib.
REPRODUCIBLE = ("labels", "progress-reports", "tunnels", "bundles")


def our_entry(case: Case) -> Case:
    reader = Mesh().outsider
    for held in case["keys"]:
        reader.keyring._slots[held["class"], (), tuple(held["epochs"])] = bytes.fromhex(held["key"])
    address = Address.parse(case["address"])
    sender = Identity.parse(bytes.fromhex(case["sender"]))
    frames: list[Case] = []
    for previous, frame in itertools.pairwise([b"", *unpack(bytes.fromhex(case["input"]))]):
        opened = reader.opener.open_stored(address, frame, sender, "sealed", payloads=True)
        envelope, meta = EntryHeader.unwrap(opened.meta)
        keys = reader.opener.keys_of_writer(address, opened.header, sender, payloads=True)
        together, result = open_together((keys, own) for own in (previous, frame) if own)
        is_linked = (len(together), result.signatures) == (2, 1)
        frames.append(
            frame_fields(opened.header, envelope, meta=meta, payload=opened.payload, is_linked=is_linked)
        )
    return {"frames": frames}


def our_label(case: Case) -> Case:
    text = bytes.fromhex(case["input"]).decode()
    (found,) = check_labels([(text, bytes.fromhex(case["secret"]), case["subject"], case["size"])])
    if found is None:
        raise Refused("ignored")
    fields, rows = found
    return EntryLabel(*fields, None if rows is None else EntryRows(*rows))._asdict()


def our_tunnel(case: Case) -> Case:
    inviter, _ = endpoints(case)
    hello = bytes.fromhex(case["hello"])
    application = read_application(LinkKey(bytes.fromhex(case["inviter"])), hello)
    chosen = [bytes.fromhex(case[name]) for name in ("ephemeral_private", "conversation")]
    with mock.patch("os.urandom", side_effect=chosen):
        assert inviter.greet(hello, 0) == bytes.fromhex(case["reply"])
    for earlier in case["before"]:
        inviter.open(bytes.fromhex(earlier))
    counter, body = inviter.open(bytes.fromhex(case["input"]))
    return {
        "card": b"".join(application.card),
        "timestamp": inviter._timestamp,
        "introduction": application.introduction,
        "has_token": application.has_token(bytes.fromhex(case["token"])),
        "conversation": inviter.conversation,
        "counter": counter,
        "body": body,
    }


def our_packet(case: Case) -> Case:
    inviter, _ = endpoints(case)
    packet = PACKET.decode_untrusted(bytes.fromhex(case["input"]))
    stream = InboundStream()
    for number, body in enumerate(case["before"]):
        stream.body_of(Segment(number, True, bytes.fromhex(body)))
    items: list[object] = []
    if isinstance(packet.content, Segment):
        items += (
            STATEMENT.decode_untrusted(check_statement(inviter.id, inviter.theirs, item.statement))
            if isinstance(item, Signed)
            else item
            for item in MESSAGES.decode_untrusted(stream.body_of(packet.content))
        )
    return {**packet._asdict(), "items": items}


def our_bundle(case: Case) -> Case:
    raw = bytes.fromhex(case["input"])
    events, voucher_bytes, _, entries_bytes = case["trailer"]
    end = len(raw) - voucher_bytes - entries_bytes
    bundle = Bundle(events, raw[-voucher_bytes:], raw[:end], raw[end:-voucher_bytes])
    before: Case = {**case["offset"], "digest": bytes.fromhex(case["offset"]["digest"])}
    return {
        "entries": unpack_entries(bundle.entries, len(unpack(bundle.frames))),
        "offset": ChannelOffset(**before).after(bundle),
        "short_voucher": short_voucher(bundle.voucher),
    }


def our_voucher(case: Case) -> Case:
    voucher = Voucher.check(bytes.fromhex(case["input"]))
    voucher.check_membership()
    private = EnrolKey(bytes.fromhex(case["enrol_key"])).voucher_private
    return {
        "fingerprint": voucher.fingerprint,
        "address": voucher.address.text,
        "token": voucher.token,
        "description": voucher.description,
        "groups": voucher.groups,
        "keys": voucher.open([private], Address.parse(case["mirror"])),
    }


OURS: dict[str, Callable[[Case], Case]] = {
    "entries": our_entry,
    "labels": our_label,
    "tunnels": our_tunnel,
    "packets": our_packet,
    "bundles": our_bundle,
    "vouchers": our_voucher,
}


def outcome(decode: Callable[[Case], Case], case: Case) -> Case:
    try:
        return {"holds": plain(decode(case))}
    except Refused as error:
        return {"refused": str(error)}
    except (FrameRejected, DecodeError) as error:
        return {"refused": error.reason}


@pytest.mark.parametrize("form", MAKERS)
def test_the_second_decoder_reads_the_vectors_and_what_the_product_writes_now(form: str) -> None:
    fresh = MAKERS[form]()
    assert [case["name"] for case in fresh] == [case["name"] for case in VECTORS[form]]
    for case in VECTORS[form] + fresh:
        assert outcome(DECODERS[form], case) == case["expect"], case["name"]


@pytest.mark.parametrize("form", REPRODUCIBLE)
def test_the_product_still_writes_the_same_bytes(form: str) -> None:
    assert MAKERS[form]() == VECTORS[form]


@pytest.mark.parametrize("form", OURS)
def test_the_product_reads_the_vectors(form: str) -> None:
    for case in VECTORS[form]:
        assert outcome(OURS[form], case) == case["expect"], case["name"]


@pytest.mark.slow
def test_both_decoders_accept_the_same_reports_also_with_any_bit_changed() -> None:
    # The engine checks the whole report, but returns only its gaps to Python.
    def ours(case: Case) -> Case:
        return {"gaps": [(gap.cause, gap.is_filled) for gap in report_gaps(bytes.fromhex(case["input"]))]}

    def theirs(case: Case) -> Case:
        items = DECODERS["progress-reports"](case)["items"]
        return {
            "gaps": [
                ("not_measured" if item[2] == "outage" else item[4], item[8])
                for item in items
                if item[2] in {"gap", "outage"}
            ]
        }

    for case in VECTORS["progress-reports"]:
        digits = len(case["input"])
        bits = range(4 * digits if "holds" in case["expect"] else 0)
        for mask in (0, *(1 << bit for bit in bits)):
            altered = {"input": f"{int(case['input'], 16) ^ mask:0{digits}x}"}
            assert outcome(ours, altered) == outcome(theirs, altered), altered
