"""What stands between the voters and everyone else:
the server's permissions, and frames that are none of a voter's.
"""

from collections.abc import AsyncIterator

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.open_broker import wide_open
from mesh.tests.support.voting import NAMES, Voters
from mesh.tests.support.waiting import until
from meshfold.core.errors import GrantDenied
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold_core.concurrency.scope import Scope
from meshfold_core.model.registry import FrameKind
from meshfold_core.record_codec import with_level
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.subjects import GROUP
from meshfold_mesh.transport import NatsTransport
from meshfold_mesh.voter.raft.transport import RaftTransport, raft_id
from meshfold_security.channel import REQUEST

pytestmark = pytest.mark.slow


class Attack:
    """A voter that is attacked, one that is copied, a member that is not a voter,
    and a client that may write everywhere.
    """

    def __init__(
        self, voters: Voters, victim: str, voter: Node, member: Node, hostile: NatsTransport
    ) -> None:
        self.voters = voters
        self.victim = victim
        self.voter = voter
        self.member = member
        self.hostile = hostile
        session = parts_of(voters.nodes[victim])
        self.rejected = session.diagnostics.refusals.rejected
        self.told = session.me.identity
        self.subject = session.connection.subjects.raft(GROUP, session.me.identity.tag)

    def seal(
        self, by: Node, kind: FrameKind = FrameKind.CONSENSUS, body: bytes = b"", subject: str = ""
    ) -> bytes:
        """A frame for the victim."""
        return parts_of(by).sealing.seal_message(kind, self.told, with_level(body), subject or self.subject)

    async def refused(self, frame: bytes, reason: str) -> None:
        """The victim counts it for that reason, and the group goes on."""
        before = self.rejected[reason]
        await self.hostile.publish(self.subject, frame)
        await until(lambda: self.rejected[reason] > before)


@pytest.fixture
async def attack(three: LocalMesh) -> AsyncIterator[Attack]:
    """Everyone in place."""
    voters = Voters(three)
    await voters.start(*NAMES)
    hostile = wide_open(three)
    await hostile.connect()
    leader = await voters.leader()
    victim = next(name for name in NAMES if name != leader)
    async with three.node("edge") as edge:
        yield Attack(voters, victim, voters.nodes[leader], edge, hostile)
    await hostile.close()
    await voters.stop(*list(voters.nodes))


async def test_frames_that_are_no_voters_are_refused_and_counted(attack: Attack) -> None:
    control = attack.voters.control(attack.victim)
    session = parts_of(attack.voters.nodes[attack.victim])
    elsewhere = session.connection.subjects.raft("other", attack.told.tag)
    third = next(
        node
        for name, node in attack.voters.nodes.items()
        if node is not attack.voter and name != attack.victim
    )
    await attack.refused(b"", "short")
    await attack.refused(attack.seal(attack.member), "member")
    await attack.refused(attack.seal(attack.voter, FrameKind.QUERY), "kind")
    # Of another group, or to another voter: what it is bound to does not hold here.
    await attack.refused(attack.seal(attack.voter, subject=elsewhere), "sig")
    await attack.refused(
        parts_of(attack.voter).sealing.seal_message(
            FrameKind.CONSENSUS,
            parts_of(third).me.identity,
            b"",
            attack.subject,
        ),
        "address",
    )
    # A voter's frame whose message is none, or names another sender or recipient.
    await attack.refused(attack.seal(attack.voter, body=b"no message"), "format")
    await attack.refused(attack.seal(attack.voter, body=message(raft_id(attack.told.tag), 7)), "address")
    await attack.refused(
        attack.seal(
            attack.voter,
            body=message(raft_id(parts_of(third).me.identity.tag), raft_id(attack.told.tag)),
        ),
        "address",
    )
    of_level_3 = parts_of(attack.voter).sealing.seal_message(
        FrameKind.CONSENSUS, attack.told, b"", attack.subject
    )
    await attack.refused(of_level_3, "version")
    flipped = bytearray(attack.seal(attack.voter))
    flipped[-1] ^= 1
    await attack.refused(bytes(flipped), "sig")
    assert control.log.status().leader == attack.voter.name or await attack.voters.leader()


