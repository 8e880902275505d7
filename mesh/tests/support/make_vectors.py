"""Generates the test vectors in mesh/vectors with the encoders of the product.

Run it after a change of a format: `python -m mesh.tests.support.make_vectors`.
"""

from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest import mock

import msgspec

from meshfold_mesh.durable.entry import EntryHeader, EntryLabel, EntryRows, ProducerId, pack, ticket_for
from meshfold_mesh.durable.position import ProducerPosition
from meshfold_mesh.durable.reading.home_position import HomeEntry, HomePosition, pack_entries
from meshfold_mesh.sites import messages
from meshfold_mesh.sites.connection.packets import PACKET, Acknowledgement, Packet, Ping, Segment
from meshfold_mesh.sites.connection.stream import OutboundStream
from meshfold_mesh.sites.rules import Budget
from meshfold_native import Gap, Report, end_report, link_to
from meshfold_security import Header, KeyTree
from meshfold_security.derived_keys import EnrolKey
from meshfold_security.issuer import Issuer
from meshfold_security.stored import stored_address
from meshfold_security.tunnel import Card, LinkKey, Tunnel, write_application
from meshfold_security.voucher import Voucher, sign_membership
from security.tests.make_vectors import Case, case, changed, flip, main, node_keys
from security.tests.parties import CLUSTER, LIFE_MS, NOW_MS, OTHER, SECRET, Mesh

FOLDER = Path(__file__).resolve().parents[2] / "vectors"
NOW_NS = NOW_MS * 10**6
ALL = 2**64 - 1
TAG = b"producer"
#: The secrets of the two endpoints of a link, and that of its token.
LINK: Case = {"inviter": "01" * 32, "joiner": "02" * 32, "token": "03" * 32}


def plain(value: Any) -> Any:
    """Return a value as the vectors have it: records by the names of their fields, and bytes in hex."""
    if hasattr(value, "_asdict"):
        return plain(value._asdict())
    if isinstance(value, msgspec.Struct):
        return plain(msgspec.structs.asdict(value))
    if isinstance(value, dict):
        return {plain(key): plain(item) for key, item in value.items()}
    if isinstance(value, list | tuple):
        return [plain(item) for item in value]
    return value.hex() if isinstance(value, bytes) else value


def frame_fields(header: Header, envelope: EntryHeader, **others: Any) -> Case:
    """Return the content of a stored frame."""
    fields: Case = {
        "first_seq": header.first_seq,
        "n_events": header.n_events,
        **envelope._asdict(),
        **others,
    }
    del fields["producer_id"]
    fields["producer"], fields["incarnation"] = envelope.ids(header)
    return fields


