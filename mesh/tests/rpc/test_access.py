"""The declaration of a call decides who reaches its handler, and every record has a payer."""

from typing import Any

import pytest

from mesh.tests.support.node_parts import parts_of
from meshfold.core.errors import GrantDenied, TooLarge, WiringError
from meshfold.testing import SimulatedMesh
from meshfold_core.model.registry import Action
from meshfold_mesh.protocol.access import (
    Access,
    Administers,
    Carries,
    ControlsConsumer,
    Either,
    Holds,
    Itself,
    Leads,
    OnConsumer,
    OnRoutes,
    Owns,
    ReadsKeys,
    Rule,
    RunsLinks,
    SeesRoutes,
    Stored,
    StoredObject,
    UsesStore,
    Voter,
    When,
)
from meshfold_mesh.protocol.call import NOTHING, Call, Empty, Record
from meshfold_security import Identity
from tools import call_table

RULES = """
[roles.panel]
reads = ["kiln/>"]
runs = ["alarm"]
[nodes]
panel = ["panel"]
"""
pytestmark = [pytest.mark.slow, pytest.mark.mesh(rules=RULES)]
OWN = "panel/state/page"
READ = "kiln/thermal/celsius"
FOREIGN = "press/line/force"


class About(Record, frozen=True):
    """A request about some objects."""

    names: list[str]


def call_with(access: Access) -> Call[About, Empty]:
    return Call(
        "about",
        About,
        Empty,
        answered_by="node",
        access=access,
        timeout_s=5,
        repeatable=True,
        changes_mesh=False,
    )


async def lookup(request: About) -> StoredObject:
    return StoredObject([">"], has_failover=True)


#: Each with the names for which `panel` is allowed, if there are any, and names for which it is denied.
CASES: list[tuple[Rule, list[str] | None, list[str]]] = [
    (Itself(), None, []),
    (Voter(), None, []),
    (RunsLinks(), None, []),
    (Holds(Action.KEY_ADMIN, "ask"), None, []),
    (Administers("ask"), None, []),
    (Administers("ask", "names"), None, []),
    (Administers("ask", Stored("its routes")), None, []),
    (Carries("names"), None, [">"]),
    (OnRoutes(Action.OWN, "names"), [OWN], [OWN, READ]),
    (Owns("names"), [OWN], [OWN, READ]),
    (UsesStore("names"), [OWN, READ], [READ, FOREIGN]),
    (SeesRoutes("names"), [OWN, READ], [READ, FOREIGN]),
    (OnConsumer("names"), ["alarm"], ["alarm", "billing"]),
    (ControlsConsumer("names", "ask"), ["alarm"], ["billing"]),
    (Leads("names"), ["consumers/alarm/main"], ["consumers/billing/main"]),
    (ReadsKeys("names"), ["app/panel/page"], ["app/"]),
    (Either(Voter(), OnRoutes(Action.META_READ, "names")), [READ], [FOREIGN]),
    (When("names", Voter()), [], [READ]),
]


async def test_a_handler_gets_only_the_requests_that_its_call_allows(simulated_mesh: SimulatedMesh) -> None:
    kiln, panel = await simulated_mesh.start("kiln", "panel")
    handled: list[list[str]] = []

    async def handler(sender: Identity, request: About) -> Empty:
        handled.append(request.names)
        return NOTHING

    for rule, allowed, denied in CASES:
        call = call_with(Access(rule))
        parts_of(kiln).responder.serve(call, handler, lookup=lookup if call.access.needs_lookup else None)
        handled.clear()
        with pytest.raises(GrantDenied):
            await panel.admin.query(call, About(denied), node="kiln")
        if allowed is not None:
            await panel.admin.query(call, About(allowed), node="kiln")
        assert handled == ([] if allowed is None else [allowed]), rule
    with pytest.raises(TypeError, match="takes a lookup"):
        parts_of(kiln).responder.serve(call_with(Access(ControlsConsumer("names", "ask"))), handler)


def test_a_call_without_a_valid_declaration_cannot_be_created() -> None:
    options: dict[str, Any] = {
        "answered_by": "node",
        "timeout_s": 5,
        "repeatable": True,
        "changes_mesh": False,
    }
    with pytest.raises(TypeError, match="'access'"):
        Call("about", About, Empty, **options)
    with pytest.raises(TypeError, match="must state its scope"):
        Access()
    with pytest.raises(TypeError, match="has no field `route`"):
        call_with(Access(Either(Voter(), UsesStore("route"))))


async def test_the_voters_write_no_record_that_nobody_pays_for(simulated_mesh: SimulatedMesh) -> None:
    await simulated_mesh.start("panel")
    hub = simulated_mesh.node("hub")
    assert hub is not None
    control = parts_of(hub).voter.control
    assert control is not None
    log = control.log

    async def put(key: str, value: bytes) -> None:
        await hub._lifecycle.reply(log.put(key, value))

    for key in ("notes/panel", "durable/notes/panel", "rules-notes"):
        with pytest.raises(WiringError, match="nobody pays"):
            await put(key, b"")
    with pytest.raises(TooLarge, match="panel has exceeded its budget"):
        await put("durable/superseded/read.logical.panel.state.page.event/panel", bytes(256 * 1024))


def test_the_manual_has_the_current_table() -> None:
    assert call_table.TARGET.read_text(encoding="utf-8") == call_table.text(), (
        "run python -m tools.call_table"
    )
