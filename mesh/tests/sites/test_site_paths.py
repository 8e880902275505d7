"""Links over other paths and machines than the usual ones, and under attack."""

import asyncio
import contextlib
import json
import random
import shutil
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from mesh.tests.support.brokers import NatsBroker
from mesh.tests.support.linking import (
    MARKER,
    RULES,
    arrivals,
    broker_client,
    connect,
    declare,
    end,
    folder_of,
    forge,
    pair,
    relay_server,
    site,
    table_of,
)
from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.separate_folders import founded
from mesh.tests.support.storing import (
    BLOBS,
    COUNTS,
    collect,
    disable_clock_reports,
    eventually,
    restart_server,
    store,
    values,
)
from mesh.tests.support.waiting import WAIT_S
from meshfold.core.ports import Message
from meshfold.mesh import Node
from meshfold_connectors.conformance.peers import ServerProcess
from meshfold_mesh import sites
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.links import LINK_INVITE, LINK_JOIN, InviteSites, JoinSite
from meshfold_mesh.protocol.rules import RULES_APPLY, RulesText
from meshfold_mesh.protocol.store_check import CheckResponse
from meshfold_mesh.sites.connection.relay_connection import SUBJECTS_DENIED
from meshfold_mesh.sites.receiving.importer import ChannelImporter
from meshfold_mesh.sites.state.journal import open_journal
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import Permissions
from meshfold_mesh.voter.store.ledger.ledger import Ledger

pytestmark = pytest.mark.slow
FROM_OSLO = COUNTS.at_site("oslo")


def free_addresses(count: int) -> list[str]:
    return [f"127.0.0.1:{ServerProcess.free_port()}" for _ in range(count)]


