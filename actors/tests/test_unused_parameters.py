"""A template rejects each parameter that would have no effect."""

from typing import Any

import pytest

import meshfold as mf
from meshfold.actors import Network, template


@pytest.mark.parametrize(
    ("use", "used", "name", "given"),
    [
        ("window", {"aggregate": "sum", "size": 3}, "grace", "1s"),
        ("window", {"aggregate": "sum", "size": 3}, "results", "first"),
        ("window", {"aggregate": "sum", "width": "1d"}, "zone", "Europe/Berlin"),
        ("window", {"aggregate": "sum", "size": 3}, "out_of_orderness", "1s"),
        ("window", {"aggregate": "sum", "size": 3}, "empty", True),
        ("window", {"aggregate": "sum", "gap": "1m"}, "empty", True),
        ("window", {"aggregate": "sum", "every": "1d"}, "slide", "1h"),
        ("window", {"aggregate": "sum", "width": "1d"}, "expire", "7d"),
        ("join", {}, "out_of_orderness", "1s"),
        ("join", {}, "idle", "1s"),
        ("gate", {"paired": True}, "open", False),
        ("convert", {"do": "upper"}, "path", "name"),
        ("convert", {"do": "field", "path": "name"}, "value", 1),
        ("convert", {"do": "to_json"}, "template", "{value}"),
    ],
)
def test_a_template_rejects_a_parameter_that_its_other_parameters_disable(
    use: str, used: dict[str, Any], name: str, given: object
) -> None:
    with mf.Graph() as graph:
        net = Network(graph, "net")
        net.add("valid", template(use, **used))
        with pytest.raises(mf.MeshfoldError, match="does not use"):
            net.add("invalid", template(use, **{**used, name: given}))
