"""State across restarts: replay windows and the order of incarnations. A forked process gets no keys."""

import multiprocessing
import os
import random
import traceback
from functools import partial

import pytest

from meshfold.core.errors import ConfigError, FrameRejected, KeyMissing
from meshfold_core.model.registry import FrameKind
from meshfold_security import (
    CLOCK_MS_MAX,
    Challenges,
    FreshnessNonce,
    IncarnationRegistry,
    Opener,
    ReplayGuard,
    Sealer,
    StartRecord,
)
from meshfold_security.frame import Header
from meshfold_security.incarnations import START_OVERLAP_MS
from meshfold_security.stamps import first_stamp
from security.tests.hostile import VARIANTS, Row, refused_as
from security.tests.parties import CLUSTER, NOW_MS, SECRET, Mesh, Party

INCARNATION = b"edge----"


def restarted(party: Party, saved: bytes | None) -> None:
    """Return a new process of the same node."""
    mesh = party.mesh
    party.opener = Opener(
        keyring=party.keyring,
        keys=party.keys,
        cluster=CLUSTER,
        directory=mesh.identities.get,
        access=mesh.book,
        clock=mesh.clock,
    )
    party.opener.restore_windows(saved)


@pytest.mark.covers("HW18")
def test_a_clean_restart_takes_no_frame_twice() -> None:
    mesh = Mesh()
    frames = [mesh.edge.seal().whole() for _ in range(VARIANTS)]
    for raw in frames:
        mesh.hub.opener.open_events("d", SECRET, raw)
    restarted(mesh.hub, mesh.hub.opener.replay.save())
    assert not mesh.hub.opener.replay.guarded
    Row(mesh).refuses(frames, "replay")


@pytest.mark.covers("HW18")
def test_after_an_unclean_stop_only_what_is_proven_fresh_is_taken() -> None:
    mesh = Mesh()
    recorded = [mesh.edge.seal().whole() for _ in range(VARIANTS)]
    for raw in recorded:
        mesh.hub.opener.open_events("d", SECRET, raw)
    restarted(mesh.hub, b"")
    opener = mesh.hub.opener
    for raw in recorded:
        assert refused_as(lambda raw=raw: opener.open_events("d", SECRET, raw)) == "replay"  # type: ignore[misc]
    floors = {SECRET.digest: mesh.edge.sealer.standing(SECRET)}
    opener.replay.prove(mesh.edge.identity.tag, INCARNATION, floors)
    Row(mesh).refuses(recorded, "replay")
    # A later word does not raise the floor over what is on its way, nor a forged low one lower it.
    opener.replay.prove(mesh.edge.identity.tag, INCARNATION, {SECRET.digest: (0, 0)})
    Row(mesh).refuses(recorded, "replay")


def ask(mesh: Mesh, body: bytes = b"ask", kind: FrameKind = FrameKind.QUERY) -> bytes:
    """Send a request from the edge node to the hub, with the current time of its clock."""
    return mesh.edge.sealer.seal_box(
        kind, mesh.hub.identity, body, hlc=first_stamp(mesh.clock.ms), policy_epoch=0, subject="q"
    )


def test_no_stamp_shows_that_a_box_is_fresh_soon_after_an_unclean_stop() -> None:
    mesh = Mesh()
    recorded = ask(mesh)
    assert mesh.hub.opener.open_box(recorded, "q").body == b"ask"
    restarted(mesh.hub, b"")
    assert refused_as(lambda: mesh.hub.opener.open_box(recorded, "q")) == "age"
    fresh = mesh.hub.opener.open_box(ask(mesh), "q", any_time=True)
    assert (fresh.body, fresh.stale) == (b"ask", "restarted")
    mesh.clock.ms += 2 * CLOCK_MS_MAX
    assert refused_as(lambda: mesh.hub.opener.open_box(recorded, "q")) == "age"
    assert mesh.hub.opener.open_box(ask(mesh), "q").body == b"ask"


