"""What a member logs when the voters go and come: one line each."""

import pytest

from mesh.tests.support.node_parts import parts_of
from mesh.tests.support.waiting import until
from meshfold_mesh.node.local_mesh import LocalMesh

pytestmark = pytest.mark.slow


async def test_a_member_says_once_that_the_only_voter_is_away_and_once_that_it_is_back(
    mesh: LocalMesh, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshfold_mesh.presence.voter_watch.CHECK_S", 0.01)

    def said() -> list[str]:
        return [
            one.getMessage()
            for one in caplog.records
            if one.name == "meshfold.mesh" and "hear" in one.getMessage()
        ]

    hub = mesh.node("hub")
    await hub.__aenter__()
    async with mesh.node("edge") as edge:
        await until(lambda: parts_of(edge).trust.directory.alive(parts_of(hub).me.identity.tag))
        await hub.__aexit__(None, None, None)
        await until(lambda: bool(said()))
        async with mesh.node("hub"):
            await until(lambda: len(said()) > 1)
            away, back = said()
            assert away.startswith("edge does not hear the voter hub") and back.startswith(
                "edge hears the voters again"
            )
