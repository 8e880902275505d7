"""The NATS subjects of routes and nodes: `mf.<cluster>.<class>.…`.

| class | messages | class | messages |
|---|---|---|---|
| `d` | frames of a route | `h` | heartbeats |
| `m` | metadata of a route | `q` | queries |
| `c` | credit for a route | `k` | key packets |
| `s` | stored entries of a route | `sp` | stored chunks of lazy payloads, and index summaries |
| `w` | write requests for a route | `p` | policy |
| `r` | Raft messages of the voters | `e` | join requests |
| `v` | the voter list | | |

The classes `s` and `sp` of a stream other than the default one begin with `mf.<cluster>-<alias>`.

Invariants: a subject has escaped tokens only, so no name can add a token or a wildcard.
Received subjects are parsed strictly, and rejected as `route` if they are invalid.
"""

import base64
from dataclasses import dataclass, replace
from functools import cached_property, lru_cache

from meshfold_core.errors import FrameRejected, WiringError
from meshfold_core.model.address import Address
from meshfold_mesh.protocol.streams import DEFAULT_STREAM, STREAMS_MAX
from meshfold_native import hash_slot

__all__ = ("GROUP", "Subjects", "cluster_text")

#: The Raft group of the control log.
GROUP = "control"

#: The characters of the cluster id in a subject, which every message repeats.
CLUSTER_CHARS = 10
#: Longer subjects are not parsed. Valid ones have at most 6 tokens of 48 characters, plus some short tokens.
SUBJECT_BYTES_MAX = 400


def cluster_text(cluster: bytes) -> str:
    """Return the 16-byte cluster id as 26 characters."""
    return base64.b32encode(cluster).decode().rstrip("=").lower()


