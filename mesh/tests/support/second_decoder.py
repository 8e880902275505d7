"""The part of the second decoder for stored frames, progress reports and links.

It follows docs/reference/wire.md, and uses no code of the product. It reads the vectors in mesh/vectors.
"""

import base64
import hmac
import struct
import zlib
from collections.abc import Callable
from typing import Any

import msgspec
from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import ChaCha20Poly1305

from security.tests.second_decoder import (
    HPKE,
    Cursor,
    Noise,
    Refused,
    commit,
    derived_private,
    header,
    hkdf,
    need,
    public_of,
    sections,
    sha,
    signed,
)

Fields = dict[str, Any]
PROLOGUE = b"meshfold tunnel 1"
ALL_SOURCES = 2**64 - 1
CAUSES = (
    "before_start tainted late dead_letter dropped state_limit source clock_step repeat offline behind"
    " retired lost rebuild late_version"
)
#: The name, the fields and the allowed sources of each kind in a progress report.
KINDS = {
    0: ("reached", "int bool tag", "one"),
    1: ("writes", "string? int", "one"),
    2: ("ended", "", "one"),
    3: ("expects", "tag", "0"),
    4: ("complete", "", "0"),
    5: ("clock", "int age", "one"),
    6: ("waits", "int", "0"),
    7: ("backlog", "int", "one"),
    8: ("caught up", "int", "one"),
    9: ("stopped", "", "one all"),
    10: ("gap", "uint cause scope int int bool tag", "one all"),
    11: ("missing", "bool", "one all"),
    12: ("stored", "int", "0"),
    14: ("retired", "int", "all"),
    15: ("replayed", "int", "all"),
    16: ("written before", "int?", "0"),
    17: ("gaps end", "int", "one all"),
    18: ("waits less", "int", "0"),
    19: ("reset", "", "all"),
    20: ("keeps", "", "one"),
    21: ("outage", "uint uint scope int int bool tag int int string?", "one"),
    22: ("declared", "int int tag", "one"),
    23: ("resumed", "", "all"),
}
VARIANTS = {
    "age": [("declared", "int"), ("not declared", ""), ("unbounded", "")],
    "scope": [("writer", ""), ("key", "string?"), ("device", "string"), ("all", "")],
    "cause": [(cause, "") for cause in CAUSES.split()],
}
#: The fields of the arrays in a link's packet, by their first element.
CONTENTS = {0: "number deflated body", 1: "answer clock_ms"}
ITEMS = {
    2: "statement",
    3: "channel number offset closing data",
    4: "channel held",
    7: "problems",
    8: "urgent data kind deadline_ms",
    9: "origin routes until is_first",
}
STATEMENTS = {
    0: "channel serial route latest floor head lag_ms skipped unread has_history retention replaced",
    1: "channel serial head missed early early_events full rank budget begun refused",
}
NESTED = {
    "floor": "bundles events size_bytes digest",
    "head": "bundles events size_bytes digest",
    "retention": "age_s size_bytes events",
    "replaced": "bundles needed",
    "begun": "number size_bytes crc",
    "closing": "events voucher_bytes overtakes entries_bytes",
    "held": "bundles events readable lost retention",
    "until": "time_ns seq",
}


def frames_of(raw: bytes) -> list[bytes]:
    cursor = Cursor(raw)
    frames: list[bytes] = []
    while not frames or cursor.at < len(raw):
        frames.append(cursor.take(cursor.numbers(">I")[0]))
    return frames


def entry(case: Fields) -> Fields:
    digest = sha(b"MF1 stored\0" + case["address"].encode())
    sender = sha(bytes.fromhex(case["sender_pub"]))[:8]
    frames: list[Fields] = []
    previous = b""
    for raw in frames_of(bytes.fromhex(case["input"])):
        head = header(raw, is_stored=True)
        need(head["kind"] in (1, 7), "kind")
        need(bool(head["flags"] & 8), "unsigned")
        need(bool(head["flags"] & 1), "flags")
        need((head["address"], head["sender"]) == (digest[:8], sender), "route")
        first = head["seq"]
        count = head["n_events"]
        if raw[72:80] == b"progress":
            need(count == 0 and 1 <= first <= 10, "limit")
        else:
            need(first > 0 and count > 0 and first + count < 2**63, "limit")
        plain = sections(case, raw, head, digest, "d")
        frame: Fields = {"first_seq": first, "n_events": count, "payload": plain.get("d", "")}
        frame["is_linked"] = plain.get("link") == sha(previous)[:16].hex()
        frames.append(frame | metadata_section(bytes.fromhex(plain["m"]), head))
        previous = raw
    return {"frames": frames}


