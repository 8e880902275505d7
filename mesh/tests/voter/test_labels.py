"""The native check accepts exactly the labels that writers create. Those are encoded in Python."""

import base64
import hmac
import string

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from msgspec import structs

from meshfold_mesh.durable.client.stream_message import StreamMessage
from meshfold_mesh.durable.entry import LABEL_HEADER, ROWS_NUMBER_MAX, EntryLabel, EntryRows, ticket_for
from meshfold_mesh.protocol.store import Retention
from meshfold_mesh.voter.store.catalog.store_catalog import RouteRecord
from meshfold_mesh.voter.store.ledger.labels import labelled

SUBJECT = "mf.cluster.s.token.address"
RECORD = RouteRecord("at_least_once", Retention(1.0), "sealed", b"secret", "edge", "edge")
LABEL = EntryLabel(bytes(8), 1, 2, 3, bytes(32))
TICKET = ticket_for(RECORD.secret, LABEL.writer)


def message(text: str, subject: str = SUBJECT, size: str = "9") -> StreamMessage:
    return StreamMessage(1, 1, subject, b"", {LABEL_HEADER: text, "Nats-Msg-Size": size}, 0)


def checked(*messages: StreamMessage) -> list[EntryLabel | None]:
    return [label for *_, label in labelled(messages, {"address": RECORD}, "stream")]


def unsigned(bits: int) -> st.SearchStrategy[int]:
    return st.integers(0, 2**bits - 1)


@st.composite
def labels(draw: st.DrawFn) -> EntryLabel:
    first = draw(st.integers(0, ROWS_NUMBER_MAX))
    times = st.integers(-(2**63), 2**63 - 1)
    rows = EntryRows(first, first + draw(unsigned(32)), draw(unsigned(32)), draw(times), draw(times))
    last_part = draw(unsigned(16))
    part = rows._replace(outbox=draw(unsigned(64)), part=draw(st.integers(0, last_part)), last_part=last_part)
    data = draw(st.binary(min_size=52, max_size=52))
    numbers = draw(unsigned(64)), draw(unsigned(64)), draw(unsigned(32))
    return EntryLabel(
        data[:8], *numbers, data[8:40], data[40:48], data[48:], draw(st.sampled_from([None, rows, part]))
    )


@pytest.mark.slow
@settings(max_examples=30)
@given(labels(), st.text())
def test_a_label_is_valid_only_with_its_ticket_subject_and_size(label: EntryLabel, junk: str) -> None:
    text = label.encode(ticket_for(RECORD.secret, label.writer), SUBJECT, 9)
    invalid = [
        message(junk),
        message(text, junk),
        message(text, SUBJECT.replace("token", "\ud800")),
        message(text, SUBJECT.replace("token", "other")),
        *(message(text, size=size) for size in ("8", "", "-9", "²", "9" * 30)),
        message(label.encode(ticket_for(b"other", label.writer), SUBJECT, 9)),
        message(label.encode(ticket_for(RECORD.secret, b"other"), SUBJECT, 9)),
    ]
    assert checked(*invalid, message(text)) == [*(None for _ in invalid), label]


def test_no_other_text_of_a_label_is_valid() -> None:
    text = LABEL.encode(TICKET, SUBJECT, 9)
    raw = base64.b64decode(text)
    texts = {text * 1000, (base64.b64encode(raw[:1]) + base64.b64encode(raw[1:])).decode()}
    for at in range(len(text) + 1):
        for other in ["", "====", *string.ascii_letters, *"09+/-_= \n\0é\ud800"]:
            texts |= {text[:at], text[:at] + other + text[at:], text[:at] + other + text[at + 1 :]}
    assert not any(checked(*map(message, texts - {text})))


def test_a_writer_can_choose_neither_another_length_nor_a_huge_row() -> None:
    def authentic(fields: bytes) -> StreamMessage:
        mac = hmac.digest(TICKET, fields + (9).to_bytes(8) + SUBJECT.encode(), "sha256")
        return message(base64.b64encode(fields + mac[:16]).decode())

    assert [size for size in range(200) if any(checked(authentic(bytes(size))))] == [72, 104, 116]
    for first in (ROWS_NUMBER_MAX + 1, 2**64 - 1):
        assert checked(authentic(bytes(72) + first.to_bytes(8) + b"\xff" * 24)) == [None]


def test_the_rest_of_a_batch_is_invalid_once_its_route_is_purged() -> None:
    routes = {"address": RECORD}
    batch = labelled([message(LABEL.encode(TICKET, SUBJECT, 9))] * 3, routes, "stream")
    assert next(batch)[2] == LABEL
    routes.clear()
    assert next(batch)[2] is None
    routes["address"] = structs.replace(RECORD, secret=b"new")
    assert next(batch)[2] is None