def entry_cases() -> list[Case]:
    mesh = Mesh()
    context: Case = {
        "address": SECRET.text,
        "sender": mesh.edge.identity.raw.hex(),
        "sender_pub": mesh.edge.keys.node_pub.hex(),
        "keys": node_keys(mesh, SECRET),
    }

    def seal(**fields: Any) -> bytes:
        return mesh.edge.seal(stored_address(SECRET), **fields).whole()

    def valid(
        name: str, *envelopes: EntryHeader, meta: bytes = b"meta", payload: bytes = b"data", **fields: Any
    ) -> Case:
        frames: list[bytes] = []
        expected: list[Case] = []
        for seq, envelope in enumerate(envelopes, 1):
            link = link_to(frames[-1]) if frames else b""
            frames.append(seal(first_seq=seq, meta=envelope.wrap(meta), payload=payload, link=link, **fields))
            header = Header.parse(frames[-1])
            expected.append(frame_fields(header, envelope, meta=meta, payload=payload, is_linked=bool(link)))
        return case(name, pack(frames), plain({"frames": expected}), **context)

    empty = EntryHeader()
    position = ProducerPosition(-5, b"last run", 6, 7, is_unchecked=True)
    full = EntryHeader(9, ProducerId(b"the seed", b"this run", b"my group"), b"{}", position, b"offset 1")
    good = pack([seal(meta=empty.wrap(b""))])
    invalid = (
        ("no frame", b"", "short"),
        ("cut off", good[:-1], "short"),
        ("altered", flip(good, 101), "sig"),
        ("a live frame", pack([mesh.edge.seal().whole()]), "route"),
        ("unsigned", pack([seal(secrecy="group")]), "unsigned"),
        ("no events", pack([seal(count=0)]), "limit"),
        ("numbers up to 2^63", pack([seal(first_seq=2**63 - 1)]), "limit"),
        ("a report with events", pack([seal(schema_id=b"progress")]), "limit"),
        ("a report with the number 11", pack([seal(schema_id=b"progress", count=0, first_seq=11)]), "limit"),
        ("a producer id of 8 bytes", pack([seal(meta=changed(bytes(17), 8, 8))]), "format"),
        ("a position that is cut off", pack([seal(meta=full.wrap(b"")[:-1])]), "short"),
    )
    report = Report().clock(NOW_NS, 0).encode()
    return [
        valid("no optional field", empty),
        valid("all optional fields", full),
        valid("a producer id without a group", EntryHeader(0, ProducerId(b"the seed", b"this run"))),
        valid("an implied previous event", EntryHeader(position=ProducerPosition(NOW_NS, b""))),
        valid("linked and compressed", empty, empty, meta=b"m" * 600, compress=True),
        valid("a progress report", empty, meta=report, payload=b"", schema_id=b"progress", count=0),
        *(case(name, raw, reason, **context) for name, raw, reason in invalid),
    ]


def label_cases() -> list[Case]:
    secret = b"s" * 32
    subject = f"mf.mnrwgy3dmn.s.7.{SECRET.text}"
    context: Case = {"secret": secret.hex(), "subject": subject, "size": 300}

    def one(name: str, rows: EntryRows | None, reason: str = "", holder: bytes = TAG, **changes: Any) -> Case:
        label = EntryLabel(TAG, 1, 2, 3, b"d" * 32, b"this run", b"type", rows)
        text = label.encode(ticket_for(secret, holder), subject, 300)
        return case(name, text.encode(), reason or plain(label), **(context | changes))

    return [
        one("no rows", None),
        one("rows", EntryRows(4, 9, 6, -7, NOW_MS)),
        one("a part of a consumer's rows", EntryRows(2**62, 2**62, 6, 7, 8, 9, 10, 11)),
        one("a row above the limit", EntryRows(2**62 + 1, 2**62 + 1, 6, 7, 8), "ignored"),
        one("the ticket of another writer", None, "ignored", b"stranger"),
        one("another size", None, "ignored", size=301),
        one("another subject", None, "ignored", subject=subject + "s"),
    ]