@pytest.mark.parametrize("off_ms", [-(10**12), -172_800_000, -61_000, 61_000, 172_800_000, 10**12])
def test_a_box_that_may_come_at_any_time_is_opened_once_and_says_what_its_stamp_shows(off_ms: int) -> None:
    mesh = Mesh()
    mesh.clock.ms += off_ms
    box = ask(mesh)
    mesh.clock.ms -= off_ms
    reason = "clock" if off_ms > 0 else "age"
    assert refused_as(lambda: mesh.hub.opener.open_box(box, "q")) == reason
    opened = mesh.hub.opener.open_box(box, "q", any_time=True)
    assert (opened.body, opened.stale) == (b"ask", reason)
    assert refused_as(lambda: mesh.hub.opener.open_box(box, "q", any_time=True)) == "replay"


def test_a_nonce_shows_for_a_minute_or_two_that_a_question_is_fresh() -> None:
    nonce = FreshnessNonce()
    at_ms = 5
    first = nonce.current(at_ms)
    assert nonce.proves(first, at_ms + 60_000)
    second = nonce.current(at_ms + 60_001)
    assert second != first
    assert nonce.proves(first, at_ms + 120_000)
    assert not nonce.proves(first, at_ms + 120_002)
    assert not nonce.proves(b"", at_ms)
    assert not nonce.proves(second, at_ms + 900_000)


def test_damaged_windows_count_as_an_unclean_stop() -> None:
    mesh = Mesh()
    for _ in range(5):
        mesh.hub.opener.open_events("d", SECRET, mesh.edge.seal().whole())
    saved = mesh.hub.opener.replay.save()
    rng = random.Random(11)
    for _ in range(VARIANTS):
        place = rng.randrange(len(saved))
        guard = ReplayGuard()
        guard.restore(saved[:place] + bytes([saved[place] ^ 1 << rng.randrange(8)]) + saved[place + 1 :])
        assert guard.guarded
        guard = ReplayGuard()
        guard.restore(saved[:place])
        assert guard.guarded
    guard = ReplayGuard()
    guard.restore(saved)
    assert guard.save() == saved


class Lives:
    """The incarnations of a node."""

    def __init__(self, *, may_restore: bool = False) -> None:
        self.may_restore = may_restore
        self.mesh = Mesh()
        self.keys = self.mesh.edge.keys
        self.book = IncarnationRegistry()

    def start(self, name: bytes, after: bytes, at_ms: int, received_ms: int | None = None) -> StartRecord:
        """Add a start at this time."""
        record = StartRecord.issue(
            self.keys, CLUSTER, name.ljust(8, b"-"), after.ljust(8, b"\0"), first_stamp(at_ms)
        )
        received_ms = at_ms if received_ms is None else received_ms
        parsed = StartRecord.parse(record.raw, cluster=CLUSTER)
        self.book.add_start(parsed, received_ms, wall_ms=received_ms, may_restore=self.may_restore)
        return record

    def reason(self, name: bytes, at_ms: int, now_ms: int | None = None) -> str:
        """Return why a frame of an incarnation is refused, or an empty text."""
        life = name.ljust(8, b"-")
        hlc = first_stamp(at_ms)
        now_ms = at_ms if now_ms is None else now_ms
        try:
            self.book.check(self.keys.tag, life, hlc, now_ms, now_ms)
        except FrameRejected as error:
            self.book.record_stale_frame(self.keys.tag, life, hlc, now_ms)
            return error.reason
        return ""


@pytest.mark.covers("HW21")
def test_an_old_life_is_taken_during_the_overlap_and_refused_after_it() -> None:
    lives = Lives()
    lives.start(b"one", b"", NOW_MS)
    lives.start(b"two", b"one-----", NOW_MS + 1000)
    assert lives.reason(b"one", NOW_MS + 999, NOW_MS + 2000) == ""
    for by in range(VARIANTS):
        assert lives.reason(b"one", NOW_MS + 900, NOW_MS + 1001 + START_OVERLAP_MS + by) == "incarnation"
        assert lives.reason(b"old%d" % by, NOW_MS + by, NOW_MS + 2000) == "incarnation"
    assert lives.reason(b"two", NOW_MS + 5000) == ""
    assert lives.reason(b"new", NOW_MS + 6000) == ""
    assert lives.book.fenced == {}


