"""What `meshfold status --checks` has found, for tests of single checks."""

from meshfold.core.errors import TransportTimeout
from meshfold_ops.cli.mesh_checks import MeshState
from meshfold_ops.cli.store_check import StoreState

NOBODY_ANSWERS = MeshState(
    server={},
    max_payload_bytes=0,
    fenced=True,
    reports={},
    problems=[],
    queried_ms=(0, 0),
    plaintext=[],
    login_faults=(),
    voters=[],
    clock_offsets={},
    store=StoreState(TransportTimeout("no voter answers")),
)
