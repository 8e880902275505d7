"""The protocol of links on a simulated path."""

from contextlib import closing
from pathlib import Path

import pytest

from mesh.tests.support.linking import MARKER, End, Simulation, forge
from meshfold.core.errors import StoreUnavailable
from meshfold_core.record_codec import without_level
from meshfold_mesh.durable.offset import SequenceRanges
from meshfold_mesh.protocol.site_names import METADATA
from meshfold_mesh.sites import Budget, LinkRules
from meshfold_mesh.sites.connection.packets import PACKET
from meshfold_mesh.sites.connection.peer_connection import VERSION
from meshfold_mesh.sites.messages import (
    RANGES_MAX,
    STATEMENT,
    Bundle,
    BundleFragment,
    BundleTrailer,
    ChannelOffset,
    ChannelReceipt,
    CompactRetention,
    Message,
    Offer,
    Signed,
)
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_security.tunnel import check_statement, link_id

pytestmark = pytest.mark.slow

SEEDS = [pytest.param(seed, marks=[pytest.mark.slow] if seed else []) for seed in range(3)]


def run_with_faults(sim: Simulation, steps: int, *, backups: bool) -> None:
    rng = sim.rng
    down = 0
    sim.reordering = 0.03
    for _ in range(steps):
        down = rng.choice((2, 40, steps // 8)) if not down and rng.random() < 0.01 else max(0, down - 1)
        sim.loss = 1.0 if down else 0.05
        for end in sim.ends:
            if rng.random() < 0.15:
                end.publish(rng.choice("xy"), rng.randrange(8000, 24_000))
            if rng.random() < (0.02 if backups else 0.002):
                end.restart(from_backup=backups and rng.random() < 0.5)
        sim.step()
        if backups and rng.random() < 0.02:
            end = rng.choice(sim.ends)
            end.db.backup(end.backup)
    sim.settle()


@pytest.mark.soak_variants
@pytest.mark.seeds(SEEDS)
def test_72_hours_of_outages_loss_reordering_and_crashes_deliver_all_once_and_in_order(seed: int) -> None:
    with closing(Simulation(seed, LinkRules(interval_s=60))) as sim:
        run_with_faults(sim, 72 * 60, backups=False)
        assert (sim.a.stored, sim.b.stored) == (sim.b.published, sim.a.published)
        for end in sim.ends:
            totals = end.journal.totals
            original = sum(len(bundle.frames) for bundles in end.published.values() for bundle in bundles)
            assert totals.repair_bytes and not totals.resets
            assert totals.frame_bytes == original
            assert totals.sent_bytes - totals.repair_bytes < 1.1 * original


@pytest.mark.soak_variants
@pytest.mark.seeds(SEEDS)
def test_journals_that_are_lost_or_rolled_back_are_repaired(seed: int) -> None:
    with closing(Simulation(seed, LinkRules())) as sim:
        run_with_faults(sim, 500, backups=True)
        for sender, receiver in (sim.ends, sim.ends[::-1]):
            # Readers skip what is stored twice.
            assert {
                route: list(dict.fromkeys(got)) for route, got in receiver.stored.items()
            } == sender.published


def test_a_sender_that_went_another_way_after_a_rollback_begins_a_new_chain() -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.a.publish("x")
        sim.settle()
        sim.a.db.backup(sim.a.backup)
        sim.a.publish("x")
        sim.settle()
        sim.a.restart(from_backup=True)
        sim.a.published["x"][1] = other = Bundle(1, b"voucher", b"other frames")
        sim.settle()
        assert sim.b.stored["x"][-1] == other
        assert sim.a.journal.totals.resets == sim.b.journal.totals.resets == 1


def test_a_site_of_level_3_counts_as_offline_and_is_named_until_it_is_upgraded() -> None:
    encode = PACKET.encode
    with closing(Simulation(0, LinkRules())) as sim:
        sim.a.publish("x")
        with pytest.MonkeyPatch.context() as level_3:
            level_3.setattr(PACKET, "encode", lambda packet: without_level(encode(packet)))
            sim.step(100)
        assert not sim.b.stored and sim.b.journal.totals.offline
        assert "runs Meshfold 0.4" in sim.b.journal.totals.problems[VERSION]
        sim.settle()
        assert sim.b.stored == sim.a.published and not sim.b.journal.totals.problems


def test_a_slow_path_causes_no_repairs() -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.delay_steps = 12
        for _ in range(100):
            sim.a.publish("x")
            sim.step()
        sim.settle()
        assert sim.a.journal.totals.repair_bytes == 0


def test_the_budget_survives_a_restart_and_keeps_room_for_priority() -> None:
    with closing(
        Simulation(0, LinkRules(priority=("orders.>",), budget=Budget(10**6, 3600), interval_s=10))
    ) as sim:
        for _ in range(120):
            sim.a.publish("bulk", 10_000)
        sim.step(50)
        sim.a.restart()
        sim.a.publish("orders.new")
        sim.step(300)
        assert len(sim.b.stored["orders.new"]) == 1
        assert 75 < len(sim.b.stored["bulk"]) <= 80
        assert sim.a.journal.totals.sent_bytes < 1_000_000
        sim.settle()


def test_a_site_that_stays_away_gets_a_signed_record_of_what_it_missed() -> None:
    with closing(Simulation(0, LinkRules(retention_s=200))) as sim:
        sim.a.publish("x")
        sim.settle()
        sim.loss = 1.0
        sim.step(100)
        assert sim.a.journal.totals.offline
        for _ in range(3):
            sim.a.publish("x")
        sim.step(250)
        sim.a.publish("x")
        sim.settle()
        channel = sim.b.journal.incoming["x"]
        assert sim.b.stored["x"] == sim.a.published["x"][::4]
        assert channel.missed == sim.a.journal.outgoing["x"].missed == 30
        (gap,) = channel.gaps
        offer = STATEMENT.decode(check_statement(link_id(sim.a.card, sim.b.card), sim.a.card, gap.offer))
        assert isinstance(offer, Offer) and (gap.after.events, offer.floor.events) == (10, 40)


@pytest.mark.parametrize("side", [0, 1])
def test_either_side_stops_a_route_at_once_and_the_others_go_on(side: int) -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.a.publish("x")
        sim.settle()
        sim.ends[side].denied.add("x")
        for route in "xxxxxy":
            sim.a.publish(route, 600_000)
        sim.step(30)
        assert (len(sim.b.stored["x"]), len(sim.b.stored["y"])) == (1, 1)
        sim.ends[side].denied.clear()
        sim.settle()
        assert sim.b.stored == sim.a.published


def test_a_relay_reads_and_alters_nothing_in_10000_attempts() -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        rng = sim.rng
        for step in range(200):
            rng.choice(sim.ends).publish("x")
            if step % 50 == 49:
                rng.choice(sim.ends).restart()
            sim.step()
            for _ in range(50):
                # The last messages have not arrived yet.
                real = rng.choice(sim.seen[-4:])
                other = rng.choice(sim.seen)
                forged = forge(rng, real, other)
                victim = rng.choice(sim.ends)
                before = sum(victim.journal.totals.rejected.values())
                victim.endpoint.receive(forged, sim.now)
                assert sum(victim.journal.totals.rejected.values()) == before + 1 or forged in sim.seen
        sim.settle()
        assert (sim.a.stored, sim.b.stored) == (sim.b.published, sim.a.published)
        wire = b"".join(sim.seen)
        assert not any(secret in wire for secret in (MARKER, *sim.a.card[:2], sim.b.card.tunnel_pub))


def test_no_other_key_replaces_the_other_end() -> None:
    with closing(Simulation(0, LinkRules())) as sim, closing(Simulation(1, LinkRules())) as thieves:
        sim.a.publish("x")
        thief: End = thieves.b
        thief.peer = sim.a.card
        thief.restart()
        ends = sim.ends
        sim.ends = (sim.a, thief)
        sim.step(50)
        sim.ends = ends
        assert not thief.stored and sim.a.journal.totals.rejected["member"]
        sim.settle()


@pytest.mark.parametrize(
    "retention",
    [
        CompactRetention(0),
        CompactRetention(float("nan")),
        CompactRetention(1, 2**60),
        CompactRetention(events=0),
    ],
)
def test_an_offer_with_an_impossible_retention_is_rejected(retention: CompactRetention) -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.step(10)
        offer = Offer(bytes(8), 1, "x", False, ChannelOffset(), ChannelOffset(), retention=retention)
        sim.inject(sim.b, Signed(sim.b.tunnel.sign(STATEMENT.encode(offer))))
        sim.step(3)
        assert not sim.a.journal.incoming and sim.a.journal.totals.rejected["decode"] == 1


def test_impossible_statements_of_the_other_end_are_refused() -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.settle()
        sim.a.journal.totals.rejected.clear()
        huge = Offer(bytes(8), 1, "x", False, ChannelOffset(2**62), ChannelOffset())
        tunnel = sim.b.tunnel
        for message in (
            ChannelReceipt(bytes(8), 1, ChannelOffset()),
            Signed(b"short"),
            Signed(tunnel.sign(STATEMENT.encode(huge))),
            [3, 1],
        ):
            sim.inject(sim.b, message)
            sim.step(2)
        assert sim.a.journal.totals.rejected == {"sig": 1, "limit": 1, "decode": 2}
        assert not sim.a.journal.channels


def test_newest_first_sends_the_backlog_backwards() -> None:
    with closing(Simulation(0, LinkRules(newest_first=(">",)))) as sim:
        for _ in range(300):
            sim.a.publish("x")
        sim.settle()
        assert sim.b.stored["x"] == sim.a.published["x"][::-1]


@pytest.mark.soak_variants
@pytest.mark.seeds(SEEDS)
def test_newest_first_on_a_path_that_is_too_slow_delivers_each_once_or_counts_it_as_missed(seed: int) -> None:
    rules = LinkRules(newest_first=(">",), budget=Budget(2500, 1), retention_s=200, retention_bytes=2**20)
    with closing(Simulation(seed, rules)) as sim:
        sim.loss = sim.reordering = 0.03
        for _ in range(250):
            for _ in range(3):
                sim.a.publish("x")
            if sim.rng.random() < 0.01:
                sim.rng.choice(sim.ends).restart()
            sim.step()
            assert all(len(channel.early.numbers.ranges) < RANGES_MAX for channel in sim.b.journal.channels)
        sim.step(200)
        sim.settle()
        stored = sim.b.stored["x"]
        channel = sim.b.journal.incoming["x"]
        assert 200 < len(set(stored)) == len(stored) == 750 - channel.missed // 10
        assert (channel.early.numbers, channel.early.events, channel.early.size_bytes) == (
            SequenceRanges(),
            0,
            0,
        )


def test_metadata_goes_on_when_payloads_have_used_their_part_of_the_budget() -> None:
    with closing(Simulation(0, LinkRules(metadata_first=(">",), budget=Budget(10**6, 86_400)))) as sim:
        for _ in range(50):
            sim.a.publish("x", 50_000)
            sim.a.publish("x" + METADATA, 200)
            sim.step()
        sim.step(5)
        assert (len(sim.b.stored["x"]), len(sim.b.stored["x" + METADATA])) == (15, 50)


def test_the_budget_and_priority_of_the_receiver_hold_for_a_sender_without_any() -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.b.rules = LinkRules(priority=("orders.>",), budget=Budget(10**6, 86_400))
        sim.b.restart()
        for route in ("bulk", "orders.new") * 30:
            sim.a.publish(route, 50_000)
        sim.step(50)
        assert {route: len(got) for route, got in sim.b.stored.items()} == {"orders.new": 19}


def test_a_full_disk_confirms_nothing_that_it_does_not_hold(tmp_path: Path) -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.b.db.execute("PRAGMA max_page_count = 100")

        def fill() -> None:
            for _ in range(100):
                sim.a.publish("x", 20_000)
                sim.step()

        with pytest.raises(StoreUnavailable, match="full"), open_journal(tmp_path / "journal.db"):
            fill()
        sim.b.restart()
        assert 0 < sim.a.journal.outgoing["x"].theirs.bundles <= sim.b.journal.incoming["x"].head.bundles
        sim.b.db.execute("PRAGMA max_page_count = 10000")
        sim.settle()
        assert sim.b.stored == sim.a.published


@pytest.mark.soak_variants
@pytest.mark.parametrize("stores", [True, False])
@pytest.mark.parametrize("newest_first", [(), (">",)])
def test_the_journal_keeps_twice_the_quota_of_a_site_and_loses_nothing(
    newest_first: tuple[str, ...], stores: bool
) -> None:
    with closing(Simulation(0, LinkRules(newest_first=newest_first))) as sim:
        sim.b.quota_bytes = 100_000
        sim.b.stores = stores
        sim.b.restart()
        for route in "wxyz" * 40:
            sim.a.publish(route, 5000)
        for _ in range(60):
            sim.step()
            (held_bytes,) = sim.b.db.execute("SELECT total(length(bundle)) FROM bundles").fetchone()
            assert held_bytes < 210_000
        sim.b.stores = True
        sim.step(100)
        sim.settle()
        for route, published in sim.a.published.items():
            assert sorted(map(published.index, sim.b.stored[route])) == list(range(40))


@pytest.mark.parametrize("size_max", [900, 100])
def test_the_receiver_notices_a_relay_that_passes_only_small_messages(size_max: int) -> None:
    with closing(Simulation(0, LinkRules())) as sim:
        sim.a.publish("x")
        sim.settle()
        sim.size_max = size_max
        journal = sim.b.journal
        sim.a.publish("x")
        sim.step(50)
        assert journal.totals.sender_lagging and not journal.totals.offline
        sim.size_max = 2**20
        sim.settle()
        assert not journal.totals.sender_lagging and not journal.lag_ms(journal.incoming["x"])


@pytest.mark.seeds(SEEDS)
def test_newest_first_keeps_the_chunks_of_a_batch_together(seed: int) -> None:
    with closing(Simulation(seed, LinkRules(newest_first=(">",), budget=Budget(2500, 1)))) as sim:
        sim.loss = 0.1
        sim.reordering = 0.03
        sim.a.run_length = 5
        for _ in range(50):
            for _ in range(4):
                sim.a.publish("x")
            if sim.rng.random() < 0.02:
                sim.rng.choice(sim.ends).restart()
            sim.step()
        sim.step(100)
        sim.settle()
        numbers = [sim.a.published["x"].index(bundle) for bundle in sim.b.stored["x"]]
        incomplete = set[int]()
        assert numbers != sorted(numbers) == list(range(200))
        for run, chunk in (divmod(number, 5) for number in numbers):
            assert (run in incomplete) == (chunk > 0)
            incomplete = incomplete | {run} if chunk < 4 else incomplete - {run}
            # One that overtakes, and one that is next in order.
            assert len(incomplete) <= 2


@pytest.mark.soak_variants
@pytest.mark.seeds(SEEDS)
def test_no_lie_of_the_other_end_breaks_the_journal(seed: int) -> None:
    with closing(Simulation(seed, LinkRules(newest_first=(">",), retention_s=20))) as sim:
        rng = sim.rng
        victim = sim.a
        tunnel = sim.b.tunnel
        victim.publish("x")
        sim.settle()

        def number() -> int:
            return rng.choice((*range(12), 2**60, 2**62))

        def mark() -> ChannelOffset:
            return ChannelOffset(number(), number(), number())

        for serial in range(1, 200):
            ours = victim.journal.outgoing["x"]
            theirs = bytes([serial // 20] * 8)
            early = tuple((number(), number()) for _ in range(rng.randrange(3)))
            asked = victim.endpoint._conversation.senders["x"]._offers.serial
            statements = (
                Offer(
                    theirs,
                    serial,
                    rng.choice("yz"),
                    False,
                    rng.choice((mark(), ChannelOffset(), ChannelOffset())),
                    mark(),
                    number(),
                ),
                ChannelReceipt(
                    ours.id, asked, rng.choice((mark(), ours.floor, ours.head)), number(), early, number()
                ),
            )
            lies: list[Message] = [
                Signed(tunnel.sign(STATEMENT.encode(statement))) for statement in statements
            ]
            lies += [
                BundleFragment(theirs, number(), 0, BundleTrailer(1, 0, (number(), number())), b"?")
                for _ in range(4)
            ]
            lies.append(BundleFragment(theirs, number(), rng.choice((0, 600)), None, bytes(600)))
            sim.inject(sim.b, *lies)
            victim.publish("x")
            sim.step()
            assert all(victim.journal.lag_ms(channel) >= 0 for channel in victim.journal.channels)
        assert victim.stored
        for one in sim.ends:
            one.restart()
        sim.settle()
