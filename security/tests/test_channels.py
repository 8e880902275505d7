"""Secure channels and hash chains against a broker that replays, alters, delays and misdirects."""

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshfold.core.errors import FrameRejected
from meshfold_security import CLOCK_MS_MAX, NodeKeys
from meshfold_security.channel import Channel, Party
from meshfold_security.channel_handshake import ChannelOffer, accept_channel
from meshfold_security.channel_table import ACCEPT_MS, CHANNELS_EACH_MAX, ROTATE_MS, ChannelTable, open_reset
from meshfold_security.hash_chain import LINKS_MAX, HashChain, steps_between
from meshfold_security.replay import WINDOW

CLUSTER = bytes(16)
ASKER = NodeKeys.generate()
ANSWERER = NodeKeys.generate()


def new_offer(responder: NodeKeys = ANSWERER) -> ChannelOffer:
    return ChannelOffer(
        ASKER, CLUSTER, b"1" * 8, node_pub=responder.node_pub, channel_pub=responder.channel_pub, now_ms=0
    )


def accept(message: bytes, **changes: Any) -> Any:
    arguments: dict[str, Any] = {
        "keys": ANSWERER,
        "cluster": CLUSTER,
        "incarnation": b"2" * 8,
        "initiator": Party(ASKER.node_pub, b"1" * 8),
        "channel_pub": ASKER.channel_pub,
        "suite": 1,
    }
    return accept_channel(message=message, now_ms=0, **arguments | changes)


def pair(suite: int = 1) -> tuple[Channel, Channel]:
    """Both sides of a channel."""
    offer = new_offer()
    responder, reply = accept(offer.message, suite=suite)
    return offer.finish(reply, b"2" * 8), responder


def outcome(channel: Channel, request: bytes, subject: str = "s", now_ms: int = 1) -> bytes | str:
    """The body, or the reason of the refusal."""
    try:
        return channel.open_request(7, request, subject, now_ms)
    except FrameRejected as error:
        return error.reason


@pytest.mark.parametrize("suite", [1, 2])
def test_only_the_unchanged_request_opens_and_only_its_own_answer(suite: int) -> None:
    initiator, responder = pair(suite)
    request, other = (initiator.seal_request(7, b"secret", "s", 0) for _ in range(2))
    assert b"secret" not in request
    for at in range(len(request)):
        assert isinstance(
            outcome(responder, request[:at] + bytes([request[at] ^ 1]) + request[at + 1 :]), str
        )
        assert isinstance(outcome(responder, request[:at]), str)
    assert outcome(responder, request, "elsewhere") == outcome(initiator, request) == "tag"
    assert outcome(responder, request, now_ms=CLOCK_MS_MAX + 1) == "age"
    assert outcome(responder, request) == b"secret"
    answer = responder.seal_response(b"done", request)
    assert initiator.open_response(answer, request) == b"done"
    for wrong in (
        responder.seal_response(b"done", other),
        request,
        *(answer[:at] for at in range(len(answer))),
    ):
        with pytest.raises(FrameRejected):
            initiator.open_response(wrong, request)


def test_the_keys_are_bound_to_both_identities_and_incarnations() -> None:
    offer = new_offer()
    for changes in (
        {"initiator": Party(ASKER.node_pub, b"3" * 8)},
        {"initiator": Party(b"x" * 32, b"1" * 8)},
        {"cluster": b"x" * 16},
        {"keys": NodeKeys.generate()},
    ):
        with pytest.raises(FrameRejected):
            accept(offer.message, **changes)
    assert accept(offer.message, channel_pub=ANSWERER.channel_pub) is None
    for reply in (accept(new_offer().message)[1], accept(offer.message, incarnation=b"3" * 8)[1]):
        with pytest.raises(FrameRejected):
            offer.finish(reply, b"2" * 8)


@pytest.mark.parametrize("size", [0, 5, 32, 57, 96, 70_000])
def test_a_malformed_handshake_is_rejected(size: int) -> None:
    with pytest.raises(FrameRejected):
        accept(bytes(size))
    with pytest.raises(FrameRejected):
        new_offer().finish(bytes(size), b"2" * 8)


def test_a_handshake_in_flight_survives_the_rotation_of_the_wrapping_key() -> None:
    keys = NodeKeys.generate()
    offer = new_offer(keys)
    keys.rotate_wrap()
    responder, reply = accept(offer.message, keys=keys)
    assert offer.finish(reply, b"2" * 8).id == responder.id


@pytest.mark.slow
@given(st.lists(st.sampled_from([0, 1, 2, WINDOW - 1, WINDOW, WINDOW + 1, 2**62])))
def test_a_request_is_accepted_once_in_any_order_within_the_window(order: list[int]) -> None:
    initiator, responder = pair()
    accepted: set[int] = set()
    for number in order:
        initiator._sent = number
        new = number not in accepted and max(accepted, default=0) - number < WINDOW
        assert outcome(responder, initiator.seal_request(7, b"", "s", 0)) == (b"" if new else "replay")
        accepted.add(number)


def test_a_channel_is_replaced_before_it_ends_and_a_reset_says_when_it_was_used() -> None:
    (initiator, responder) = pair()
    table = ChannelTable(0)
    table.add_outgoing(initiator)
    table.add_incoming(responder)
    request = initiator.seal_request(7, b"", "s", 500)
    assert outcome(responder, request, now_ms=500) == b""
    table.expire(ROTATE_MS)
    assert (table.to(ANSWERER.tag, ROTATE_MS - 1), table.to(ANSWERER.tag, ROTATE_MS)) == (initiator, None)
    assert table.of(request) is responder
    table.expire(ACCEPT_MS)
    assert table.of(request) is None
    reset = table.reset(ANSWERER, request, ACCEPT_MS)
    assert open_reset(reset, request, ANSWERER.node_pub) == ACCEPT_MS - 500
    for wrong in (
        table.reset(ASKER, request, ACCEPT_MS),
        table.reset(ANSWERER, b"other", ACCEPT_MS),
        reset[:5],
    ):
        with pytest.raises(FrameRejected):
            open_reset(wrong, request, ANSWERER.node_pub)


def test_one_node_cannot_fill_the_table() -> None:
    table = ChannelTable(0)
    pairs = [pair() for _ in range(2 * CHANNELS_EACH_MAX)]
    for _, responder in pairs:
        table.add_incoming(responder)
    assert (
        sum(table.of(initiator.seal_request(7, b"", "s", 0)) is not None for initiator, _ in pairs)
        == CHANNELS_EACH_MAX
    )


def test_only_later_links_of_the_same_chain_count() -> None:
    chain = HashChain()
    links = [chain.reveal() for _ in range(LINKS_MAX)]
    assert [steps_between(chain.anchor, link) for link in links] == list(range(1, LINKS_MAX + 1))
    for wrong in (links[5], links[4], chain.anchor, HashChain().reveal(), b""):
        assert steps_between(links[5], wrong) is None
