"""`MirrorContents` and `ReplacementFinder`, compared with lists of all entries."""

from random import Random

import msgspec
import pytest

from meshfold_mesh.protocol.store import Retention, RouteState, StreamOffset
from meshfold_mesh.sites.messages import ChannelOffset
from meshfold_mesh.sites.sending.replacements import POSITIONS_MAX, ReplacementFinder
from meshfold_mesh.sites.state.channel import Channel
from meshfold_mesh.sites.state.mirror_contents import EntryRange, MirrorContents


@pytest.mark.slow
@pytest.mark.seeds(range(2))
def test_no_removed_event_is_readable_and_few_others_are_missing(seed: int) -> None:
    random = Random(seed)
    contents = MirrorContents()
    #: the entry and the events of each bundle
    stored: list[tuple[int, int]] = []
    seq = floor_seq = 0
    for _ in range(500):
        dice = random.random()
        if dice < 0.97:
            seq += random.randint(1, 3)
            stored.append((seq, random.randrange(4)))
            contents.add(EntryRange(seq, seq, stored[-1][1], len(stored)))
        elif dice < 0.985:
            floor_seq = max(floor_seq, seq - 400)
            assert all(entry < floor_seq for entry, _ in stored[: contents.expire(floor_seq)])
        elif dice < 0.99:
            kept = max(0, len(stored) - 5)
            contents.withdraw(sum(events for _, events in stored[kept:]), kept)
            del stored[kept:]
        else:
            contents = msgspec.msgpack.decode(msgspec.msgpack.encode(contents), type=MirrorContents)
        contents.check_invariants()
        readable = sum(events for entry, events in stored if entry >= floor_seq)
        assert 0.95 * readable <= contents.readable <= readable
        bundles = random.randint(0, len(stored))
        assert all(entry > contents.last_seq_of(bundles) for entry, _ in stored[bundles:])


def test_a_loss_counts_until_later_events_have_expired() -> None:
    contents = MirrorContents()
    contents.add(EntryRange(7, 7, 3, 1))
    contents.lose_all("next", 0)
    contents.add(EntryRange(2, 2, 1, 2))
    contents.expire(2)
    assert (contents.readable, contents.lost) == (1, 3)
    contents.expire(3)
    assert (contents.readable, contents.lost) == (0, 0)


def test_a_large_event_expires_with_its_first_chunk() -> None:
    contents = MirrorContents()
    contents.add(EntryRange(1, 1, 0, 1, is_open=True))
    contents.add(EntryRange(2, 2, 1, 2))
    contents.add(EntryRange(3, 3, 1, 3))
    assert (contents.readable, contents.expire(2), contents.readable) == (2, 0, 1)


def test_bundles_are_replaced_only_when_the_channel_has_the_snapshot() -> None:
    channel = Channel(1, "route", True, bytes(8), True)
    finder = ReplacementFinder(channel)

    def collect(bundles: range) -> None:
        for number in bundles:
            channel.head = ChannelOffset(number)
            finder.reach(10 * number)

    collect(range(1, 300))
    assert len(finder._positions) <= POSITIONS_MAX and finder.is_query_due(0)
    newest = StreamOffset(3100)
    finder.learn(RouteState("latest", Retention(), {}, "", 0, 0, 0, 0, newest=newest, replaced_seq=2955), 0)
    collect(range(300, 310))
    assert channel.replaced == (0, 0) and not finder.is_query_due(100)
    collect(range(310, 312))
    assert tuple(channel.replaced) == (295, 310)
