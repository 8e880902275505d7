"""The tunnel between sites: who is admitted, and what old or changed handshakes can do."""

import os

import pytest

from meshfold.core.errors import FrameRejected
from meshfold_security.tunnel import (
    SESSION_MS,
    Card,
    LinkKey,
    Tunnel,
    read_application,
    write_application,
)

SECRET = bytes(range(32))


def new_end() -> tuple[LinkKey, Card]:
    key = LinkKey(os.urandom(32))
    return key, Card(key.sign_pub, os.urandom(16), os.urandom(32), os.urandom(32), key.tunnel_pub)


CENTRE_KEY, CENTRE = new_end()
EDGE_KEY, EDGE = new_end()


def joining(application: bytes = b"") -> Tunnel:
    return Tunnel(EDGE_KEY, EDGE, CENTRE, joins=True, application=application)


def inviting() -> Tunnel:
    return Tunnel(CENTRE_KEY, CENTRE, EDGE, joins=False)


def shake(edge: Tunnel, centre: Tunnel) -> None:
    edge.greet(centre.greet(edge.call(), 0) or b"", 0)
    centre.open(edge.seal(b"hello"))


def test_an_application_proves_its_key_and_the_token_and_shows_neither() -> None:
    hello = joining(write_application(SECRET, EDGE, b"my name")).call()
    application = read_application(CENTRE_KEY, hello)
    assert (application.card, application.introduction) == (EDGE, b"my name")
    assert application.has_token(SECRET) and not application.has_token(bytes(32))
    assert not any(part in hello for part in (SECRET, b"my name", *EDGE))
    with pytest.raises(FrameRejected):
        read_application(EDGE_KEY, hello)


def test_the_application_of_one_end_admits_no_other() -> None:
    key, card = new_end()
    thief = Tunnel(key, card, CENTRE, joins=True, application=write_application(SECRET, EDGE, b""))
    assert not read_application(CENTRE_KEY, thief.call()).has_token(SECRET)


def test_the_token_does_not_replace_a_pinned_key() -> None:
    key, card = new_end()
    thief = Tunnel(key, card, CENTRE, joins=True, application=write_application(SECRET, card, b""))
    with pytest.raises(FrameRejected) as refusal:
        inviting().greet(thief.call(), 0)
    assert refusal.value.reason == "member"


def test_a_refused_end_learns_why_and_can_try_again() -> None:
    edge = joining(write_application(SECRET, EDGE, b""))
    edge.greet(read_application(CENTRE_KEY, edge.call()).refuse("the token has expired"), 0)
    assert (edge.refusal, edge.connected) == ("the token has expired", False)
    shake(edge, inviting())
    assert (edge.refusal, edge.connected) == ("", True)


def test_an_old_hello_and_its_messages_do_not_disturb_a_session() -> None:
    earlier = joining()
    hello = earlier.call()
    shake(earlier, inviting())
    message = earlier.seal(b"old")
    edge = joining()
    centre = inviting()
    shake(edge, centre)
    centre.greet(hello, 0)
    with pytest.raises(FrameRejected):
        centre.open(message)
    assert edge.open(centre.seal(b"new"))[1] == b"new"


def test_a_changed_reply_does_not_spoil_the_right_one() -> None:
    edge = joining()
    reply = inviting().greet(edge.call(), 0) or b""
    for at in range(len(reply)):
        with pytest.raises(FrameRejected):
            edge.greet(reply[:at] + bytes([reply[at] ^ 1]) + reply[at + 1 :], 0)
    edge.greet(reply, 0)
    assert edge.connected


def test_new_keys_keep_the_conversation_and_the_old_ones_are_erased() -> None:
    edge = joining()
    centre = inviting()
    shake(edge, centre)
    conversation = edge.conversation
    on_its_way = centre.seal(b"on its way")
    withheld = centre.seal(b"withheld")
    shake(edge, centre)
    assert edge.conversation == centre.conversation == conversation
    assert edge.open(on_its_way)[1] == b"on its way"
    edge.open(centre.seal(b"new keys"))
    with pytest.raises(FrameRejected):
        edge.open(withheld)
    edge.expire(SESSION_MS + 1)
    assert not edge.connected


def test_an_end_that_starts_again_begins_another_conversation() -> None:
    edge = joining()
    shake(edge, inviting())
    conversation = edge.conversation
    centre = inviting()
    shake(edge, centre)
    assert edge.conversation == centre.conversation != conversation
