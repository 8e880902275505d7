"""The fingerprint of a `by` function changes with all that can change its keys, and with little else."""

from __future__ import annotations

from typing import Any

import pytest

from meshfold_mesh.consumers.partitions.fingerprint import fingerprint


def fingerprint_of(source: str, number: int) -> str:
    variables: dict[str, Any] = {"__name__": "app"}
    exec("import functools, operator, re, types\n" + source.replace("@@", str(number)), variables)  # noqa: S102
    return fingerprint(variables["by"])


@pytest.mark.parametrize(
    "source",
    [
        "by = lambda v: v in (0, @@)",
        "by = lambda v, n=@@: v % n",
        "N = @@\nby = lambda v: sum(x % N for x in v)",
        "by = (lambda n: lambda v: v % n)(@@)",
        "TABLE = {'a': [{@@}]}\nby = lambda v: TABLE[v]",
        "by = {'a': @@}.get",
        "by = operator.itemgetter(@@)",
        "by = functools.partial(max, @@)",
        "P = re.compile('a{@@}')\nby = lambda v: P.match(v)[0]",
        "def helper(v): return by(v - @@)\nby = lambda v: v and helper(v)",
        "@functools.cache\ndef helper(v): return v % @@\nby = lambda v: helper(v)",
        "m = types.ModuleType('m')\nm.helper = lambda v: @@\nby = lambda v: m.helper(v)",
        "S = types.SimpleNamespace(n=@@)\ndef helper(s): return s.n\nby = lambda v: (S, helper(S))[1]",
        "class K:\n __slots__ = 'n',\n def __call__(self, v): return self.n\nby = K()\nby.n = @@",
        "class K:\n n = property(lambda self: @@)\n def key(self, v): return self.n\nby = K().key",
        "class K:\n key = staticmethod(lambda v: @@)\nby = lambda v: K.key(v)",
    ],
)
def test_it_covers_helpers_and_variables(source: str) -> None:
    assert fingerprint_of(source, 1) == fingerprint_of(source, 1) != fingerprint_of(source, 2)


@pytest.mark.parametrize(
    "source",
    [
        "def key@@(value@@): return value@@\nby = key@@",
        "class K:\n def __init__(self): self.id = @@\n def key(self, v): return v\nby = K().key",
        "site = @@\nby = lambda v: v.site",
        "S = types.SimpleNamespace(n=1, started=@@)\nby = lambda v: v % S.n",
        "TABLE = dict.fromkeys([@@, 1, 2])\nby = lambda v: TABLE[v]",
        "@functools.cache\ndef by(v): return v\nby(@@)",
    ],
)
def test_it_ignores_names_and_unrelated_state(source: str) -> None:
    assert fingerprint_of(source, 1) == fingerprint_of(source, 2)