async def test_a_link_works_through_a_leaf_node_and_a_gateway(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    leaves, east, west = free_addresses(3)
    gateways = [{"name": "east", "url": f"nats://{east}"}, {"name": "west", "url": f"nats://{west}"}]
    system: dict[str, Any] = {"accounts": {"SYS": {}}, "system_account": "SYS"}
    configs = {
        "west": system | {"gateway": {"name": "west", "listen": west, "gateways": gateways}},
        "east": system
        | {
            "gateway": {"name": "east", "listen": east, "gateways": gateways},
            "leafnodes": {"listen": leaves},
        },
        "leaf": {"leafnodes": {"remotes": [{"url": f"nats://{leaves}"}]}},
    }
    with contextlib.ExitStack() as stack:
        urls: dict[str, str] = {}
        for name, config in configs.items():
            (tmp_path / name).write_text(json.dumps(config, indent=1))
            urls[name] = stack.enter_context(relay_server(tmp_path, "-c", str(tmp_path / name)))
        async with (
            site(tmp_path, "oslo") as oslo,
            site(tmp_path, "bergen") as bergen,
            oslo.node("edge") as edge,
        ):
            await connect(oslo, bergen, urls["west"])
            await declare(bergen, "oslo", table_of(RULES, relay=urls["leaf"]))
            async with end(oslo), end(bergen):
                await store(edge, shared := edge.bridge.share(COUNTS), [1])
                await shared.reached("replicated", WAIT_S)
                assert values(await arrivals(bergen, 1)) == [1]


async def test_a_direct_link_needs_no_relay_and_its_readers_count_what_a_site_missed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    (address,) = free_addresses(1)
    async with (
        pair(tmp_path, f"nats://{address}") as (oslo, bergen),
        oslo.node("edge") as edge,
        bergen.node("reader") as reader,
    ):
        shared = edge.bridge.share(COUNTS)
        folder = folder_of(oslo, bergen)
        await declare(bergen, "oslo", table_of(RULES, listen=address))
        events = collect(reader, FROM_OSLO)
        bridge = reader.bridge.read(FROM_OSLO)
        async with end(oslo):
            async with end(bergen):
                await store(edge, shared, [1])
                await shared.reached("replicated", WAIT_S)
            await store(edge, shared, [2, 3])
            await eventually(lambda: sites.status(folder).routes[0].backlog == 2)
        with open_journal(folder.journal) as journal:
            journal.prune(journal.outgoing[COUNTS.address], 2**60, RULES.retention_bytes)
            journal.commit()
        async with end(oslo), end(bergen):
            await store(edge, shared, [4])
            await eventually(lambda: values(events) == [1, 4])
        assert bridge.counters["dropped"] == {"site_expired": 2}


async def test_an_end_says_what_its_login_at_the_relay_lacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    relay = NatsBroker(tmp_path / "nats")
    right = ("mflink.>",)
    wrong = ("other.>",)

    async def reports(login: Login | None, problem: str) -> None:
        async with end(oslo, login=login):
            await eventually(
                lambda: problem in sites.status(folder_of(oslo, bergen)).problems.get("relay", "")
            )

    try:
        async with pair(tmp_path, relay.server.url) as (oslo, bergen):
            await reports(relay.login("end", Permissions(pub=wrong, sub=right)), SUBJECTS_DENIED)
            await reports(None, "MESHFOLD_RELAY_CREDS")
            await reports(relay.login("end", Permissions(pub=right, sub=wrong)), SUBJECTS_DENIED)
            login = relay.login("end", Permissions(pub=right, sub=right))
            async with end(oslo, login=login), end(bergen, login=login):
                await eventually(lambda: sites.status(folder_of(oslo, bergen)).state == "current")
    finally:
        relay.stop()


async def test_a_token_cannot_lead_the_password_to_another_relay(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("MESHFOLD_CONTEXTS", str(tmp_path / "contexts"))
    login = Login(user="bergen", password=MARKER.decode())
    options = ("--user", "bergen", "--pass", MARKER.decode())
    with relay_server(tmp_path, *options) as ours, relay_server(tmp_path, *options) as theirs:
        async with pair(tmp_path, ours) as (oslo, bergen), site(tmp_path, "molde") as molde:
            to_oslo = partial(sites.status, folder_of(bergen, oslo))
            to_molde = partial(sites.status, folder_of(bergen, molde))
            async with end(oslo, login=login), end(bergen, login=login):
                await eventually(lambda: to_oslo().state == "current")
            await connect(molde, bergen, theirs)
            async with end(oslo, login=login), end(bergen, login=login):
                await eventually(lambda: "[links.molde]" in to_molde().problems.get("relay", ""))
                await eventually(lambda: "[links.oslo]" in to_oslo().problems.get("relay", ""))
                await declare(bergen, "oslo", table_of(RULES, relay=ours))
                await eventually(lambda: to_oslo().state == "current" and not to_oslo().problems)
                assert "[links.molde]" in to_molde().problems.get("relay", "")


async def test_an_end_runs_on_a_joined_node_and_every_voter_opens_its_vouchers(
    tmp_path: Path, relay: str
) -> None:
    async with (
        founded(tmp_path, "hub", "v2", "v3") as plant,
        site(tmp_path, "bergen") as bergen,
        asyncio.TaskGroup() as tasks,
    ):
        await plant.join("link-1", "edge")
        edge = plant.nodes["edge"]
        await declare(bergen, "oslo", table_of(RULES))
        async with Node("operator", plant.context("hub")) as inviting, bergen.node("operator") as joining:
            await inviting.admin.query(
                RULES_APPLY, RulesText("[links.bergen]\n" + table_of(RULES, relay=relay))
            )
            made = await inviting.admin.query(LINK_INVITE, InviteSites("bergen", "oslo"))
            await joining.admin.query(LINK_JOIN, JoinSite(made.token, "bergen"))
        async with bergen.node("link-1") as theirs, bergen.node("edge") as producer:
            ends = [tasks.create_task(end.admin.run_links()) for end in (plant.nodes["link-1"], theirs)]
            await store(edge, edge.bridge.share(COUNTS), [1])
            assert values(await arrivals(bergen, 1)) == [1]
            await plant.stop("hub")
            await store(producer, producer.bridge.share(COUNTS), [2])
            events = collect(edge, COUNTS.at_site("bergen"))
            edge.bridge.read(COUNTS.at_site("bergen"))
            await eventually(lambda: values(events) == [2])
            for task in ends:
                task.cancel()
            await asyncio.wait(ends)


async def damage(broker: NatsTransport, how: str) -> None:
    """Have the stream `deleted`, `recreated`, or `rolled back` by one entry."""

    async def call(what: str, **body: Any) -> Any:
        answer = json.loads(
            (await broker.request(f"$JS.API.STREAM.{what}", json.dumps(body).encode(), timeout_s=WAIT_S)).data
        )
        assert "error" not in answer or what.startswith("CREATE"), "the voters may create one first"
        return answer

    (name,) = (await call("NAMES"))["streams"]
    config = (await call(f"INFO.{name}"))["config"]
    if how == "rolled back":
        last = await call(f"MSG.GET.{name}", last_by_subj=config["subjects"][0])
        await call(f"MSG.DELETE.{name}", seq=last["message"]["seq"])
    else:
        await call(f"DELETE.{name}")
    if how == "recreated":
        await call(f"CREATE.{name}", **config)


async def test_a_deleted_recreated_or_rolled_back_stream_is_found_within_two_intervals(
    tmp_path: Path, relay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Intervals are counted, not timed. The first one may have begun before the loss."""
    losses = list[int]()
    check = ChannelImporter.check

    def once_in_each_interval(
        importer: ChannelImporter, asked: list[tuple[int, bytes]], checked: CheckResponse
    ) -> None:
        check(importer, asked, checked)
        losses.append(
            importer._journal.totals.refills + (importer._channel.cursor.decode() not in checked.streams)
        )

    def stored(refills: int) -> bool:
        with open_journal(folder_of(bergen, oslo).journal) as journal:
            return journal.totals.refills >= refills and any(channel.done for channel in journal.channels)

    async def after_two_intervals() -> int:
        losses.clear()
        await eventually(lambda: len(losses) >= 2)
        return losses[1]

    async def lose(how: str) -> None:
        before = await after_two_intervals()
        await eventually(lambda: stored(before))
        await damage(broker, how)
        assert await after_two_intervals() > before, how
        await eventually(lambda: stored(losses[-1]))
        assert values(await arrivals(bergen, 1)) == [1]

    async def count_nothing(*_: object) -> None:
        pass

    monkeypatch.setattr(ChannelImporter, "check", once_in_each_interval)
    async with (
        pair(tmp_path, relay) as (oslo, bergen),
        oslo.node("edge") as edge,
        end(oslo),
        end(bergen),
    ):
        broker = await broker_client(bergen)
        try:
            await store(edge, edge.bridge.share(COUNTS), [1])
            await arrivals(bergen, 1)
            assert await after_two_intervals() == 0
            for how in ("rolled back", "recreated"):
                await lose(how)
            # The same holds for entries that are lost before the voter has counted them.
            monkeypatch.setattr(Ledger, "count", count_nothing)
            for how in ("deleted", "recreated", "rolled back"):
                await lose(how)
        finally:
            await broker.close()


async def test_entries_that_are_lost_before_a_voter_has_counted_them_are_stored_again(
    tmp_path: Path, relay: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """As after a power failure: the journal is on the disk, and the broker's last writes are not."""
    disable_clock_reports(monkeypatch)
    async with (
        site(tmp_path, "oslo") as oslo,
        oslo.node("edge") as edge,
        contextlib.AsyncExitStack() as stack,
    ):
        bergen = stack.enter_context(LocalMesh(tmp_path / "bergen", name="bergen"))
        shared = edge.bridge.share(COUNTS)
        backup = tmp_path / "backup"

        def restore(folder: Path) -> None:
            shutil.rmtree(folder)
            backup.rename(folder)

        def stored() -> int:
            with open_journal(folder_of(bergen, oslo).journal) as journal:
                return journal.incoming[COUNTS.address].done

        voter = await stack.enter_async_context(contextlib.AsyncExitStack())
        await voter.enter_async_context(bergen.node("hub"))
        await connect(oslo, bergen, relay)
        async with end(oslo), end(bergen):
            await store(edge, shared, [1])
            await arrivals(bergen, 1)
            await voter.aclose()
            restart_server(bergen, lambda folder: shutil.copytree(folder, backup))
            await store(edge, shared, [2])
            await eventually(lambda: stored() == 2)
        restart_server(bergen, restore)
        async with bergen.node("hub"), end(bergen):
            assert values(await arrivals(bergen, 2)) == [1, 2]


async def test_the_relay_and_both_brokers_read_and_alter_nothing_in_10000_attempts(
    tmp_path: Path, relay: str
) -> None:
    """The attacker sees every message and file of the three servers,
    and writes to every subject and into both streams.
    """
    rng = random.Random(0)
    forged = set[bytes]()
    async with pair(tmp_path, relay) as meshes, contextlib.AsyncExitStack() as stack:
        clients = [
            NatsTransport(relay, name="attacker", inbox_prefix="attacker"),
            *[await broker_client(one) for one in meshes],
        ]
        await clients[0].connect()
        seen: list[list[Message]] = [[], [], []]
        for client, messages in zip(clients, seen, strict=True):
            stack.push_async_callback(client.close)
            await client.subscribe(">", messages.append)
        edges, readers = [
            [await stack.enter_async_context(one.node(name)) for one in meshes] for name in ("edge", "reader")
        ]
        sent = [collect(node, BLOBS) for node in edges]
        got = [
            collect(node, BLOBS.at_site(mesh.name)) for node, mesh in zip(readers[::-1], meshes, strict=True)
        ]
        for reader, (mesh, other) in zip(readers, (meshes, meshes[::-1]), strict=True):
            await stack.enter_async_context(end(mesh))
            reader.bridge.read(BLOBS.at_site(other.name))
        for attack in (True,) * 5 + (False,):
            for edge in edges:
                await store(
                    edge,
                    edge.bridge.share(BLOBS),
                    [MARKER + rng.randbytes(8)],
                    MARKER.decode(),
                )
            await eventually(lambda: all(len(events) >= len(sent[0]) for events in got))
            real = [
                [one for one in some if one.data and one.data not in forged and one.subject[0] != "$"]
                for some in seen
            ]
            for number in range(2000 * attack):
                target = rng.choice(real[number % 3])
                second = rng.choice(rng.choice(real))
                forged.add(data := forge(rng, target.data, second.data))
                await clients[number % 3].publish(target.subject, data, headers=target.headers)
                await asyncio.sleep(0)
        for published, arrived in zip(sent, got, strict=True):
            for field in ("producer", "incarnation", "seq", "value", "time", "key"):
                assert [getattr(one, field) for one in arrived] == [getattr(one, field) for one in published]
        assert all(parts_of(reader).diagnostics.refusals.rejected for reader in readers)
        assert sites.status(folder_of(*meshes)).rejected
        files = [path.read_bytes() for mesh in meshes for path in mesh.state_dir.glob("server/**/*.blk")]
        known = b"".join((*files, *(one.data for some in seen for one in some)))
        keys = [
            parts_of(edge).sealing.keyring.key_for(key_class, BLOBS.addr)[0]
            for edge in edges
            for key_class in "md"
        ]
        assert files and not any(secret in known for secret in (MARKER, *keys))
