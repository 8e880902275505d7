"""A second, independent decoder for the formats in docs/reference/wire.md.

It was written from that document and uses no code of the project, only `cryptography`, `zstandard` and
the standard library. It reads the test vectors in security/vectors, and returns their content or the
reason for a refusal.
"""

import hashlib
import re
import struct
from collections.abc import Callable
from typing import Any

import zstandard
from cryptography.exceptions import InvalidSignature, InvalidTag
from cryptography.hazmat.primitives import hpke
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM, ChaCha20Poly1305
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

__all__ = (
    "DECODERS",
    "HPKE",
    "Cursor",
    "Noise",
    "Refused",
    "commit",
    "derived_private",
    "header",
    "hkdf",
    "need",
    "public_of",
    "sections",
    "sha",
    "signed",
)

P = 2**255 - 19
SMALL_Y = {0, 1, P - 1}
D = -121665 * pow(121666, P - 2, P) % P
KINDS = {1, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14}
SUITES: dict[int, Any] = {1: AESGCM, 2: ChaCha20Poly1305}
HPKE = hpke.Suite(hpke.KEM.X25519, hpke.KDF.HKDF_SHA256, hpke.AEAD.CHACHA20_POLY1305)
TOKEN = re.compile(r"([a-z0-9-]|_[0-9a-f]{2})+")


class Refused(Exception):
    """Raised with the reason for which input is refused."""


def need(holds: bool, reason: str) -> None:
    if not holds:
        raise Refused(reason)


def sha(data: bytes) -> bytes:
    return hashlib.sha256(data).digest()


def small_order(y: int) -> bool:
    """Return whether the point with this y coordinate has a small order:
    eight times the point is the neutral element.
    """
    for _ in range(3):
        y2 = y * y % P
        x2 = (y2 - 1) * pow(D * y2 + 1, P - 2, P) % P
        y = (y2 + x2) * pow(1 - D * x2 * y2, P - 2, P) % P
    return y == 1


def check_ed(pub: bytes) -> None:
    y = int.from_bytes(pub, "little") & (2**255 - 1)
    need(len(pub) == 32 and y < P and not small_order(y), "key")


def signed(pub: bytes, domain: bytes, data: bytes, signature: bytes) -> None:
    check_ed(pub)
    try:
        Ed25519PublicKey.from_public_bytes(pub).verify(signature, domain + b"\0" + data)
    except InvalidSignature:
        raise Refused("sig") from None


def hkdf(key: bytes, info: bytes, salt: bytes | None = None) -> bytes:
    return HKDF(SHA256(), 32, salt, info).derive(key)


def path_bytes(tokens: list[str]) -> bytes:
    return b"".join(bytes([len(token)]) + token.encode() for token in tokens)


def commit(key_class: str, tokens: list[str], vector: tuple[int, ...], key: bytes) -> bytes:
    packed = struct.pack(f">{len(vector)}H", *vector)
    return sha(b"MF1 commit" + key_class.encode() + path_bytes(tokens) + packed + key)


class Cursor:
    def __init__(self, data: bytes) -> None:
        self.data = data
        self.at = 0

    def take(self, size: int) -> bytes:
        need(self.at + size <= len(self.data), "short")
        self.at += size
        return self.data[self.at - size : self.at]

    def numbers(self, form: str) -> tuple[Any, ...]:
        return struct.unpack(form, self.take(struct.calcsize(form)))

    def text(self) -> str:
        try:
            return self.take(self.take(1)[0]).decode()
        except UnicodeDecodeError:
            raise Refused("format") from None

    def end(self) -> None:
        need(self.at == len(self.data), "format")