@pytest.mark.covers("HW21")
def test_the_opener_refuses_frames_of_an_old_life() -> None:
    mesh = Mesh()
    mesh.hub.opener.starts.add_start(
        StartRecord.issue(mesh.edge.keys, CLUSTER, b"newer---", INCARNATION, first_stamp(NOW_MS)), 0
    )
    mesh.edge.sealer = Sealer(mesh.edge.keys, CLUSTER, b"newer---", mesh.edge.keyring)

    def stale(number: int) -> bytes:
        old = Sealer(mesh.edge.keys, CLUSTER, b"old%05d" % number, mesh.edge.keyring)
        mesh.edge.sealer, newest = old, mesh.edge.sealer
        raw = mesh.edge.seal(hlc=(NOW_MS - 1 - number) << 16).whole()
        mesh.edge.sealer = newest
        return raw

    Row(mesh).refuses((stale(number) for number in range(VARIANTS)), "incarnation")
    assert mesh.hub.opener.starts.fenced == {}


@pytest.mark.covers("HK10")
def test_two_starts_after_one_life_fence_both_until_an_operator_decides() -> None:
    lives = Lives()
    lives.start(b"one", b"", NOW_MS)
    lives.start(b"two", b"one-----", NOW_MS + 1000)
    lives.start(b"copy", b"one-----", NOW_MS + 2000)
    assert lives.keys.tag in lives.book.fenced
    for name in (b"two", b"copy"):
        assert lives.reason(name, NOW_MS + 3000) == "incarnation"
    assert lives.book.rivals(lives.keys.tag, b"two-----") == [b"copy----"]
    lives.book.decide(((lives.keys.tag, b"copy----"),))
    assert lives.reason(b"copy", NOW_MS + 3000) == "incarnation"
    assert lives.reason(b"two", NOW_MS + 3000) == ""
    # Its next life is heard before its start is: the record comes with a heartbeat.
    assert lives.reason(b"three", NOW_MS + 4000) == ""
    lives.start(b"three", b"two-----", NOW_MS + 4000)
    assert lives.reason(b"three", NOW_MS + 5000) == ""
    lives.start(b"again", b"copy----", NOW_MS + 6000)
    assert lives.reason(b"again", NOW_MS + 7000) == "incarnation"
    assert lives.reason(b"three", NOW_MS + 7000) == ""
    assert lives.book.fenced == {}


@pytest.mark.covers("HK10")
def test_a_copy_that_began_in_the_place_of_the_life_decided_for_is_refused() -> None:
    lives = Lives()
    lives.start(b"one", b"", NOW_MS)
    lives.start(b"copy", b"one-----", NOW_MS + 1000)
    assert lives.reason(b"one", NOW_MS + 1001) == "incarnation"
    assert lives.book.rivals(lives.keys.tag, b"one-----") == [b"copy----"]
    lives.book.decide(((lives.keys.tag, b"copy----"),))
    assert lives.reason(b"one", NOW_MS + 2000) == ""
    assert lives.reason(b"copy", NOW_MS + 2000) == "incarnation"
    lives.start(b"two", b"one-----", NOW_MS + 3000)
    assert lives.reason(b"two", NOW_MS + 4000) == ""


@pytest.mark.covers("HK10")
def test_a_predecessor_that_goes_on_fences_both() -> None:
    lives = Lives()
    lives.start(b"one", b"", NOW_MS)
    lives.start(b"copy", b"one-----", NOW_MS + 1000)
    assert lives.reason(b"one", NOW_MS + 1001) == "incarnation"
    assert lives.reason(b"copy", NOW_MS + 1002) == "incarnation"
    assert "has replaced it" in lives.book.fenced[lives.keys.tag]


@pytest.mark.covers("HK10")
def test_a_plain_restart_is_never_fenced_however_often() -> None:
    lives = Lives()
    at = NOW_MS
    before = b""
    for number in range(500):
        name = b"life%04d" % number
        lives.start(name, before, at)
        assert lives.reason(name, at + 1) == ""
        at = at + 2
        before = name
    assert lives.book.fenced == {}


DAY_MS = 86_400_000


def restored(at_ms: int) -> Lives:
    """A node whose image was taken after its first life, and is heard a day after its third began."""
    lives = Lives(may_restore=True)
    lives.start(b"one", b"", NOW_MS)
    lives.start(b"two", b"one-----", NOW_MS + 1000)
    lives.start(b"three", b"two-----", NOW_MS + 2000)
    lives.start(b"image", b"one-----", at_ms, received_ms=NOW_MS + DAY_MS)
    return lives


