"""The readings of a source that have ids: repeats, corrections, and ids that begin again."""

import pytest

import meshfold as mf
from meshfold.connectors import FileSource, Reading
from meshfold.testing import SimulatedSource
from meshfold_mesh.connectors.side_routes import refused_route

pytestmark = pytest.mark.slow

GRAMS = mf.route("gateway/line/grams", int, retention="30d")
SECOND = 10**9
AT = 1_893_456_000 * SECOND - 3600 * SECOND


class Scale:
    def __init__(self, mesh, *, replays=False, id_scope="time", **options):
        self.mesh = mesh
        self.source = SimulatedSource()
        self._settings = replays, id_scope, options

    async def app(self, node, stop):
        replays, id_scope, options = self._settings
        connector = self.source.connector(replays=replays)
        connector.id_scope = id_scope
        self.bridge = node.source("scale", connector, into=GRAMS, **options)

    async def send(self, *readings):
        """Send readings as (id, second, grams), and return the content of the route."""
        await self.mesh.advance(2)
        for own_id, second, grams in readings:
            time = None if second is None else AT + second * SECOND
            self.source.send(Reading(grams, key="flour", time=time, id=own_id))
        await self.mesh.advance(5)
        return (await self.mesh.node("hub").history(GRAMS)).values


async def test_a_file_corrects_a_row_and_the_first_file_does_not_undo_that(simulated_mesh, tmp_path):
    async def app(node, stop):
        fields = {"key": "meter", "id": "at", "time": "at", "value": "wh"}
        node.source(
            "logger", FileSource(str(tmp_path), pattern="*.csv", format="csv", fields=fields), into=GRAMS
        )

    async def upload(name, rows):
        (tmp_path / name).write_text(f"meter,at,wh\n{rows}")
        await simulated_mesh.advance(10)
        return (await simulated_mesh.node("gateway").history(GRAMS)).values

    await simulated_mesh.start(("gateway", app))
    first = "m1,2029-12-30T10:00:00Z,429\nm1,2029-12-30T10:30:00Z,400\n"
    assert await upload("a.csv", first) == [429, 400]
    assert await upload("b.csv", "m1,2029-12-30T10:00:00Z,5429\n") == [5429, 400]
    await simulated_mesh.restart("gateway")
    assert await upload("c.csv", first) == [5429, 400]


@pytest.mark.parametrize("ids_max", [1, 100_000])
async def test_a_device_that_restarts_its_ids_loses_no_reading(simulated_mesh, ids_max):
    scale = Scale(simulated_mesh, ids_max=ids_max)
    await simulated_mesh.start(("gateway", scale.app))
    assert await scale.send((1, 1, 101), (2, 2, 102), (2, 2, 102), (2, 2, 202), (3, 3, 103)) == [
        101,
        202,
        103,
    ]
    assert await scale.send((1, 4, 104), (2, 5, 105)) == [101, 202, 103, 104, 105]
    assert await scale.send((2, 2, 102), (3, 3, 303)) == [101, 202, 303, 104, 105]
    counters = scale.bridge.counters
    assert (counters["published"], counters["corrected"], counters["repeated"]) == (7, 2, 2)
    await simulated_mesh.node("gateway").withdraw(GRAMS, id=1, key="flour", time=AT + SECOND)
    assert await scale.send((1, 1, 101), (7, None, 1), (7, None, 1), (7, None, 2)) == [
        202,
        303,
        104,
        105,
        1,
        2,
    ]


async def test_an_invalid_reading_is_refused_once_and_its_valid_version_is_published(simulated_mesh):
    scale = Scale(simulated_mesh)
    gateway = await simulated_mesh.start(("gateway", scale.app))
    assert await scale.send((1, 1, "heavy"), (1, 1, "heavy"), (1, 1, 101), (1, 1, "light")) == [101]
    assert len(await gateway.history(refused_route(GRAMS))) == 2


async def test_the_id_alone_identifies_a_record(simulated_mesh):
    api = Scale(simulated_mesh, id_scope="record")
    gateway = await simulated_mesh.start(("gateway", api.app))
    assert await api.send((1, 1, 101), (1, 2, 101), (2, None, 102)) == [101, 102]
    assert await api.send((1, 3, 201), (2, None, 202), (1, 1, 101), (2, None, 102)) == [201, 202]
    assert (await gateway.history(GRAMS))[0].time == AT + 3 * SECOND


async def test_a_successor_drops_repeats_and_keeps_corrections_and_restarted_ids(simulated_mesh):
    scale = Scale(simulated_mesh, replays=True)
    await simulated_mesh.start(("gateway", scale.app))
    assert await scale.send((1, 1, 101), (2, 2, 102), (3, None, 103)) == [101, 102, 103]
    await simulated_mesh.replace("gateway")
    assert await scale.send((1, 1, 201), (2, 3, 104)) == [201, 102, 104, 103]
    assert (scale.bridge.counters["published"], scale.bridge.counters["repeated"]) == (2, 3)


async def test_the_ids_from_before_the_upgrade_still_count(simulated_mesh):
    scale = Scale(simulated_mesh)
    me = (await simulated_mesh.start(("gateway", scale.app)))._running().me
    me.format_level = 4
    assert await scale.send((1, 1, 101), (2, 2, 102), (2, 2, 202), (3, None, 103)) == [101, 102, 103]
    assert me.format_level == 4
    await simulated_mesh.restart("gateway")
    assert await scale.send((1, 1, 101), (2, 2, 202), (3, None, 103), (1, 4, 104)) == [101, 202, 104, 103]