def metadata_section(raw: bytes, head: Fields) -> Fields:
    cursor = Cursor(raw)
    token, flags = cursor.numbers(">QB")
    need(flags & 24 != 8, "format")
    found: Fields = {"token": token, "producer": head["sender"], "incarnation": head["incarnation"]}
    if producer_id := cursor.take(flags & 24):
        owner = b"g" + producer_id[16:] if producer_id[16:] else b"n" + head["sender"]
        found["producer"] = sha(b"MF1 producer id\0" + owner + producer_id[:8])[:8]
        found["incarnation"] = producer_id[8:16]
    found["description"] = cursor.take(cursor.numbers(">H")[0] if flags & 128 else 0)
    found["offsets"] = cursor.take(8 * cursor.numbers(">H")[0] if flags & 1 else 0)
    position: Fields = {"is_unchecked": bool(flags & 2)}
    position["incarnation"], position["seq"] = cursor.numbers(">8sQ") if flags & 32 else (b"", 0)
    position["earlier_events"] = cursor.numbers(">Q")[0] if flags & 4 else 0
    found["position"] = position | {"time_ns": cursor.numbers(">q")[0]} if flags & 64 else None
    return found | {"meta": raw[cursor.at :]}


def named(names: str, values: Any) -> Fields:
    need(len(values) == len(names.split()), "decode")
    return {
        name: named(NESTED[name], value) if name in NESTED and isinstance(value, list) else value
        for name, value in zip(names.split(), values, strict=True)
    }


def label(case: Fields) -> Fields:
    raw = base64.b64decode(bytes.fromhex(case["input"]))
    fields = raw[:-16]
    ticket = hmac.digest(bytes.fromhex(case["secret"]), b"MF1 ticket" + fields[:8], "sha256")
    covered = fields + struct.pack(">Q", case["size"]) + case["subject"].encode()
    need(
        len(fields) in (72, 104, 116) and hmac.digest(ticket, covered, "sha256")[:16] == raw[-16:], "ignored"
    )
    cursor = Cursor(fields.ljust(116, b"\0"))
    found = named("writer run number events digest incarnation schema_tag", cursor.numbers(">8sQQI32s8s4s"))
    rows = named("first last events first_ms last_ms outbox part last_part", cursor.numbers(">QIIqqQHH"))
    need(rows["first"] <= 2**62, "ignored")
    rows["last"] += rows["first"]
    return found | {"rows": rows if len(fields) > 72 else None}


class Postcard(Cursor):
    def uint(self, highest: int = 2**64 - 1) -> int:
        value = 0
        for shift in range(0, 70, 7):
            byte = self.take(1)[0]
            value |= (byte & 127) << shift
            if byte < 128:
                need(value <= highest, "batch")
                return value
        raise Refused("batch")

    def field(self, form: str) -> Any:
        if form.endswith("?"):
            return self.field(form[:-1]) if self.field("bool") else None
        if form in VARIANTS:
            name, inner = VARIANTS[form][self.uint(len(VARIANTS[form]) - 1)]
            return [name, self.field(inner)] if inner else name
        if form == "bool":
            byte = self.take(1)[0]
            need(byte < 2, "batch")
            return bool(byte)
        if form in ("tag", "string"):
            return self.take(8) if form == "tag" else self.take(self.uint(4096)).decode()
        value = self.uint()
        return value if form == "uint" else (value >> 1) ^ -(value & 1)

    def item(self) -> list[Any]:
        source, name, number = (self.uint() for _ in range(3))
        need(number in KINDS, "batch")
        kind, forms, sources = KINDS[number]
        need(
            source == 0 if sources == "0" else ("all" if source == ALL_SOURCES else "one") in sources, "batch"
        )
        return [source, name, kind, *map(self.field, forms.split())]


