"""Rules that hold for every declared call."""

from collections import Counter
from collections.abc import Iterator

import pytest
from msgspec import inspect, structs

from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import ConfigError, FrameRejected
from meshfold_mesh.node.local_mesh import LocalMesh
from meshfold_mesh.protocol.call import NOTHING, Call, ChangeRequest, Empty, Record
from meshfold_mesh.protocol.grants import GRANT_LIST, GRANT_REVOKE
from tools.call_table import declared

pytestmark = pytest.mark.slow

CALLS = declared()
#: Only the end of a link answers these.
OF_LINKS = {"site_why", "site_write", "site_payload", "link_show"}


def structs_in(info: object, seen: set[type]) -> Iterator[inspect.StructType]:
    """The struct types that a message can contain."""
    if isinstance(info, inspect.StructType):
        if info.cls in seen:
            return
        seen.add(info.cls)
        yield info
    if isinstance(info, (inspect.Type, inspect.Field, tuple)):
        for part in info if isinstance(info, tuple) else structs.astuple(info):
            yield from structs_in(part, seen)


def refusing(kind: type) -> dict[str, bool]:
    """Whether each part of a message refuses unknown fields."""
    parts = structs_in(inspect.type_info(kind), set())
    return {part.cls.__name__: part.forbid_unknown_fields for part in parts}


def test_no_two_calls_have_the_same_name() -> None:
    assert GRANT_LIST in CALLS
    assert [name for name, count in Counter(call.name for call in CALLS).items() if count > 1] == []


def test_only_requests_that_change_the_mesh_refuse_unknown_fields_in_any_of_their_parts() -> None:
    for call in CALLS:
        request = refusing(call.request)
        assert request == dict.fromkeys(request, call.changes_mesh), call.name
        answer = refusing(call.answer)
        assert answer == dict.fromkeys(answer, False), call.name


def test_a_malformed_request_or_answer_is_refused() -> None:
    for call in CALLS:
        for data in (b"", b"7", b'{"\xff', b'{"deep":' + b"[" * 100_000):
            with pytest.raises(FrameRejected, match="invalid `call.*request`"):
                call.decode_request(data)
            with pytest.raises(FrameRejected, match="edge sent an invalid response"):
                call.decode_response(data, "edge")


def test_a_call_with_the_wrong_rule_for_unknown_fields_cannot_be_declared() -> None:
    for request, answer, changes_mesh in (
        (Record, Record, True),
        (ChangeRequest, Record, False),
        (ChangeRequest, ChangeRequest, True),
    ):
        with pytest.raises(TypeError, match="must be a"):
            Call(
                "new",
                request,
                answer,
                answered_by="node",
                access=GRANT_LIST.access,
                timeout_s=1,
                repeatable=True,
                changes_mesh=changes_mesh,
            )


async def test_each_call_is_served_by_the_nodes_that_it_names(mesh: LocalMesh) -> None:
    async with mesh.node("hub") as hub, mesh.node("edge") as edge:
        for node in (hub, edge):
            # These parts are made when they are first used.
            assert parts_of(node).store.routes and parts_of(node).consumer_runtime.queues
            assert parts_of(node).consumer_runtime.consumers
        at_voter = {served.call for served in parts_of(hub).responder._served.values()}
        at_member = {served.call for served in parts_of(edge).responder._served.values()}
    expected = {call for call in CALLS if call.name not in OF_LINKS}
    assert {call.name for call in at_voter ^ expected} == set()
    assert {
        call.name for call in at_member ^ {call for call in expected if call.answered_by == "node"}
    } == set()


class NewerRequest(Record, frozen=True):
    """A request of a later version."""

    id: str = "00" * 32
    only_if: str = "unused"


async def test_a_node_of_a_later_version_is_understood_unless_it_changes_the_mesh(mesh: LocalMesh) -> None:
    def newer(name: str) -> Call[NewerRequest, Empty]:
        return Call(
            name,
            NewerRequest,
            Empty,
            answered_by="leader",
            access=GRANT_LIST.access,
            timeout_s=30,
            repeatable=True,
            changes_mesh=False,
        )

    async with mesh.node("hub") as hub, mesh.node("operator") as operator:
        # The answer has more fields than `Empty`, too.
        assert await operator.admin.query(newer(GRANT_LIST.name), NewerRequest()) == NOTHING
        with pytest.raises(FrameRejected, match="unknown field `only_if`"):
            await operator.admin.query(newer(GRANT_REVOKE.name), NewerRequest())
        assert parts_of(hub).diagnostics.refusals.rejected["format"] == 1
        with pytest.raises(ConfigError, match="unknown query 'later'") as unknown:
            await operator.admin.query(newer("later"), NewerRequest())
        assert unknown.value.item == "query"
        assert GRANT_LIST.name in unknown.value.fix