@pytest.mark.parametrize("at_ms", [NOW_MS + DAY_MS, NOW_MS + 1], ids=["right clock", "boot in 1970"])
def test_a_restored_image_replaces_a_life_that_stays_silent(at_ms: int) -> None:
    lives = restored(at_ms)
    later_ms = NOW_MS + 2 * DAY_MS
    assert lives.reason(b"image", later_ms) == ""
    assert lives.reason(b"three", NOW_MS + 3000, later_ms) == "incarnation", "a recorded frame"
    lives.start(b"again", b"one-----", later_ms + 1000)
    assert lives.reason(b"again", later_ms + 2000) == ""
    assert lives.book.fenced == {}


@pytest.mark.covers("HK10")
@pytest.mark.parametrize("winner", [0, 1])
@pytest.mark.parametrize("returning", [b"three---", b"four----"])
def test_both_are_clones_if_the_replaced_life_is_heard_again(returning: bytes, winner: int) -> None:
    lives = restored(NOW_MS + DAY_MS)
    later_ms = NOW_MS + 2 * DAY_MS
    lives.start(b"next", b"image---", later_ms - 1000)
    if returning != b"three---":
        lives.start(returning, b"three---", later_ms)
    copies = (returning, b"next----")
    assert [lives.reason(copy, later_ms + 1) for copy in copies] == ["incarnation"] * 2
    assert lives.book.rivals(lives.keys.tag, copies[winner]) == [copies[1 - winner]]
    lives.book.decide(((lives.keys.tag, copies[1 - winner]),))
    assert lives.reason(copies[winner], later_ms + 2) == ""
    assert lives.reason(copies[1 - winner], later_ms + 2) == "incarnation"


@pytest.mark.parametrize("ahead_ms", [50_000, 2 * DAY_MS, 400 * DAY_MS])
def test_a_life_whose_clock_was_ahead_keeps_no_later_one_out_and_shows_no_clone(ahead_ms: int) -> None:
    lives = Lives()
    # Heard by somebody whose clock was ahead as well, or not far enough behind to refuse it.
    lives.start(b"one", b"", NOW_MS + ahead_ms, received_ms=NOW_MS)
    assert lives.reason(b"one", NOW_MS + ahead_ms, NOW_MS) == ""
    assert lives.reason(b"one", NOW_MS + 10) == "", "its clock was set right while it ran"
    assert lives.reason(b"two", NOW_MS + 20) == "", "its successor speaks before its start was heard of"
    lives.start(b"two", b"one-----", NOW_MS + ahead_ms + 1, received_ms=NOW_MS + 30)
    assert lives.reason(b"two", NOW_MS + 40) == ""
    lives.reason(b"one", NOW_MS + ahead_ms + 5, NOW_MS + 50)
    assert lives.book.fenced == {}
    assert lives.reason(b"one", NOW_MS + 60, NOW_MS + 31 + START_OVERLAP_MS) == "incarnation"


def test_a_life_whose_clock_is_behind_is_heard_where_stamps_count_for_nothing() -> None:
    lives = Lives()
    lives.start(b"one", b"", NOW_MS)
    lives.book.check(lives.keys.tag, b"two-----", None, NOW_MS, NOW_MS)


@pytest.mark.covers("HK12")
def test_a_restored_backup_begins_a_life_of_its_own() -> None:
    """The state is older, but the incarnation is new. So no subkey, and no nonce, is used again."""
    mesh = Mesh()
    first = Header.parse(mesh.edge.seal().whole())
    again = Sealer(mesh.edge.keys, CLUSTER, os.urandom(8), mesh.edge.keyring)
    mesh.edge.sealer = again
    second = Header.parse(mesh.edge.seal().whole())
    assert (first.generation, first.frame_ctr) == (second.generation, second.frame_ctr)
    assert first.incarnation != second.incarnation


@pytest.mark.covers("HK14")
def test_a_broken_random_source_makes_no_key(monkeypatch: pytest.MonkeyPatch) -> None:
    from meshfold_security import KeyStore, NodeKeys

    for broken in (lambda size: bytes(size), lambda size: b"\x07" * size, lambda size: bytes(range(size))):
        monkeypatch.setattr(os, "urandom", broken)
        for make in (NodeKeys.generate, KeyStore.generate):
            with pytest.raises(ConfigError, match="random source"):
                make()