def progress_report(case: Fields) -> Fields:
    cursor = Postcard(bytes.fromhex(case["input"]))
    try:
        epoch = cursor.uint(65_535)
        items = [cursor.item() for _ in range(cursor.uint(65_535))]
        cursor.end()
    except Refused, UnicodeDecodeError:
        raise Refused("batch") from None
    need(sum(item[0] == ALL_SOURCES and item[2] == "gap" for item in items) <= 64, "batch")
    need(all(item[4] == 15 for item in items if item[2] == "outage"), "batch")
    return {"epoch": epoch, "items": items}


def static_key(secret: str) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(hkdf(bytes.fromhex(secret), b"handshake", PROLOGUE))


def decrypt(key: bytes, counter: int, data: bytes, bound: bytes) -> bytes:
    try:
        return ChaCha20Poly1305(key).decrypt(struct.pack("<IQ", 0, counter), data, bound)
    except InvalidTag:
        raise Refused("tag") from None


def tunnel(case: Fields) -> Fields:
    """Decode a handshake and a message, as the inviting endpoint."""
    hello, reply, raw = (bytes.fromhex(case[name]) for name in ("hello", "reply", "input"))
    need((hello[0], reply[0]) == (0x81, 0x82), "tag")
    static = static_key(case["inviter"])
    ephemeral = X25519PrivateKey.from_private_bytes(bytes.fromhex(case["ephemeral_private"]))
    noise = Noise("IK", PROLOGUE, static)

    def read(data: bytes, ours: X25519PrivateKey, *theirs: bytes) -> bytes:
        for public in theirs:
            noise.mix_key(ours.exchange(X25519PublicKey.from_public_bytes(public)))
        plain = decrypt(noise.key, 0, data, noise.hash)
        noise.mix_hash(data)
        return plain

    noise.mix_hash(hello[1:33])
    joiner = read(hello[33:81], static, hello[1:33])
    payload = Cursor(read(hello[81:], static, joiner))
    _, timestamp, card, proof = payload.numbers(">8sQ112s32s")
    introduction = payload.data[payload.at :]
    expected = hmac.digest(bytes.fromhex(case["token"]), PROLOGUE + card + joiner + introduction, "sha256")
    noise.mix_hash(reply[1:33])
    conversation = read(reply[33:], ephemeral, hello[1:33], joiner)
    need(1 <= raw[0] <= 7 and raw[1] != 0, "tag")
    counter = int.from_bytes(raw[1 : 1 + raw[0]])
    body = decrypt(noise.derive(b"")[0], counter, raw[1 + raw[0] :], b"")
    seen = [int.from_bytes(earlier[1 : 1 + earlier[0]]) for earlier in map(bytes.fromhex, case["before"])]
    need(counter not in seen and counter > max(seen, default=0) - 4096, "replay")
    return {
        "card": card + joiner,
        "timestamp": timestamp,
        "introduction": introduction,
        "has_token": proof == expected,
        "conversation": conversation,
        "counter": counter,
        "body": body,
    }


def unpacked(raw: bytes) -> Any:
    try:
        return msgspec.msgpack.decode(raw)
    except msgspec.DecodeError:
        raise Refused("decode") from None


def tagged(layouts: dict[int, str], array: list[Any]) -> Fields:
    need(array[0] in layouts, "decode")
    return named(layouts[array[0]], array[1:])


def statement(case: Fields, raw: bytes) -> Fields:
    keys = sorted(public_of(static_key(case[side])) for side in ("inviter", "joiner"))
    signer = Ed25519PrivateKey.from_private_bytes(
        hkdf(bytes.fromhex(case["joiner"]), b"statements", PROLOGUE)
    )
    link = sha(PROLOGUE + b"".join(keys))[:16]
    signed(signer.public_key().public_bytes_raw(), b"MT1 statement", link + raw[:-64], raw[-64:])
    return tagged(STATEMENTS, unpacked(raw[:-64]))