def report_cases() -> list[Case]:
    def valid(name: str, report: Report | bytes, *items: list[Any], epoch: int = 0) -> Case:
        raw = report if isinstance(report, bytes) else report.encode()
        return case(name, raw, plain({"epoch": epoch, "items": items}))

    def gap(name: str, missing: Gap, *fields: Any) -> Case:
        return valid(name, Report().gap(missing), [ALL, 0, "gap", *fields, bytes(8)])

    causes = (
        "before_start behind clock_step dead_letter dropped late late_version lost offline rebuild repeat"
        " retired source state_limit tainted"
    )
    crowded = Report()
    for time in range(65):
        crowded.gap(Gap("lost", time, time))
    every = "ff" * 9 + "01"
    invalid = (
        ("a further byte", "00 00 00"),
        ("cut off", "00 01 00 00 06"),
        ("the epoch 65,536", "808004 00"),
        ("an unknown kind", "00 01 00 00 18"),
        ("a gap with the cause of an outage", Report().gap(Gap("not_measured", 1, 2)).encode().hex()),
        ("an outage with another cause", f"00 01 01 00 15 03 0c 00 02 04 00 {TAG.hex()} 06 08 00"),
        ("the reserved kind", "00 01 00 00 0d 00 00"),
        ("the bool 2", "00 01 00 00 0b 02"),
        ("a key that is not UTF-8", "00 01 00 00 01 01 01 ff 00"),
        ("complete for one source", "00 01 01 00 04"),
        ("a reset for one source", "00 01 00 00 13"),
        ("a clock for all sources", f"00 01 {every} 00 05 00 01"),
        ("65 gaps for all sources", crowded.encode().hex()),
    )
    return [
        valid("a declared age", Report().clock(NOW_NS, 5, 300), [300, 0, "clock", NOW_NS, ["declared", 5]]),
        valid("no declared age", Report().clock(-1, None), [0, 0, "clock", -1, "not declared"]),
        valid("an unbounded age", Report().clock(1, 2**63 - 1), [0, 0, "clock", 1, "unbounded"]),
        valid(
            "a backlog", Report().backlog(1, 2).caught_up(3, 4), [2, 0, "backlog", 1], [4, 0, "caught up", 3]
        ),
        valid("waits and stored", Report().waits(1).stored(2), [0, 0, "waits", 1], [0, 0, "stored", 2]),
        valid("ended and stopped", Report().ended(1, 2).stopped(), [2, 1, "ended"], [ALL, 0, "stopped"]),
        valid("resumed", Report().resumed(), [ALL, 0, "resumed"]),
        valid("missing", Report().missing(True), [ALL, 0, "missing", True]),
        valid(
            "a successor", Report().retired(1).replayed(2), [ALL, 0, "retired", 1], [ALL, 0, "replayed", 2]
        ),
        valid("written before", Report().written_before(7), [0, 0, "written before", 7]),
        valid("written at any time", Report().written_before(None), [0, 0, "written before", None]),
        valid("a handover", end_report([TAG]), [0, 0, "expects", TAG], [0, 0, "complete"]),
        # Only a running pipeline writes these kinds, so their bytes are spelled out.
        valid(
            "the report of a pipeline",
            bytes.fromhex(
                f"ac02 06 {every}0013 0102000601{TAG.hex()} 01020101016b08 010214 0100110a 0000120c"
            ),
            [ALL, 0, "reset"],
            [1, 2, "reached", 3, True, TAG],
            [1, 2, "writes", "k", 4],
            [1, 2, "keeps"],
            [1, 0, "gaps end", 5],
            [0, 0, "waits less", 6],
            epoch=300,
        ),
        valid(
            "an outage",
            bytes.fromhex(f"00 01 01 00 15 03 0f 00 02 04 00 {TAG.hex()} 06 08 010164"),
            [1, 0, "outage", 3, 15, "writer", 1, 2, False, TAG, 3, 4, "d"],
        ),
        *(
            gap(f"the cause {cause}", Gap(cause, 1, 2, id=3), 3, cause, "writer", 1, 2, False)
            for cause in causes.split()
        ),
        gap(
            "an open gap",
            Gap("lost", None, None, scope="all", id=3),
            3,
            "lost",
            "all",
            -(2**63),
            2**63 - 1,
            False,
        ),
        gap("a filled gap", Gap("lost", 1, 2, id=3, is_filled=True), 3, "lost", "writer", 1, 2, True),
        gap("a key", Gap("late", 1, 2, scope="key", key="k", id=3), 3, "late", ["key", "k"], 1, 2, False),
        gap(
            "a device",
            Gap("late", 1, 2, scope="device", key="\x1fd", id=3),
            3,
            "late",
            ["device", "d"],
            1,
            2,
            False,
        ),
        *(case(name, bytes.fromhex(text), "batch") for name, text in invalid),
    ]


def endpoints(link: Case) -> tuple[Tunnel, Tunnel]:
    """Return the inviting and the joining endpoint, before their handshake."""
    keys = [LinkKey(bytes.fromhex(link[side])) for side in ("inviter", "joiner")]
    inviter, joiner = (Card(key.sign_pub, CLUSTER, b"i" * 32, b"g" * 32, key.tunnel_pub) for key in keys)
    application = write_application(bytes.fromhex(link["token"]), joiner, b"introduction")
    return Tunnel(keys[0], inviter, joiner, joins=False), Tunnel(
        keys[1], joiner, inviter, joins=True, application=application
    )


