"""Five edges behind shaped lines, with real processes.

MESHFOLD_TEST_EDGES_S sets for how many seconds they publish.

It needs unshare, iproute2 and /dev/net/tun.
"""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

SECONDS = int(os.environ.get("MESHFOLD_TEST_EDGES_S", "600"))


@pytest.mark.deploy
@pytest.mark.timeout(2 * SECONDS + 600)
def test_five_edges_replicate_with_equal_digests_while_the_centres_process_is_killed(tmp_path: Path) -> None:
    command = ["unshare", "-rn", sys.executable, "-m", "integration.five_edges", str(SECONDS), str(tmp_path)]
    done = subprocess.run(command, cwd=Path(__file__).parents[1], stdout=subprocess.PIPE, check=True)
    result = json.loads(done.stdout)
    assert result["read"] == result["published"]
    assert [edge["events"] for edge in result["read"].values()] == [SECONDS] * 5
    assert result["kills"] >= max(1, SECONDS // 120)
