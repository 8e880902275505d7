"""Calls whose messages are any JSON object, for tests that send or answer what no declared call would."""

from typing import Any

from meshfold_mesh.protocol.access import Access
from meshfold_mesh.protocol.call import Call


def raw_call(name: str, *, about_routes: bool = False) -> Call[dict[str, Any], dict[str, Any]]:
    return Call(
        name,
        dict,
        dict,
        answered_by="node",
        access=Access(scope="That of the handler of the test"),
        timeout_s=30.0,
        repeatable=True,
        changes_mesh=False,
        about_routes=about_routes,
    )