def header(raw: bytes, *, is_stored: bool = False) -> dict[str, Any]:
    need(len(raw) >= 96, "short")
    need(len(raw) <= 2**20, "size")
    need(raw[:2] == b"MF", "magic")
    need(raw[2] == 1, "version")
    need(raw[3] < (64 if is_stored else 32), "flags")
    need(raw[4] in SUITES, "suite")
    need(raw[5] in KINDS, "kind")
    need(raw[94:96] == b"\0\0", "ext")
    names = ("n_events", "address", "sender", "incarnation", "seq", "generation", "policy", "counter", "hlc")
    found = dict(zip(names, struct.unpack_from(">H8s8s8sQIIQQ", raw, 6), strict=True))
    found["meta_len"], found["payload_len"] = struct.unpack_from(">II", raw, 64)
    return found | {
        "flags": raw[3],
        "suite": raw[4],
        "kind": raw[5],
        "vector": struct.unpack_from(">7H", raw, 80),
    }


def route_key(case: dict[str, Any], key_class: str, tokens: list[str], vector: tuple[int, ...]) -> bytes:
    """Derive the key of a route from the key of a prefix."""
    for held in case["keys"]:
        depth = len(held["path"])
        if (held["class"], held["path"]) != (key_class, tokens[:depth]):
            continue
        if tuple(held["epochs"]) != vector[: depth + 1]:
            continue
        key = bytes.fromhex(held["key"])
        for below in range(depth, 6):
            info = b"MF1 key" + key_class.encode() + path_bytes(tokens[: below + 1])
            key = hkdf(key, info + struct.pack(">H", vector[below + 1]))
        return key
    raise Refused("epoch")


def inflate(data: bytes) -> bytes:
    try:
        known = zstandard.get_frame_parameters(data)
        need(known.content_size <= 4 * 2**20 and not known.dict_id and known.window_size <= 2**23, "inflate")
        out = zstandard.ZstdDecompressor(max_window_size=2**23).decompressobj()
        plain = out.decompress(data)
    except zstandard.ZstdError:
        raise Refused("inflate") from None
    need(out.eof and not out.unused_data and len(plain) == known.content_size, "inflate")
    return plain


def frame(case: dict[str, Any]) -> dict[str, Any]:
    """Decode an event frame in one of its two forms, or a chunk."""
    raw = bytes.fromhex(case["input"])
    form = case["form"]
    address = case["address"]
    sender = bytes.fromhex(case["sender_pub"])
    digest = sha(address.encode())
    now = case["now_ms"]
    head = header(raw)
    need(head["kind"] in (1, 7), "kind")
    need(bool(head["flags"] & 8), "unsigned")
    need(not (head["flags"] & 16 and head["kind"] == 1) and bool(head["flags"] & 1), "flags")
    need(head["address"] == digest[:8], "route")
    need(head["sender"] == sha(sender)[:8], "member")
    sent = head["hlc"] >> 16
    need(0 < sent <= now + 60_000, "clock")
    need(now - sent <= 60_000, "age")
    need(head["seq"] > 0 and head["n_events"] > 0, "replay")
    need(head["seq"] + head["n_events"] < 2**64, "limit")
    need(head["suite"] == case["suite"], "suite")
    need(list(head["vector"]) in case["epochs"], "epoch")
    need(head["kind"] == 1 or form == "d", "kind")
    out = sections(case, raw, head, digest, form)
    if head["kind"] == 7:
        return chunk(head, bytes.fromhex(out["m"]), bytes.fromhex(out.get("d", "")))
    return {"meta": out["m"], "payload": out.get("d"), "first_seq": head["seq"], "n_events": head["n_events"]}


