"""`meshfold route publish` on durable routes, `meshfold call` and `meshfold token`."""

import json

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh

pytestmark = pytest.mark.slow


async def test_a_command_stores_valid_values_and_keeps_the_retention(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    counts = mf.route("kiln/line/counts", list[int], retention="1h")
    kiln = await mesh.start("kiln")
    await kiln.publish(counts, [1], until="broker")
    assert "publishes" in (await mesh.command("route publish kiln/line/counts [0]", check=False)).err
    await mesh.command("grant issue operator kiln/> --action publishes")
    await mesh.command("route publish kiln/line/counts [2] --key a")
    assert "Expected `int`" in (await mesh.command("route publish kiln/line/counts [2.5]", check=False)).err
    assert [(event.key, event.value) for event in await kiln.history(counts)] == [(None, [1]), ("a", [2])]
    assert (
        json.loads((await mesh.command("route show kiln/line/counts --json")).out)["retention"]["age_s"]
        == 3600
    )


async def test_a_value_with_a_time_holds_no_window_back(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    used, totals = (mf.route(f"kiln/line/{name}", int, retention="1d") for name in ("used", "totals"))
    kiln = await mesh.start("kiln")
    kiln.pipe(used).tumbling_window("1m", aggregate=mf.sum_()).into(totals)
    first = await kiln.publish(used, 1, until="broker")
    await mesh.command("grant issue operator kiln/> --action publishes")
    await mesh.command("route publish kiln/line/used 2 --time 0s")
    await mesh.command("route publish kiln/line/used 4 --key old --time 2020-03-02T08:00+01:00")
    for invalid in ("2020-03-02T08:00", "soon", "9999-01-01"):
        assert (
            "--time"
            in (await mesh.command(f"route publish kiln/line/used 8 --time {invalid}", check=False)).err
        )
    await mesh.advance("3m")
    assert [event.time for event in await kiln.history(used, key="old")] == [1_583_132_400 * 10**9]
    results = [event for event in await kiln.history(totals, since=first.time) if not event.provisional]
    assert sum(event.value for event in results) == 3


async def test_a_command_calls_a_function(simulated_mesh: SimulatedMesh) -> None:
    mesh = simulated_mesh
    await (
        (await mesh.start("math")).serve(mf.call("math/numbers/inverse", int, float))(lambda x: 1 / x).ready()
    )
    await mesh.command("grant issue operator math/> --action calls")
    assert (await mesh.command("call math/numbers/inverse 4")).out == "0.25\n"
    assert "ZeroDivisionError" in (await mesh.command("call math/numbers/inverse 0", check=False)).err
    assert (await mesh.command("call math/numbers/inverse 2 --json")).json["value"] == 0.5


async def test_a_token_is_listed_without_its_secret_until_it_is_revoked(
    simulated_mesh: SimulatedMesh,
) -> None:
    mesh = simulated_mesh
    secret = (await mesh.command("token create billing --json")).json["token"]
    listed = await mesh.command("token ls --json")
    assert [token["name"] for token in listed.json["tokens"]] == ["billing"] and secret not in listed.out
    assert (await mesh.command("token revoke billing --json")).json["name"] == "billing"
    assert (await mesh.command("token ls --json")).json["tokens"] == []
