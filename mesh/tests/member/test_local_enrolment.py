"""Nodes that enrol beside the authority."""

import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest

from meshfold_mesh.member.enrolment import enrol_locally
from meshfold_mesh.node.local_mesh import LocalMesh

COMMANDS = 8


@pytest.mark.real_server("blocking calls in real threads")
def test_commands_that_start_together_in_a_new_mesh_get_the_same_identity_and_grant(mesh: LocalMesh) -> None:
    together = threading.Barrier(COMMANDS)

    def enrol(_: int) -> tuple[bytes, ...]:
        assert mesh.context is not None
        together.wait()
        enrolment = enrol_locally(mesh.context, "operator", time.time_ns() // 1_000_000)
        return enrolment.identity.raw, *(grant.raw for grant in enrolment.grants)

    with ThreadPoolExecutor(COMMANDS) as pool:
        assert len(set(pool.map(enrol, range(COMMANDS)))) == 1