@dataclass(frozen=True)
class Subjects:
    """The subjects of one mesh, for the nodes of one site."""

    cluster: bytes
    site: str = "local"
    #: see `in_stream`
    stream: str = DEFAULT_STREAM

    @cached_property
    def root(self) -> str:
        """The prefix of every subject of this mesh. It only keeps meshes apart: frames have the whole id."""
        if self.stream == "*":
            return "mf.*"
        root = f"mf.{cluster_text(self.cluster)[:CLUSTER_CHARS]}"
        return root if self.stream == DEFAULT_STREAM else f"{root}-{self.stream}"

    def in_stream(self, alias: str) -> Subjects:
        """The stored subjects of the stream with an alias; with `*`, those of all streams in the account."""
        return self if alias == self.stream else _in_stream(self, alias)

    def route(self, frame_class: str, address: Address) -> str:
        """The subject on which this site publishes messages of a route."""
        return f"{self.root}.{frame_class}.s-{self.site}.{address.text}"

    def route_any_site(self, frame_class: str, address: Address) -> str:
        """The messages of a route from all sites."""
        return f"{self.root}.{frame_class}.*.{address.text}"

    def entries(self, pattern: str, slot: int | None = None) -> str:
        """The stored entries of the routes that match a pattern, or of those with one hash slot."""
        owner = [*pattern.split(".")[2:3], "*"][0]
        if owner not in ("*", ">"):
            slot = hash_slot(owner)
        return f"{self.root}.s.{'*' if slot is None else slot}.{pattern}"

    def chunk(self, name: bytes, address: Address) -> str:
        """A stored chunk of a lazy payload."""
        return f"{self.root}.sp.{name.hex()}.{address.text}"

    def index(self, part: str, pattern: str) -> str:
        """One part of the index of the routes that match a pattern."""
        return f"{self.root}.sp.{part}.{pattern}"

    def pattern(self, frame_class: str, pattern: str, *, own_site: bool) -> str:
        """The subjects of a grant pattern (an exact address or a prefix ending in `>`)."""
        return f"{self.root}.{frame_class}.{f's-{self.site}' if own_site else '*'}.{pattern}"

    def node(self, frame_class: str, tag: bytes) -> str:
        """The subject of one node: to it for `k` and `q`, from it for `h`."""
        return f"{self.root}.{frame_class}.{tag.hex()}"

    def beat(self, sender: bytes, recipient: bytes) -> str:
        """The heartbeats of one node to another."""
        return f"{self.node('h', sender)}.{recipient.hex()}"

    def beats_from(self, sender: bytes) -> str:
        """The heartbeats of a node to all others."""
        return f"{self.node('h', sender)}.*"

    def beats_to(self, recipient: bytes) -> str:
        """The heartbeats of all nodes to one."""
        return f"{self.root}.h.*.{recipient.hex()}"

    @property
    def beats(self) -> str:
        """The heartbeats of all nodes to the voters."""
        return f"{self.root}.h.*"

    def voter_beat(self, voter: bytes | None, *, is_low_rate: bool = False) -> str:
        """The heartbeats of a voter to all nodes with one reporting rate; with None, of any voter."""
        return f"{self.root}.h.{'*' if voter is None else voter.hex()}.to.{'low' if is_low_rate else 'all'}"

    def policy(self, voter: bytes | None, *, is_low_rate: bool = False) -> str:
        """The policy from a voter to all nodes with one reporting rate; with None, from any voter."""
        return f"{self.root}.p.{'*' if voter is None else voter.hex()}{'.low' * is_low_rate}"

    def sender_of_beat(self, subject: str) -> bytes:
        """Return the tag of the sender in the subject of a heartbeat.

        :raises FrameRejected: with reason `role` if it has none
        """
        try:
            return bytes.fromhex(subject.split(".", 4)[3])
        except ValueError, IndexError:
            raise FrameRejected("role", "a heartbeat on a subject that names no node") from None

    def raft(self, group: str, tag: bytes | None) -> str:
        """The Raft messages of a group to one of its voters; with None, to any."""
        return f"{self.root}.r.{group}.{'*' if tag is None else tag.hex()}"

    def voter_queries(self, tag: bytes | None) -> str:
        """The queries to a node as a voter; with None, to any voter. Only voters subscribe to them."""
        return f"{self.root}.q.voters.{'*' if tag is None else tag.hex()}"

    def voter_list_wanted(self, tag: bytes | None) -> str:
        """The requests of a node for the voter list; with None, of any node."""
        return f"{self.root}.v.from.{'*' if tag is None else tag.hex()}"

    def voter_list(self, tag: bytes | None) -> str:
        """The voter list for one node; with None, for all."""
        return f"{self.root}.v.to.{'all' if tag is None else tag.hex()}"

    def every(self, frame_class: str) -> str:
        """All subjects of a class."""
        return f"{self.root}.{frame_class}.>"

    def inbox(self, tag: bytes) -> str:
        """The inbox prefix of a node. It is not `_INBOX`, which other logins may be allowed to read."""
        return f"_MF.{tag.hex()}"

    @property
    def inboxes(self) -> str:
        """The inboxes of all nodes and join tokens."""
        return "_MF.>"

    def enrol(self, token_id: bytes) -> str:
        """The join requests of a token."""
        return f"{self.root}.e.{token_id.hex()}"

    def enrol_inbox(self, token_id: bytes) -> str:
        """The inbox prefix for the responses to a token's join requests."""
        return f"_MF.e.{token_id.hex()}"

    def address_of(self, frame_class: str, subject: str) -> Address:
        """Return the route in a subject.

        :raises FrameRejected: with reason `route` if the subject is not of this mesh and class
        """
        tokens = subject.split(".") if len(subject) <= SUBJECT_BYTES_MAX else []
        if len(tokens) != 10 or ".".join(tokens[:2]) != self.root or tokens[2] != frame_class:
            raise FrameRejected("route", "not a route subject of this mesh")
        if not tokens[3].startswith("s-"):
            raise FrameRejected("route", "no site token")
        try:
            return Address.parse(".".join(tokens[4:]))
        except WiringError as error:
            raise FrameRejected("route", str(error)) from None


@lru_cache(STREAMS_MAX)
def _in_stream(subjects: Subjects, alias: str) -> Subjects:
    return replace(subjects, stream=alias)
