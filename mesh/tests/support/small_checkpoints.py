"""Lowers the limits of steps and checkpoints, so that a small state behaves like a very large one."""

import contextlib
from collections.abc import Generator
from unittest.mock import patch

from meshfold_core.operators import savepoints
from meshfold_mesh.consumers.checkpoints import disk, round_schedule
from meshfold_mesh.consumers.failover import changelog


@contextlib.contextmanager
def small_checkpoints(seed: int) -> Generator[None]:
    """For an odd seed, let windows pause after a few results, and let most commits be within a round."""
    limits = (
        (savepoints, "STEP_RESULTS", 1 + seed % 7),
        (round_schedule, "BURST_BYTES", 1024),
        (changelog, "PAUSE_BYTES", 8192),
        (disk, "PAUSE_BYTES", 4096),
    )
    with contextlib.ExitStack() as patches:
        for module, name, value in limits if seed % 2 else ():
            patches.enter_context(patch.object(module, name, value))
        yield