def message(sender: int, to: int, term: int = 1) -> bytes:
    """A refused pre-vote, as the voters encode it: kind, from, to, term, granted."""
    return bytes([2]) + b"".join(number.to_bytes(8, "big") for number in (sender, to, term)) + b"\0"


async def test_a_repeated_frame_is_refused(attack: Attack) -> None:
    heard: list[bytes] = []

    def keep(found: Message) -> None:
        heard.append(found.data)

    listening = await attack.hostile.subscribe(attack.subject, keep)
    await until(lambda: len(heard) > 2)
    await listening.close()
    before = attack.rejected["replay"]
    for frame in heard[:3]:
        await attack.hostile.publish(attack.subject, frame)
    await until(lambda: attack.rejected["replay"] >= before + 3)


async def test_what_the_voters_say_is_sealed(attack: Attack) -> None:
    heard: list[bytes] = []

    def keep(found: Message) -> None:
        heard.append(found.data)

    await attack.hostile.subscribe(parts_of(attack.voter).connection.subjects.every("r"), keep)
    canary = b"canary-7d10c2"
    await attack.voters.control(attack.voter.name).log.put("app/edge/x", canary)
    await until(lambda: len(heard) > 20)
    assert all(canary not in frame and b"app/edge/x" not in frame for frame in heard)


@pytest.mark.real_server("the server's own permissions")
async def test_the_server_lets_only_voters_speak_there_and_only_the_voter_listen(attack: Attack) -> None:
    subjects = parts_of(attack.member).connection.subjects
    for node in (attack.member, attack.voter):
        for subject in (attack.subject, subjects.every("r"), f"{subjects.root}.r.*.*"):
            with pytest.raises(GrantDenied):
                await parts_of(node).connection.transport.subscribe(subject, lambda message: None)
    before = dict(attack.rejected)
    refusals = parts_of(attack.member).diagnostics.refusals.recent
    count = len(refusals)
    await parts_of(attack.member).connection.transport.publish(attack.subject, attack.seal(attack.member))
    await parts_of(attack.member).connection.transport.barrier()
    await until(lambda: len(refusals) > count)
    assert attack.rejected["member"] == before.get("member", 0)
    assert refusals[-1].action == "broker"


async def test_what_waits_to_be_sent_is_bounded_and_the_oldest_goes(attack: Attack) -> None:
    parts = parts_of(attack.voter)
    wire = RaftTransport(
        group=GROUP,
        me=parts.me,
        trust=parts.trust,
        sealing=parts.sealing,
        connection=parts.connection,
        refusals=parts.diagnostics.refusals,
        scope=Scope("wire"),
        requester=parts.requester,
    )
    for number in range(300):
        wire.send(raft_id(attack.told.tag), bytes([number % 256]))
    wire.send(12345, b"")
    assert wire.lost == {"overflow_oldest": 44, "member": 1}


async def test_voters_use_channels_refuse_copies_and_replace_a_channel_that_was_lost(attack: Attack) -> None:
    seen: list[bytes] = []
    await attack.hostile.subscribe(attack.subject, lambda message: seen.append(message.data))
    channels = parts_of(attack.voters.nodes[attack.victim]).sealing.channels

    def on_channels() -> list[bytes]:
        return [data for data in seen if data.startswith(REQUEST) and channels.of(data) is not None]

    await until(on_channels)
    data = on_channels()[-1]
    await attack.refused(data, "replay")
    await attack.refused(data[:40] + (1 << 40).to_bytes(8, "big") + data[48:], "tag")
    await attack.refused(data[:16] + parts_of(attack.member).me.identity.tag + data[24:], "member")
    channels.expire(1 << 60)
    assert not on_channels()
    await until(on_channels)
