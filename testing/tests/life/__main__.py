"""Run lives of the plant: `python -m testing.tests.life --seeds 1..100`.

The exit code is 1 if one has failed.
"""

import argparse
import itertools
import json
import multiprocessing
import sys
import time
from collections.abc import Iterable, Iterator
from concurrent.futures import ProcessPoolExecutor
from dataclasses import asdict

from testing.tests.life.actions.table import ACTIONS
from testing.tests.life.known_failures import KNOWN_FAILURES
from testing.tests.life.life import COMMAND, Life
from testing.tests.life.scenario import Outcome
from tools.seeds import seed_range


def _arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    which = parser.add_mutually_exclusive_group()
    which.add_argument("--seed", type=int, default=1, help="one life; with --minutes, the first")
    which.add_argument("--seeds", type=seed_range, metavar="A..B", help="these lives, with both ends")
    which.add_argument(
        "--known", nargs="*", choices=KNOWN_FAILURES, metavar="NAME", help="known failures; default: all"
    )
    parser.add_argument("--minutes", type=float, help="go on with further seeds for so long")
    draw = parser.add_mutually_exclusive_group()
    draw.add_argument(
        "--all-actions", action="store_true", help="also draw the actions that are known to fail"
    )
    draw.add_argument(
        "--action",
        action="append",
        choices=ACTIONS,
        metavar="NAME",
        help="draw nothing, and do this; several overlap",
    )
    parser.add_argument("--timeline", action="store_true", help="also print the timelines of lives that pass")
    parser.add_argument("--json", action="store_true", help="print one JSON document at the end")
    parser.add_argument("-j", "--jobs", type=int, default=1, help="processes")
    return parser.parse_args()


def _lives(arguments: argparse.Namespace) -> Iterator[Life]:
    if arguments.known is not None:
        yield from (Life(known=name) for name in arguments.known or KNOWN_FAILURES)
        return
    end_s = time.monotonic() + 60 * (arguments.minutes or 0)
    seeds: Iterable[int] = arguments.seeds or (
        itertools.count(arguments.seed) if arguments.minutes else [arguments.seed]
    )
    for seed in seeds:
        if arguments.minutes and time.monotonic() > end_s:
            return
        yield Life(seed, arguments.all_actions, tuple(arguments.action or ()))


def _outcomes(lives: Iterator[Life], jobs: int) -> Iterator[tuple[Life, Outcome]]:
    """Run lives, and yield them in their order."""
    if jobs == 1:
        yield from ((life, life.run()) for life in lives)
        return
    with ProcessPoolExecutor(jobs, multiprocessing.get_context("spawn")) as pool:
        running = [(life, pool.submit(life.run)) for life in itertools.islice(lives, 3 * jobs)]
        while running:
            life, outcome = running.pop(0)
            yield life, outcome.result()
            running += [(later, pool.submit(later.run)) for later in itertools.islice(lives, 1)]


def main() -> int:
    arguments = _arguments()
    out = sys.stderr if arguments.json else sys.stdout
    rows = []
    failed: list[str] = []
    for life, outcome in _outcomes(_lives(arguments), arguments.jobs):
        passed = life.as_expected(outcome)
        if not passed or arguments.timeline:
            out.write(f"{life.report(outcome)}\n")
        if not passed:
            failed.append(life.command)
        verdict = ("fails as known" if life.known else "ok") if passed else "FAILED"
        metrics = f"{outcome.readings} readings, {outcome.simulated_s:.0f} s in {outcome.processor_s:.1f} s"
        out.write(f"{life.known or f'seed {life.seed}'}: {verdict} ({metrics}) {outcome.actions}\n")
        out.flush()
        violations = [violation._asdict() for violation in outcome.violations]
        shown = {
            "violations": violations,
            "timeline": outcome.timeline if arguments.timeline or not passed else [],
        }
        rows.append(asdict(outcome) | shown | {"passed": passed, "command": life.command})
    out.write("".join(f"failed: {command}\n" for command in failed))
    out.write(f"{len(rows) - len(failed)} passed, {len(failed)} failed\n")
    if arguments.json:
        sys.stdout.write(f"{json.dumps({'lives': rows, 'failed': len(failed)})}\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