def sections(
    case: dict[str, Any], raw: bytes, head: dict[str, Any], digest: bytes, form: str
) -> dict[str, str]:
    """Verify a live or stored frame, and return its sections by class, in hex."""
    sender = bytes.fromhex(case["sender_pub"])
    tail = head["payload_len"] if form == "d" else 32 * bool(head["payload_len"])
    size = 96 + head["meta_len"] + tail + 64
    need(len(raw) >= size, "short")
    need(len(raw) == size, "ext")
    middle = 96 + head["meta_len"]
    meta = raw[96:middle]
    rest = raw[middle : middle + tail]
    told = rest if form == "m" else (sha(rest) if rest else b"")
    signed(sender, b"MF1 sig", digest + raw[:96] + meta + told, raw[-64:])
    tokens = case["address"].split(".")
    out: dict[str, str] = {}
    for place, (key_class, data) in enumerate((("m", meta), ("d", rest))):
        if key_class == "d" and (form == "m" or not rest):
            continue
        key = route_key(case, key_class, tokens, head["vector"])
        info = (
            b"MF1 data"
            + key_class.encode()
            + sender
            + head["incarnation"]
            + struct.pack(">IB", head["generation"], 1)
        )
        cipher = SUITES[head["suite"]](hkdf(key, info, digest))
        bound = b"MF1" + key_class.encode() + raw[:96] + digest + sender
        bound += commit(key_class, tokens, head["vector"], key)
        try:
            plain = cipher.decrypt(struct.pack(">IQ", 0, head["counter"] + place), data, bound)
        except InvalidTag:
            raise Refused("tag") from None
        if key_class == "m" and head["flags"] & 32:
            out["link"] = plain[:16].hex()
            plain = plain[16:]
        out[key_class] = (inflate(plain) if head["flags"] & 2 << place else plain).hex()
    return out


def chunk(head: dict[str, Any], place: bytes, part: bytes) -> dict[str, Any]:
    """Decode a chunk. Returns the whole batch if it is the only one."""
    need(len(place) == 40, "chunk")
    index, count = struct.unpack(">II", place[:8])
    last = index == count - 1
    need(index < count <= 128 and last == bool(head["flags"] & 16), "chunk")
    need(0 < len(part) <= 524_288 and (last or len(part) == 524_288), "chunk")
    if count > 1:
        return {"partial": True}
    need(len(part) >= 4, "chunk")
    size = 4 + int.from_bytes(part[:4], "big")
    need(size <= len(part), "chunk")
    return {
        "meta": part[4:size].hex(),
        "payload": part[size:].hex(),
        "first_seq": head["seq"],
        "n_events": head["n_events"],
    }