def _in_child(mesh: Mesh) -> list[str]:
    """Check that a forked child cannot use any key."""
    frame = mesh.edge.seal  # bound before the work, as a program would
    done: list[str] = []
    works = (
        frame,
        lambda: mesh.edge.keys.sign(b"d", b"x"),
        lambda: mesh.edge.keys.login_sign(b"x"),
        lambda: mesh.hub.keyring.members_for(0),
        lambda: mesh.hub.keyring.key_for("d", SECRET),
        lambda: mesh.tree.key("d", (), (0,)),
    )
    for work in works:
        try:
            work()
            done.append("worked")
        except KeyMissing as error:
            done.append(str(error))
        except Exception:  # noqa: BLE001 - the parent shows it
            done.append(traceback.format_exc())
    return done


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_forked_child_finds_its_keys_erased() -> None:
    mesh = Mesh()
    mesh.edge.seal()
    reading, writing = os.pipe()
    child = os.fork()
    if child == 0:
        os.write(writing, "\n".join(_in_child(mesh)).encode())
        os._exit(0)
    os.close(writing)
    with os.fdopen(reading) as pipe:
        signed_data = pipe.read().split("\n")
    os.waitpid(child, 0)
    assert len(signed_data) == 6
    assert all("fork" in line for line in signed_data), signed_data
    assert mesh.hub.opener.open_events("d", SECRET, mesh.edge.seal().whole()).payload == b"the payload"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_multiprocessing_child_finds_its_keys_erased() -> None:
    mesh = Mesh()
    context = multiprocessing.get_context("fork")
    queue = context.SimpleQueue()
    child = context.Process(target=lambda: queue.put(_in_child(mesh)))
    child.start()
    signed_data = queue.get()
    child.join()
    assert all("fork" in line for line in signed_data), signed_data


@pytest.mark.covers("HK10")
def test_the_opener_takes_a_signed_word_of_an_ended_life_for_a_clone_and_no_other() -> None:
    mesh = Mesh()
    book = mesh.hub.opener.starts
    tag = mesh.edge.identity.tag
    book.add_start(
        StartRecord.issue(mesh.edge.keys, CLUSTER, b"copy----", INCARNATION, first_stamp(NOW_MS + 1)), 0
    )
    mesh.clock.ms += 100
    raw = mesh.edge.seal().whole()
    forged = raw[:-1] + bytes([raw[-1] ^ 1])
    assert refused_as(lambda: mesh.hub.opener.open_events("d", SECRET, forged)) == "incarnation"
    assert book.fenced == {}
    assert refused_as(lambda: mesh.hub.opener.open_events("d", SECRET, raw)) == "incarnation"
    assert tag in book.fenced
    other = mesh.meta.sealer.seal_box(
        FrameKind.QUERY,
        mesh.hub.identity,
        b"ask",
        hlc=first_stamp(mesh.clock.ms),
        policy_epoch=0,
        subject="q",
    )
    assert mesh.hub.opener.open_box(other, "q").body == b"ask"


def test_a_node_that_begins_life_after_life_makes_a_reader_forget_only_its_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("meshfold_security.replay.WINDOWS_MAX", 400)
    monkeypatch.setattr("meshfold_security.replay.WINDOWS_EACH_MAX", 100)
    guard = ReplayGuard()
    honest = (b"c", b"honest--", b"one-----")
    guard.commit(honest, 7)
    for life in range(1000):
        guard.commit((b"c", b"restless", life.to_bytes(8, "big")), 1)
    again = ReplayGuard()
    again.restore(guard.save())
    for one in (guard, again):
        assert refused_as(partial(one.check, honest, 7)) == "replay"
        restless = b"c", b"restless", (999).to_bytes(8, "big")
        assert refused_as(partial(one.check, restless, 1)) == "replay"
        assert one.fingerprint() == guard.fingerprint()
    # Of many senders, the one that was silent longest is forgotten first.
    for sender in range(1000):
        guard.commit((b"c", sender.to_bytes(8, "big"), bytes(8)), 1)
    guard.check(honest, 7)
    assert len(guard.save()) < 400 * 200
    challenges = Challenges(CLUSTER, b"v" * 32)
    kept = challenges.issue(b"h" * 32, NOW_MS)
    for _ in range(10_000):
        challenges.issue(b"g" * 32, NOW_MS)
    assert kept in challenges._open and len(challenges._open) < 20
