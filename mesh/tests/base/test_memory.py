"""The memory limit of a process, and the warning before its consumers outgrow it."""

import os
from pathlib import Path

import pytest

import meshfold as mf
from meshfold.testing import SimulatedMesh
from meshfold_mesh.base.memory import MemoryUse, memory_use
from meshfold_mesh.node.introspection import reporter

MIB = 2**20
PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


@pytest.mark.parametrize(
    ("groups", "files", "limit_bytes"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": MIB, "memory.max": 2 * MIB}, MIB),
        ("1:cpu:/a\n4:memory:/of/the/host", {"memory/memory.limit_in_bytes": MIB}, MIB),
        ("0::/", {"memory.max": "max"}, PAGE_BYTES * os.sysconf("SC_PHYS_PAGES")),
    ],
    ids=["a service", "a container with cgroups v1", "no limit"],
)
def test_the_lowest_limit_counts(
    tmp_path: Path, groups: str, files: dict[str, object], limit_bytes: int
) -> None:
    contents = {f"sys/fs/cgroup/{name}": f"{limit}\n" for name, limit in files.items()}
    for name, text in {**contents, "proc/self/cgroup": groups, "proc/self/statm": "90 30 10 1 0 9 0"}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert memory_use(tmp_path) == (20 * PAGE_BYTES, limit_bytes)


def test_another_system_has_no_figures(tmp_path: Path) -> None:
    assert memory_use(tmp_path) is None


async def test_a_node_with_consumers_warns_at_three_quarters_of_its_memory(
    simulated_mesh: SimulatedMesh, monkeypatch: pytest.MonkeyPatch
) -> None:
    node = await simulated_mesh.start("office")

    async def warnings(used_mib: int) -> list[str]:
        monkeypatch.setattr(reporter, "memory_use", lambda: MemoryUse(used_mib * MIB, 512 * MIB))
        problems = (await node.diagnostics.report()).problems
        return [problem.text for problem in problems if problem.subject == "memory"]

    assert await warnings(500) == []
    node.on(mf.route("office/line/count", int, retention="7d"), name="table")(list[int]().append)
    assert await warnings(383) == []
    assert await warnings(384) == ["office uses 384 of its 512 MiB of memory"]