def control(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a control frame for one node, or one with the members' key."""
    raw = bytes.fromhex(case["input"])
    subject = sha(case["subject"].encode())
    sender = bytes.fromhex(case["sender_pub"])
    head = header(raw)
    need(head["flags"] == 9, "flags")
    need(len(raw) == 96 + head["meta_len"] + 64, "short")
    boxed = "wrap_secret" in case
    if boxed:
        need(head["address"] == bytes.fromhex(case["recipient_tag"]), "address")
    need(head["sender"] == sha(sender)[:8], "member")
    need(not any(head["vector"][0 if boxed else 1 :]), "epoch")
    info = b"MF1 box" + raw[:96] + subject
    signed(sender, b"MF1 sig", info + raw[96:-64], raw[-64:])
    if boxed:
        body = unwrap(case, raw[96:-64], info + bytes.fromhex(case["cluster"]), "unwrap")
    else:
        sub = b"MF1 datah" + sender + head["incarnation"] + struct.pack(">IB", 0, head["kind"])
        key = hkdf(bytes.fromhex(case["members"][str(head["vector"][0])]), sub, bytes(32))
        try:
            body = SUITES[head["suite"]](key).decrypt(
                struct.pack(">IQ", 0, head["counter"]), raw[96:-64], info
            )
        except InvalidTag:
            raise Refused("tag") from None
    return {"kind": head["kind"], "body": body.hex()}


def derived_private(secret: str, label: bytes) -> X25519PrivateKey:
    return X25519PrivateKey.from_private_bytes(hkdf(bytes.fromhex(secret), label, None))


def derived_keys(case: dict[str, Any]) -> dict[str, Any]:
    """Derive the key of each protocol from a secret."""
    pairs = {
        "wrap_pub": b"MF1 wrapping key",
        "channel_pub": b"MC1 channel key",
        "join_pub": b"MF1 join key",
        "voucher_pub": b"MT1 voucher key",
    }
    secrets = {
        "invites_key": b"MF1 invites",
        "broker_secret": b"MF1 NATS",
        "link_seed": b"MT1 link " + case["link"].encode(),
        "token_secret": b"MT1 token " + bytes.fromhex(case["token_id"]),
    }
    found = {name: public_of(derived_private(case["input"], label)) for name, label in pairs.items()}
    found |= {name: hkdf(bytes.fromhex(case["input"]), label, None) for name, label in secrets.items()}
    return {name: key.hex() for name, key in found.items()}


def unwrap(case: dict[str, Any], box: bytes, info: bytes, reason: str) -> bytes:
    private = derived_private(case["wrap_secret"], b"MF1 wrapping key")
    try:
        return HPKE.decrypt(box, private, info=info)
    except InvalidTag, ValueError:
        raise Refused(reason) from None


def pattern_fits(above: str, below: str) -> bool:
    a = above.split(".")
    b = below.split(".")
    return a == b if a[-1] != ">" else len(b) >= len(a) and b[: len(a) - 1] == a[:-1]


def tighter(above: tuple[int, tuple[int, ...]], below: tuple[int, tuple[int, ...]]) -> bool:
    (kind, was) = above
    (other, now) = below
    inside = was[0] <= now[0] and now[-1] <= was[-1] if kind == 3 else now[0] <= was[0]
    return kind == other and inside


def capability(cursor: Cursor) -> dict[str, Any]:
    actions = cursor.numbers(">H")[0]
    need(0 < actions < 1024, "format")
    pattern = cursor.text()
    need(0 < len(pattern) <= 200, "size")
    tokens = pattern.split(".")
    names = tokens[:-1] if tokens[-1] == ">" else tokens
    need(all(TOKEN.fullmatch(one) for one in names), "pattern")
    need(len(names) == 6 if names == tokens else len(names) < 6, "pattern")
    data = cursor.take(cursor.take(1)[0])
    at = 0
    caveats: list[Any] = []
    forms = {1: ">I", 2: ">Q", 4: ">Q", 5: ">Q"}
    while at < len(data):
        need(data[at] in forms and at + 1 < len(data), "ext")
        form = forms[data[at]]
        value = data[at + 2 : at + 2 + data[at + 1]]
        need(len(value) == data[at + 1] == struct.calcsize(form), "ext")
        need(not caveats or data[at] > caveats[-1][0], "ext")
        caveats.append((data[at], struct.unpack(form, value)))
        at += 2 + len(value)
    return {"actions": actions, "pattern": pattern, "caveats": caveats}


def grant(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a grant, root first."""
    raw = bytes.fromhex(case["input"])
    now = case["now_ms"]
    need(len(raw) <= 4096, "size")
    cursor = Cursor(raw)
    links: list[Any] = []
    while cursor.at < len(raw):
        need(len(links) < 4, "depth")
        begin = cursor.at
        need(cursor.take(4) == b"MG\1\0", "format")
        size, cluster, issuer, subject, parent, _, before, after, _, depth, count = cursor.numbers(
            ">H16s32s32s32s16sQQIBB"
        )
        need(0 < count <= 32, "size")
        first = cursor.at
        caps = [capability(cursor) for _ in range(count)]
        need(cursor.at - first == size, "ext")
        cursor.take(64)
        check_ed(subject)
        links.append((cluster, issuer, subject, parent, before, after, depth, caps, raw[begin : cursor.at]))
    need(bool(links), "short")
    need(links[0][1].hex() in case["roots"], "root")
    above: Any = None
    for link in links:
        cluster, issuer, _, parent, before, after, depth, caps, whole = link
        need(cluster == bytes.fromhex(case["cluster"]), "cluster")
        need(before <= after < 2**63 and before - 5000 <= now <= after + 5000, "time")
        if above is None:
            need(parent == bytes(32), "depth")
        else:
            need(parent == sha(above[8]) and issuer == above[2] and depth < above[6], "depth")
            need(any(one["actions"] & 256 for one in above[7]), "delegate")
            need(above[4] <= before and after <= above[5], "time")
            for cap in caps:
                need(any(covers(one, cap) for one in above[7]), "attenuation")
        signed(issuer, b"MG1 grant", whole[:-64], whole[-64:])
        above = link
    caps = [{"actions": one["actions"], "pattern": one["pattern"]} for one in above[7]]
    return {"subject": above[2].hex(), "links": len(links), "capabilities": caps}


def covers(parent: dict[str, Any], child: dict[str, Any]) -> bool:
    return (
        not child["actions"] & ~parent["actions"]
        and pattern_fits(parent["pattern"], child["pattern"])
        and all(any(tighter(above, below) for below in child["caveats"]) for above in parent["caveats"])
    )


def identity(case: dict[str, Any]) -> dict[str, Any]:
    """Decode an identity."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)
    magic, version, cluster, _, node, wrap, static, login, _, after = cursor.numbers(
        ">2sB16s16s32s32s32s32sQQ"
    )
    need(magic == b"ID", "magic")
    need(version == 1, "version")
    name = cursor.text()
    count = cursor.take(1)[0]
    need(count <= 8 and bool(name), "format")
    roles = [cursor.text() for _ in range(count)]
    issuer = cursor.take(32)
    signature = cursor.take(64)
    cursor.end()
    check_ed(node)
    check_x25519(wrap, static)
    check_ed(login)
    need(cluster == bytes.fromhex(case["cluster"]), "cluster")
    need(issuer.hex() in case["issuers"], "root")
    need(case["now_ms"] <= after + 5000, "time")
    signed(issuer, b"ID1 identity", raw[:-64], signature)
    return {"node_pub": node.hex(), "name": name, "roles": roles}


def check_x25519(*pubs: bytes) -> None:
    need(all(int.from_bytes(pub, "little") < P and X25519_ok(pub) for pub in pubs), "key")


def X25519_ok(pub: bytes) -> bool:
    """Return whether a public key leads to a secret result. `cryptography` refuses a result of zeros."""
    from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PublicKey

    try:
        X25519PrivateKey.from_private_bytes(b"\x11" * 32).exchange(X25519PublicKey.from_public_bytes(pub))
    except ValueError:
        return False
    return True


def key_packet(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a key packet with the wrapping key of `wrap_secret`."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)
    voter, grantee, _, size = cursor.numbers(">8s8sQI")
    box = cursor.take(size)
    signature = cursor.take(64)
    cursor.end()
    need(voter.hex() in case["voters"], "member")
    signed(bytes.fromhex(case["voters"][voter.hex()]), b"MF1 keys", raw[:-64], signature)
    need(grantee == bytes.fromhex(case["recipient_tag"]), "unwrap")
    body = Cursor(unwrap(case, box, b"MF1 keys" + bytes.fromhex(case["cluster"]) + raw[:24], "unwrap"))
    count = body.take(1)[0]
    need(0 < count <= 4, "format")
    members = [(body.numbers(">HQ"), body.take(32))[0][0] for _ in range(count)]
    found = []
    for _ in range(body.numbers(">H")[0]):
        key_class = body.take(1).decode("ascii", "replace")
        size = body.take(1)[0]
        need(key_class in ("m", "d", "x") and size <= 6, "format")
        tokens = [body.text() for _ in range(size)]
        vector = body.numbers(f">{size + 1}H")
        kc = body.take(32)
        key = body.take(32)
        need(commit(key_class, tokens, vector, key) == kc, "commit")
        found.append([key_class, ".".join(tokens), list(vector), key.hex()])
    body.end()
    return {"members": members, "keys": found}


def policy(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a policy record."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)
    magic, version, suite, cluster, voters, index, epoch, digest = cursor.numbers(">2sBB16s32sQI32s")
    need(magic == b"PR", "magic")
    need(version >= 3, "version")
    need(suite in SUITES, "suite")
    body = cursor.take(cursor.numbers(">I")[0])
    count = cursor.take(1)[0]
    need(count <= 16, "limit")
    signatures = [(cursor.take(8), cursor.take(64)) for _ in range(count)]
    cursor.end()
    need(sha(body) == digest, "format")
    inside = Cursor(body)
    revoked = [inside.take(32).hex() for _ in range(inside.numbers(">I")[0])]
    raises = [raised(inside) for _ in range(inside.numbers(">H")[0])]
    decided = [inside.take(16).hex() for _ in range(inside.numbers(">H")[0])]
    grace_ms, count = inside.numbers(">IH")
    budgets = [(inside.text(), inside.text(), inside.numbers(">QQ")) for _ in range(count)]
    (count,) = inside.numbers(">H")
    secrecy = [(inside.take(1)[0], inside.text(), inside.numbers(">I")) for _ in range(count)]
    gateways = [inside.take(32).hex() for _ in range(inside.numbers(">H")[0])]
    inside.end()
    need(gateways == sorted(set(gateways)), "format")
    need(secrecy == sorted(set(secrecy)) and all(rule[0] < 2 for rule in secrecy), "format")
    need(15_000 <= grace_ms <= 30 * 86_400_000 and budgets == sorted(set(budgets)), "format")
    need(revoked == sorted(set(revoked)) and decided == sorted(set(decided)), "format")
    need(cluster == bytes.fromhex(case["cluster"]), "cluster")
    pubs = {tag: bytes.fromhex(pub) for tag, pub in case["voters"].items()}
    need(voters == sha(b"MF1 voters\0" + b"".join(sorted(pubs.values()))), "member")
    for tag, signature in signatures:
        need(tag.hex() in pubs, "member")
        signed(pubs[tag.hex()], b"MF1 policy", raw[:96], signature)
    need(2 * len({tag for tag, _ in signatures}) > len(pubs), "sig")
    return {
        "policy_epoch": epoch,
        "log_index": index,
        "revoked": revoked,
        "raises": raises,
        "gateways": gateways,
    }


def raised(cursor: Cursor) -> list[Any]:
    flags, size = cursor.take(2)
    need(flags <= 1 and size <= 6 and (not flags or size == 6), "format")
    path = ".".join(cursor.text() for _ in range(size))
    vector = cursor.numbers(f">{size + 1}H")
    at, begun = cursor.numbers(">QI")
    cursor.take(96)
    need(all(one == 65535 for one in vector[:-1]) if flags else max(vector) < 65535, "epoch")
    return [path, list(vector), at, begun]


def voter_list(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a voter list."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)

    def entries() -> range:
        count = cursor.take(1)[0]
        need(count <= 8, "limit")
        return range(count)

    magic, version, cluster, number, _ = cursor.numbers(">2sB16sQQ")
    need(magic == b"VL", "magic")
    need(version == 1, "version")
    previous = [cursor.take(32) for _ in entries()]
    records = [cursor.take(cursor.numbers(">H")[0]) for _ in entries() for _ in range(2)]
    by_root = cursor.take(64)
    signatures = [(cursor.take(32), cursor.take(64)) for _ in entries()]
    cursor.end()
    voters = [record[35:67].hex() for record in records[::2]]
    need(0 < len(voters) == len(set(voters)), "format")
    need(cluster.hex() == case["cluster"], "cluster")
    head = raw[: -65 - 96 * len(signatures)]
    signed(bytes.fromhex(case["root"]), b"VL1 voters", head, by_root)
    for pub, signature in signatures:
        need(pub in previous, "member")
        signed(pub, b"VL1 voters", head, signature)
    in_force = not previous or 2 * len({pub for pub, _ in signatures}) > len(previous)
    return {"number": number, "voters": voters, "in_force": in_force}


def start(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a start record."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)
    magic, version, cluster, node, incarnation, before, hlc = cursor.numbers(">2sB16s32s8s8sQ")
    signature = cursor.take(64)
    cursor.end()
    need(magic == b"SR", "magic")
    need(version == 1, "version")
    need(cluster == bytes.fromhex(case["cluster"]), "cluster")
    need(incarnation not in (before, bytes(8)), "incarnation")
    signed(node, b"MF1 start", raw[:-64], signature)
    return {"node_pub": node.hex(), "incarnation": incarnation.hex(), "predecessor": before.hex(), "hlc": hlc}


def wrap(case: dict[str, Any]) -> dict[str, Any]:
    """Decode the record of a wrapping key."""
    raw = bytes.fromhex(case["input"])
    cursor = Cursor(raw)
    magic, version, cluster, node, pub, static, counter = cursor.numbers(">2sB16s32s32s32sI")
    signature = cursor.take(64)
    cursor.end()
    need(magic == b"WR", "magic")
    need(version == 1, "version")
    need(cluster == bytes.fromhex(case["cluster"]), "cluster")
    need(node == bytes.fromhex(case["node_pub"]), "member")
    check_x25519(pub, static)
    signed(node, b"ID1 wrap", raw[:-64], signature)
    return {"wrap_pub": pub.hex(), "channel_pub": static.hex(), "counter": counter}


class Noise:
    """The symmetric state of a handshake, from section 5.2 of the Noise specification."""

    def __init__(self, pattern: str, prologue: bytes, responder: X25519PrivateKey) -> None:
        name = f"Noise_{pattern}_25519_ChaChaPoly_SHA256".encode()
        self.hash = self.chain = self.key = name if len(name) == 32 else sha(name)
        self.mix_hash(prologue)
        self.mix_hash(public_of(responder))

    def derive(self, material: bytes) -> list[bytes]:
        raw = HKDF(SHA256(), 96, self.chain, b"").derive(material)
        return [raw[:32], raw[32:64], raw[64:]]

    def mix_hash(self, data: bytes) -> None:
        self.hash = sha(self.hash + data)

    def mix_key(self, material: bytes) -> None:
        self.chain, self.key, _ = self.derive(material)

    def agree(self, ours: X25519PrivateKey, theirs: X25519PrivateKey) -> None:
        self.mix_key(ours.exchange(theirs.public_key()))

    def encrypt(self, plain: bytes) -> None:
        self.mix_hash(ChaCha20Poly1305(self.key).encrypt(bytes(12), plain, self.hash))


def public_of(private: X25519PrivateKey) -> bytes:
    return private.public_key().public_bytes_raw()


def join_payload(message: bytes, cluster: bytes, secret: bytes, static: X25519PrivateKey) -> bytes:
    noise = Noise("NKpsk0", b"MF1 enrol request" + cluster, static)
    noise.chain, hashed, _ = noise.derive(hkdf(secret, b"MF1 enrol psk", cluster))
    noise.mix_hash(hashed)
    noise.mix_hash(message[:32])
    noise.mix_key(message[:32])
    try:
        noise.mix_key(static.exchange(X25519PublicKey.from_public_bytes(message[:32])))
        return ChaCha20Poly1305(noise.key).decrypt(bytes(12), message[32:], noise.hash)
    except InvalidTag, ValueError:
        raise Refused("tag") from None


def enrolment(case: dict[str, Any]) -> dict[str, Any]:
    """Decode a join request, as the issuer of the token."""
    raw = bytes.fromhex(case["input"])
    secret = bytes.fromhex(case["secret"])
    cluster = bytes.fromhex(case["cluster"])
    need(len(raw) > 16, "short")
    need(raw[:16] == sha(b"MF1 token id\0" + secret)[:16], "member")
    static = derived_private(case["enrol_key"], b"MF1 join key")
    payload = join_payload(raw[16:], cluster, secret, static)
    need(len(payload) == 32 + 208, "short")
    body = payload[32:]
    names = b"".join(bytes([len(part.encode())]) + part.encode() for part in case["names"])
    head = cluster + bytes.fromhex(case["authority"] + case["join_pub"]) + raw[:16]
    need(payload[:32] == sha(head + struct.pack(">QB", case["expires_ms"], 0) + names), "altered")
    check_x25519(body[32:64], body[64:96])
    check_ed(body[96:128])
    signed(body[:32], b"MF1 enrol request", cluster + raw[:16] + body[:144], body[144:])
    fields = ("node_pub", "wrap_pub", "channel_pub", "login_pub")
    return {field: body[32 * place :][:32].hex() for place, field in enumerate(fields)}


def channel_keys(case: dict[str, Any]) -> bytes:
    asker, answerer = case["asker"], case["answerer"]
    static, their_static = (
        derived_private(side["wrap_secret"], b"MC1 channel key") for side in (asker, answerer)
    )
    ephemeral, their_ephemeral = (
        X25519PrivateKey.from_private_bytes(bytes.fromhex(side["ephemeral_private"]))
        for side in (asker, answerer)
    )
    parties = case["cluster"] + asker["node_pub"] + asker["incarnation"] + answerer["node_pub"]
    noise = Noise("IK", b"MC1 channel" + bytes.fromhex(parties), their_static)
    noise.mix_hash(public_of(ephemeral))
    noise.agree(ephemeral, their_static)
    noise.encrypt(public_of(static))
    noise.agree(static, their_static)
    noise.encrypt(b"")
    noise.mix_hash(public_of(their_ephemeral))
    noise.agree(ephemeral, their_ephemeral)
    noise.agree(static, their_ephemeral)
    noise.encrypt(bytes.fromhex(answerer["incarnation"]) + bytes([case["suite"]]))
    return b"".join(noise.derive(b"")[:2]) + noise.hash[:16]


def channel(case: dict[str, Any]) -> dict[str, Any]:
    raw = bytes.fromhex(case["input"])
    asked = bytes.fromhex(case.get("request", ""))[:48]
    keys = channel_keys(case)

    def body(key: bytes, start: int, bound: bytes) -> dict[str, Any]:
        nonce = raw[start - 8 : start].rjust(12, b"\0")
        try:
            return {"body": SUITES[case["suite"]](key).decrypt(nonce, raw[start:], raw[:start] + bound).hex()}
        except InvalidTag:
            raise Refused("tag") from None

    if case["message"] == "reset":
        signed(bytes.fromhex(case["answerer"]["node_pub"]), b"MC1 reset", raw[:11] + asked, raw[11:])
        return {"unused_ms": int.from_bytes(raw[3:11])}
    if case["message"] == "answer":
        return body(keys[32:64], 11, asked)
    need(len(raw) >= 48, "short")
    need(raw[3] == case["kind"], "kind")
    counter = int.from_bytes(raw[40:48])
    seen = {0, *(int(earlier[80:96], 16) for earlier in case["before"])}
    need(counter not in seen and counter > max(seen) - 1024, "replay")
    need(raw[24:40] == keys[64:], "tag")
    found = body(keys[:32], 48, case["subject"].encode())
    need(case["now_ms"] - int.from_bytes(raw[4:8]) <= 60_000, "age")
    return found


DECODERS: dict[str, Callable[[dict[str, Any]], dict[str, Any]]] = {
    "derived-keys": derived_keys,
    "channels": channel,
    "frames": frame,
    "control": control,
    "grants": grant,
    "identities": identity,
    "key-packets": key_packet,
    "policy": policy,
    "voter-lists": voter_list,
    "starts": start,
    "wraps": wrap,
    "enrolment": enrolment,
}
