"""What `meshfold node query` takes for the fields of a question, and how it prints an answer."""

import pytest

from meshfold.core.errors import WiringError
from meshfold.core.query import BoundRow, QueryResponse, TaintRow
from meshfold_mesh.protocol.call import Responses
from meshfold_mesh.protocol.node_queries import LatestEvent
from meshfold_ops.cli.query import arguments, rows_text


def test_words_are_fields_of_the_question() -> None:
    found = arguments(["route=edge/host/cpu", "since=12", "until=-3", "prefix=a=b", "empty="])
    assert found == {"route": "edge/host/cpu", "since": 12, "until": -3, "prefix": "a=b", "empty": ""}
    assert arguments([]) == {}


@pytest.mark.parametrize(
    ("words", "why"),
    [(["route"], "not key=value"), (["=x"], "not key=value"), (["a=1", "a=2"], "is repeated")],
)
def test_words_that_are_no_fields_are_refused(words: list[str], why: str) -> None:
    with pytest.raises(WiringError, match=why):
        arguments(words)


def test_an_answer_is_one_line_a_row_and_says_how_it_goes_on() -> None:
    page = QueryResponse([TaintRow("a/b/c", "TIME_UNKNOWN", "e1", 2), BoundRow("a/b/c", None, [])], "0 7")
    assert rows_text(Responses({"edge": page})) == [
        "edge:",
        "  taint      route=a/b/c taint=TIME_UNKNOWN first=e1 events=2",
        "  bound      route=a/b/c seen=[]",
        '  more: --node edge --after "0 7"',
    ]
    assert rows_text(Responses({"hub": LatestEvent(None)}, ("edge: refused",))) == [
        "hub:",
        '  {"event": null}',
        "no response from edge: refused",
    ]
    refused = QueryResponse(error="core.wiring", message="no route")
    assert rows_text(Responses({"hub": refused})) == ["hub:", "  core.wiring: no route"]
