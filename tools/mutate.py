"""Plant random faults in the classes of `mutate.toml`, and count how many of them the related tests catch.

pytest collects the tests once. For each mutant, a forked process replaces the code of one function in memory,
and runs the related tests until one fails. No source file changes, so a program that a test starts does not
have the fault. The runner of mutmut is not used, because it skips properties and other decorated code.
"""

import argparse
import contextlib
import gc
import json
import multiprocessing
import os
import random
import resource
import signal
import sys
import tempfile
import time
import tomllib
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from types import CodeType, FunctionType
from typing import Any, Final, NamedTuple

import pytest
from _pytest.runner import runtestprotocol

from tools.mutants import Mutant, mutants_of

TABLE: Final = Path(__file__).with_suffix(".toml")
#: A mutant can allocate memory in an endless loop.
MEMORY_BYTES_MAX: Final = 3 * 1024**3
MARKERS: Final = "not soak and not peers and not deploy and not rehearsal"


class Result(NamedTuple):
    """The result of one run of the related tests."""

    #: `caught`, `survived` or `timeout`
    outcome: str
    #: the test that has failed or did not end
    test: str
    seconds: float


def _code_objects(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _code_objects(constant)


def _plant(mutant: Mutant, functions: Sequence[FunctionType]) -> None:
    module = compile(mutant.source, mutant.path, "exec", dont_inherit=True)
    # The getter and the setter of a property have the same name.
    codes = {
        code.co_firstlineno: code for code in _code_objects(module) if code.co_qualname == mutant.function
    }
    targets = [
        function
        for function in functions
        if (function.__code__.co_filename, function.__code__.co_qualname)
        == (str(mutant.path), mutant.function)
    ]
    if not targets:
        raise SystemExit(f"the related tests do not import {mutant.path}")
    for function in targets:
        code = codes[function.__code__.co_firstlineno]
        # Without its call of `super`, a method has one free variable less.
        function.__code__ = code.replace(co_freevars=function.__code__.co_freevars)


class MutantRunner:
    """A pytest plugin that runs the related tests once without a fault, and then once for each mutant."""

    def __init__(self, tests: Mapping[Mutant, Sequence[str]], timeout_s: float) -> None:
        self.results: dict[Mutant, Result] = {}
        self._tests = tests
        self._timeout_s = timeout_s
        self._functions: list[FunctionType] = []

    @pytest.hookimpl(trylast=True)
    def pytest_configure(self) -> None:
        """Make Hypothesis draw the same examples in each run, and stop at the first failure."""
        from hypothesis import Phase, settings

        phases = [Phase.explicit, Phase.generate]
        settings.register_profile(
            "mutate", settings(), derandomize=True, database=None, phases=phases, report_multiple_bugs=False
        )
        settings.load_profile("mutate")

    def pytest_runtestloop(self, session: pytest.Session) -> bool:
        """Run the mutants instead of the tests."""
        from hypothesis import find, strategies

        if session.testsfailed:
            pytest.exit("the related tests cannot be collected")
        # On its first use, Hypothesis scans all modules. Each forked process would repeat that.
        find(strategies.integers(), bool)
        paths = {str(mutant.path) for mutant in self._tests}
        gc.unfreeze()
        functions = (value for value in gc.get_objects() if type(value) is FunctionType)
        self._functions = [function for function in functions if function.__code__.co_filename in paths]
        gc.freeze()
        verified = set[pytest.Item]()
        for mutant, tests in self._tests.items():
            items = [item for test in tests for item in session.items if item.nodeid.startswith(test)]
            if not items:
                pytest.exit(f"there is no test in {', '.join(tests)}")
            if not verified.issuperset(items) and (test := self._run(None, items).test):
                pytest.exit(f"{test} fails or exceeds the timeout without a fault")
            verified.update(items)
            result = self.results[mutant] = self._run(mutant, items)
            progress = f"{len(self.results)}/{len(self._tests)} {result.outcome} in {result.seconds:.1f} s"
            sys.stderr.write(f"{progress}: {mutant.name}\n")
        return True

    def _run(self, mutant: Mutant | None, items: Sequence[pytest.Item]) -> Result:
        context = multiprocessing.get_context("fork")
        receiver, sender = context.Pipe(duplex=False)
        began = time.monotonic()
        test = None
        outcome = "timeout"
        with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as folder, receiver:
            child = context.Process(target=self._run_in_child, args=(mutant, items, sender, folder))
            child.start()
            sender.close()
            assert child.pid is not None
            try:
                while receiver.poll(max(0, began + self._timeout_s - time.monotonic())):
                    test = receiver.recv()
            except EOFError:
                outcome = "caught" if test else "survived"
            finally:
                # The group includes the servers that the tests have started.
                with contextlib.suppress(ProcessLookupError):
                    os.killpg(child.pid, signal.SIGKILL)
                child.join()
        if test is None:
            pytest.exit(f"no test has started for {mutant and mutant.name}")
        return Result(outcome, test, round(time.monotonic() - began, 2))

    def _run_in_child(
        self, mutant: Mutant | None, items: Sequence[pytest.Item], sender: Connection, folder: str
    ) -> None:
        """Send the id of each test before it runs, and an empty one if all have passed."""
        os.setsid()
        tempfile.tempdir = folder
        if sys.platform == "linux":
            resource.setrlimit(resource.RLIMIT_DATA, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        if mutant is not None:
            _plant(mutant, self._functions)
        for item, following in zip(items, [*items[1:], None], strict=True):
            sender.send(item.nodeid)
            if any(report.failed for report in runtestprotocol(item, log=False, nextitem=following)):
                break
        else:
            sender.send("")
        sender.close()


def draw(
    mutants: Sequence[Mutant], count: int, seed: int, equivalent: Mapping[str, str]
) -> tuple[list[Mutant], list[Mutant]]:
    """Return random mutants, and the equivalent ones that were drawn and replaced."""
    drawn: list[Mutant] = []
    replaced: list[Mutant] = []
    for mutant in random.Random(seed).sample(mutants, len(mutants)):
        if len(drawn) < count:
            (replaced if mutant.name in equivalent else drawn).append(mutant)
    return drawn, replaced


def _options(arguments: Sequence[str]) -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="python -m tools.mutate", description=__doc__)
    parser.add_argument("only", nargs="*", help="areas of the table, or prefixes such as Outbox.save")
    parser.add_argument("--count", type=int, default=60, help="mutants to draw; 0 runs all (default: 60)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="repeats a draw")
    parser.add_argument("--timeout", type=float, default=120, help="seconds for each mutant (default: 120)")
    parser.add_argument("--min-score", type=float, default=0.9, help="fail below this share (default: 0.9)")
    parser.add_argument("--table", type=Path, default=TABLE, help="another table of classes and tests")
    parser.add_argument("--json", action="store_true", help="print the result as a JSON document")
    return parser.parse_args(arguments)


def _summary(report: Mapping[str, Any]) -> Iterator[str]:
    for name, reason in report["equivalent"].items():
        yield f"equivalent, and replaced: {name} ({reason})\n"
    for row in report["mutants"]:
        if row["outcome"] != "caught":
            yield "{outcome}: {file}:{line} {name}\n".format_map(row)
    yield "Seed {seed} drew {drawn} of {total} mutants: ".format_map(report)
    yield "{caught} caught, {timeout} timed out, {survived} survived.\n".format_map(report)


def main(arguments: Sequence[str]) -> int:
    """Return 1 if the tests catch too few mutants. A timeout does not count as caught."""
    options = _options(arguments)
    table = tomllib.loads(options.table.read_text("utf-8"))
    equivalent = table.pop("equivalent", {})
    tests = {
        mutant: entry["tests"]
        for area, entries in table.items()
        for entry in entries
        for mutant in mutants_of(Path(entry["file"]).resolve(), entry["classes"])
        if not options.only or area in options.only or mutant.name.startswith(tuple(options.only))
    }
    drawn, replaced = draw(list(tests), options.count or len(tests), options.seed, equivalent)
    if not drawn:
        raise SystemExit(f"no mutant matches. The areas are: {', '.join(table)}")
    runner = MutantRunner({mutant: tests[mutant] for mutant in drawn}, options.timeout)
    files = sorted({test for mutant in drawn for test in tests[mutant]})
    flags = ["-qq", "--tb=native", "--capture=sys", "-p", "no:cacheprovider", "-m", MARKERS]
    with contextlib.redirect_stdout(sys.stderr):
        if pytest.main([*flags, *files], plugins=[runner]):
            return 2
    outcomes = [result.outcome for result in runner.results.values()]
    report = {
        "seed": options.seed,
        "total": len(tests),
        "drawn": len(drawn),
        **{outcome: outcomes.count(outcome) for outcome in ("caught", "timeout", "survived")},
        "equivalent": {mutant.name: equivalent[mutant.name] for mutant in replaced},
        "mutants": [
            {
                "name": mutant.name,
                "file": os.path.relpath(mutant.path),
                "line": mutant.line,
                **result._asdict(),
            }
            for mutant, result in sorted(
                runner.results.items(), key=lambda pair: (pair[0].path, pair[0].line)
            )
        ],
    }
    sys.stdout.writelines([json.dumps(report, indent=2), "\n"] if options.json else _summary(report))
    return int(outcomes.count("caught") / len(drawn) < options.min_score)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