def tunnel_cases() -> list[Case]:
    inviter, joiner = endpoints(LINK)
    with mock.patch("os.urandom", side_effect=[b"j" * 32, b"e" * 32, b"dialogue"]):
        hello = joiner.call(NOW_MS)
        reply = inviter.greet(hello, 0)
    assert reply is not None
    joiner.greet(reply, 0)
    context: Case = LINK | plain(
        {
            "hello": hello,
            "reply": reply,
            "ephemeral_private": b"e" * 32,
            "conversation": b"dialogue",
            "before": [],
        }
    )
    first, second = (joiner.seal(b"a packet") for _ in range(2))
    joiner.sent = 4096
    later = joiner.seal(b"a packet")
    holds: Case = {
        "card": b"".join(joiner.ours),
        "timestamp": NOW_MS,
        "introduction": b"introduction",
        "has_token": True,
        "conversation": b"dialogue",
        "counter": 1,
        "body": b"a packet",
    }

    def one(name: str, raw: bytes, expect: Any, **changes: Any) -> Case:
        return case(name, raw, plain(expect), **(context | plain(changes)))

    return [
        one("the first message", first, holds),
        one("a counter of two bytes", later, holds | {"counter": 4097}),
        one("another token", first, holds | {"has_token": False}, token=bytes(32)),
        one("at the end of the window", second, holds | {"counter": 2}, before=[later]),
        one("beyond the window", first, "replay", before=[later]),
        one("a duplicate", first, "replay", before=[first]),
        one("a leading zero", b"\2\0" + first[1:], "tag"),
        one("an altered message", flip(first, -1), "tag"),
        one("an altered hello", first, "tag", hello=flip(hello, -1)),
    ]


def packet_cases() -> list[Case]:
    inviter, joiner = endpoints(LINK)
    channel = b"channel1"
    floor = messages.ChannelOffset(1, 2, 512, b"f" * 32)
    head = messages.ChannelOffset(3, 4, 2048, b"h" * 32)
    retention = messages.CompactRetention(60.0, 2**30, 1000)
    offer = messages.Offer(
        channel, 5, SECRET.text, True, floor, head, 6, 7, 8, False, retention, messages.Replaced(1, 2)
    )
    receipt = messages.ChannelReceipt(
        channel, 5, head, 6, ((7, 8),), 9, True, 10, Budget(11, 12), messages.PartialBundle(4, 13, 14)
    )
    items: list[messages.Message] = [
        messages.BundleFragment(channel, 1, 0, None, b"start"),
        messages.BundleFragment(channel, 1, 5, messages.BundleTrailer(2, 8, (1, 3), 19), b"end"),
        messages.StoredReport(channel, messages.StoredTotals(1, 5, 3, 2, retention)),
        messages.Problems({"disk": "it is full"}),
        messages.RpcFragment(True, b"request", "query", 7),
        messages.CompleteUntil("north", {SECRET.text: 3, OTHER.text: None}, HomePosition(NOW_NS, 4), True),
    ]

    def one(
        name: str, content: Segment | Ping | None, expect: Any, *before: Segment, held: bytes = b"\5"
    ) -> Case:
        packet = Packet(Acknowledgement(9, 4, held), False, content)
        expect = expect if isinstance(expect, str) else plain(packet) | {"items": plain(expect)}
        return case(
            name, PACKET.encode(packet), expect, before=[segment.body.hex() for segment in before], **LINK
        )

    def signed(signer: Tunnel, statement: messages.Offer | messages.ChannelReceipt) -> Segment:
        item = messages.Signed(signer.sign(messages.STATEMENT.encode(statement)))
        return Segment(7, False, messages.MESSAGES.encode([item]))

    body = messages.MESSAGES.encode(items)
    stream = OutboundStream()
    first, second = (stream.new_segment(body, deflate=True) for _ in range(2))
    return [
        one("only an acknowledgement", None, []),
        one("a ping", Ping(True, 1000), []),
        one("an offer", signed(joiner, offer), [offer]),
        one("a receipt", signed(joiner, receipt), [receipt]),
        one("all other items", Segment(7, False, body), items),
        one("deflated", first, items),
        one("deflated after another segment", second, items, first),
        one("an offer of the other endpoint", signed(inviter, offer), "sig"),
        one("an unknown item", Segment(7, False, b"\x91\x91\x05"), "decode"),
        one("a bitmap of 129 bytes", None, "decode", held=bytes(129)),
        one("inflates to 64 KiB", OutboundStream().new_segment(bytes(65_536), deflate=True), "limit"),
    ]


