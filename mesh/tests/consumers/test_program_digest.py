"""Which edits of a pipeline are a new version, whose late input does not recompute earlier results."""

import os
import runpy
import subprocess
import sys
from pathlib import Path

import pytest

import meshfold as mf
from mesh.tests.consumers.test_repairs import MINUTES, SALES, Shop, app_of
from meshfold.testing import SimulatedMesh
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

PROGRAM = '''
import dataclasses, functools, math, operator
from decimal import Decimal
import meshfold as mf
from meshfold_mesh.consumers.pipelines.operators_task import OperatorWiring

PRICE = Decimal("0.25")
FREE = frozenset({"water", "ice", "air"})
RATES = {"tea": 1}
OTHER = 1
calls = 0

@dataclasses.dataclass
class Sale:
    count: int

    @property
    def net(self):
        return self.count - 1

    def label(self):
        return "sale"

@dataclasses.dataclass(frozen=True, slots=True)
class Tariff:
    base: int
    unused: int = 0

    def __call__(self, cents):
        return cents + self.base

@functools.cache
def taxed(cents, percent=19):
    return cents if percent < 0 else taxed(cents * percent, -1)

def bill(sale: Sale) -> int:
    """The bill."""
    global calls
    calls += 1
    return taxed(int(sale.net * PRICE)) + sum(RATES[name] for name in RATES if name not in FREE) + late()

def scaled(factor):
    return lambda cents: lambda: cents * factor

def build(graph):
    sales = graph.pipe(mf.route("till/shop/sales", Sale, retention="1d")).filter(mf.field("count") > 3)
    cents = sales.map(bill).map(lambda c: c + 5).map(lambda c: c + 6).map(scaled(2)).map(operator.call)
    cents = cents.map(Tariff(7)).map(functools.partial(operator.mul, 8)).map(math.floor).map(mf.value + 9)
    cents.into(mf.route("books/shop/bills", int, retention="1d"))

DIGEST = OperatorWiring.of("bills", build, None).program

def late():
    return LATE

LATE = 10
'''


def digest_of(path: Path, text: str) -> bytes:
    path.write_text(text)
    return runpy.run_path(str(path))["DIGEST"]


@pytest.mark.parametrize(
    ("old", "new", "is_new"),
    [
        ('"0.25"', '"0.26"', True),
        ('"ice"', '"tea"', True),
        ("count - 1", "count - 2", True),
        ("percent=19", "percent=7", True),
        ("cents * percent", "cents + percent", True),
        ("c + 5", "c + 6", True),
        ("c + 6", "c + 5", True),
        ("cents * factor", "cents - factor", True),
        ("scaled(2)", "scaled(3)", True),
        ("Tariff(7)", "Tariff(8)", True),
        ("mul, 8", "mul, 9", True),
        ("math.floor", "math.ceil", True),
        ("value + 9", "value + 10", True),
        ("> 3", "> 4", True),
        ("LATE = 10", "LATE = 11", True),
        ("OTHER = 1", "\n\nOTHER = 2", False),
        ('"tea": 1', '"tea": 2', False),
        ("calls = 0", "calls = 5", False),
        ("The bill.", "What is due.", False),
        ("(sale: Sale) -> int:", "(\n    sale,\n):  # in cents", False),
        ("lambda c: c + 5", "lambda c: (\nc+5\n)", False),
        ('return "sale"', 'return "other"', False),
        ("Tariff(7)", "Tariff(7, unused=1)", False),
    ],
)
def test_an_edit_is_a_new_version_if_it_can_change_results(tmp_path: Path, old, new, is_new) -> None:
    assert PROGRAM.count(old) == 1
    edited = digest_of(tmp_path / "edited.py", PROGRAM.replace(old, new))
    assert (edited != digest_of(tmp_path / "first.py", PROGRAM)) == is_new


def test_a_function_without_source_counts_by_its_bytecode() -> None:
    def wiring(text: str) -> OperatorWiring:
        return OperatorWiring.of("sums", lambda graph: graph.pipe(SALES).map(eval(text)).into(MINUTES), None)

    first, same, edited = map(wiring, ["lambda c: c * 2", "lambda c: c*2", "lambda c: c * 3"])
    assert first.program == same.program != edited.program
    assert first.version == edited.version


@pytest.mark.slow
def test_another_process_has_the_same_digest(tmp_path: Path) -> None:
    own = digest_of(tmp_path / "first.py", PROGRAM)
    (tmp_path / "main.py").write_text(PROGRAM + "print(DIGEST.hex())")
    environment = os.environ | {"PYTHONHASHSEED": "12345"}
    printed = subprocess.check_output([sys.executable, tmp_path / "main.py"], env=environment, text=True)
    assert printed.strip() == own.hex()


@pytest.mark.slow
async def test_late_input_recomputes_no_bill_with_an_edited_price(simulated_mesh: SimulatedMesh) -> None:
    shop = Shop(simulated_mesh)

    def billing(price: int):
        def declare(node: mf.Node) -> None:
            cents = node.pipe(SALES).map(lambda count: count * price)
            cents.tumbling_window("1m", aggregate=mf.sum_()).into(MINUTES, name="bills")

        return app_of(declare)

    till, books = await simulated_mesh.start("till", ("books", billing(2)))
    await shop.sell(till, (20, 10), (70, 0))
    books = await simulated_mesh.restart(books, billing(2))
    await shop.sell(till, (21, 1))
    assert await shop.rows(books) == {0: 22}

    books = await simulated_mesh.restart(books, billing(3))
    await shop.sell(till, (71, 10), (130, 1))
    await shop.sell(till, (22, 1), (72, 1))

    assert await shop.rows(books) == {0: (22, "partial"), 60: 33}