def packet(case: Fields) -> Fields:
    """Decode a packet of the joining endpoint. `before` has the bodies of its earlier deflated segments."""
    raw = bytes.fromhex(case["input"])
    need(raw.startswith(b"\xc1\x4c\x04"), "decode")
    found = named("acknowledgement lagging content", unpacked(raw[3:]))
    seen, missing, bitmap = found["acknowledgement"]
    need(0 <= seen <= 2**62 and 0 <= missing <= 2**62 and len(bitmap) <= 128, "decode")
    found["acknowledgement"] = {"seen": seen, "missing": missing, "held": bitmap}
    found["items"] = []
    if found["content"] is None:
        return found
    found["content"] = tagged(CONTENTS, found["content"])
    if (body := found["content"].get("body")) is None:
        return found
    if found["content"]["deflated"]:
        stream = zlib.decompressobj(-13)
        for part in (*map(bytes.fromhex, case["before"]), body):
            body = stream.decompress(part + b"\0\0\xff\xff")
        need(len(body) < 65_536, "limit")
    items = [tagged(ITEMS, array) for array in unpacked(body)]
    found["items"] = [statement(case, item["statement"]) if "statement" in item else item for item in items]
    return found


def bundle(case: Fields) -> Fields:
    """Decode the data of a bundle, and advance the offset of its channel."""
    raw = bytes.fromhex(case["input"])
    events, voucher_bytes, _, entries_bytes = case["trailer"]
    sizes = len(raw) - entries_bytes - voucher_bytes, entries_bytes, voucher_bytes
    frames, entries, voucher = map(Cursor(raw).take, sizes)
    homes = [
        {
            "position": {"time_ns": time, "seq": seq},
            "is_refilled": bool(bits & 1),
            "has_overtaken": bool(bits & 2),
        }
        for count, time, seq, bits in struct.iter_unpack(">HQQB", entries)
        for _ in range(count)
    ]
    need(not entries or len(homes) == len(frames_of(frames)), "format")
    before = case["offset"]
    head = bytes.fromhex(before["digest"]) + struct.pack(">III", events, voucher_bytes, entries_bytes)
    offset = {
        "bundles": before["bundles"] + 1,
        "events": before["events"] + events,
        "size_bytes": before["size_bytes"] + max(512, len(raw)),
        "digest": sha(head + voucher + entries + frames),
    }
    return {"entries": homes, "offset": offset, "short_voucher": sha(voucher)[:8]}


def voucher(case: Fields) -> Fields:
    """Decode a voucher, as a voter of the receiving mesh."""
    raw = bytes.fromhex(case["input"])
    issuer, grant_root, address, producer, epochs, token, commitments, schema, groups, member = unpacked(
        raw[:-176]
    )
    cluster, identity_key, root, signature = Cursor(issuer).numbers(">3x16s32s80x32s64s")
    signed(root, b"IC1 issuer", issuer[:-64], signature)
    signed(identity_key, b"MT1 voucher", raw[:-176], raw[-176:-112])
    fingerprint = sha(b"MF1 authority\0" + cluster + root + grant_root)[:16].hex()
    signed(producer[35:67], b"MT1 membership", fingerprint.encode(), member)
    private = derived_private(case["enrol_key"], b"MT1 voucher key")
    try:
        both = HPKE.decrypt(raw[-112:], private, b"MT1 voucher" + case["mirror"].encode())
    except InvalidTag:
        raise Refused("unwrap") from None
    keys = {"m": both[:32], "d": both[32:]}
    vector = struct.unpack(">7H", epochs)
    need(
        [commit(name, address.split("."), vector, key) for name, key in keys.items()] == commitments, "commit"
    )
    return {
        "fingerprint": fingerprint,
        "address": address,
        "token": token,
        "description": schema,
        "groups": groups,
        "keys": keys,
    }


DECODERS: dict[str, Callable[[Fields], Fields]] = {
    "entries": entry,
    "labels": label,
    "progress-reports": progress_report,
    "tunnels": tunnel,
    "packets": packet,
    "bundles": bundle,
    "vouchers": voucher,
}