def bundle_cases() -> list[Case]:
    def one(name: str, frames: int, entries: list[HomeEntry], offset: messages.ChannelOffset) -> Case:
        bundle = messages.Bundle(7, b"the voucher", pack([b"f" * 200] * frames), pack_entries(entries))
        holds = {
            "entries": entries,
            "offset": offset.after(bundle),
            "short_voucher": messages.short_voucher(bundle.voucher),
        }
        return case(
            name,
            bundle.frames + bundle.entries + bundle.voucher,
            plain(holds) if frames == len(entries) else "format",
            trailer=[bundle.events, len(bundle.voucher), None, len(bundle.entries)],
            offset=plain(offset),
        )

    refilled = HomeEntry(HomePosition(NOW_NS, 4), is_refilled=True)
    early = HomeEntry(HomePosition(NOW_NS + 1, 5), has_overtaken=True)
    return [
        one("a small first bundle", 1, [refilled], messages.ChannelOffset()),
        one("two entries", 3, [refilled, refilled, early], messages.ChannelOffset(1, 2, 512, b"h" * 32)),
        one("a frame without an entry", 2, [refilled], messages.ChannelOffset()),
    ]


def voucher_cases() -> list[Case]:
    mesh = Mesh()
    issuer = Issuer.generate(mesh.authority, not_before_ms=NOW_MS, not_after_ms=NOW_MS + LIFE_MS)
    fingerprint = issuer.trust.fingerprint
    stated: Case = {"token": 7, "description": b"{}", "groups": {b"my group": True}}

    def write(tree: KeyTree | None, site: str = "north", member_of: str = fingerprint) -> bytes:
        return Voucher.write(
            issuer,
            tree,
            SECRET,
            mesh.edge.identity.raw,
            bytes(14),
            voters_pub=EnrolKey(b"e" * 32).voucher_pub,
            mirror=SECRET.at_site(site),
            membership=sign_membership(mesh.edge.keys, member_of),
            **stated,
        )

    raw = write(mesh.tree)
    holds: Case = stated | {"fingerprint": fingerprint, "address": SECRET.text}
    keys = {name: mesh.tree.key(name, SECRET.tokens, (0,) * 7) for name in "md"}
    rows: list[tuple[str, bytes, Any]] = [
        ("with keys", raw, holds | {"keys": keys}),
        ("for frames in plaintext", write(None), holds | {"keys": dict.fromkeys("md", bytes(32))}),
        ("an altered certificate", flip(raw, 70), "sig"),
        ("an altered statement", raw.replace(b"my group", b"no group"), "sig"),
        ("a producer of another mesh", write(mesh.tree, member_of="0" * 32), "sig"),
        ("for another mirror", write(mesh.tree, "south"), "unwrap"),
        ("other keys", raw[:-112] + write(None)[-112:], "commit"),
    ]
    context: Case = {"enrol_key": (b"e" * 32).hex(), "mirror": SECRET.at_site("north").text}
    return [case(name, data, plain(expect), **context) for name, data, expect in rows]


MAKERS: dict[str, Callable[[], list[Case]]] = {
    "entries": entry_cases,
    "labels": label_cases,
    "progress-reports": report_cases,
    "tunnels": tunnel_cases,
    "packets": packet_cases,
    "bundles": bundle_cases,
    "vouchers": voucher_cases,
}

if __name__ == "__main__":
    main(FOLDER, MAKERS)
