"""Compare drawn pipelines with a batch computation: `python -m testing.tests.differential --seeds 1..300`.

The exit code is 1 if one has failed, unless a known bug explains that.
"""

import argparse
import sys
import time
from collections import Counter
from typing import get_args

from testing.tests.differential.check import COMMAND, Option, plan_of, reduced, report, run
from tools.seeds import seed_range


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=seed_range, default="1", metavar="A..B", help="one seed, or a range")
    parser.add_argument(
        "--mesh", action="store_true", help="run in a simulated mesh, not on the engine alone"
    )
    parser.add_argument("--rewinds", action="store_true", help="begin with wrong code, and rewind")
    parser.add_argument(
        "--edits", action="store_true", help="edit the program, replace its nodes, and load history"
    )
    parser.add_argument("--alarms", action="store_true", help="also draw hysteresis with delays")
    parser.add_argument("--shared", action="store_true", help="draw running state behind key_by")
    parser.add_argument(
        "--billing", action="store_true", help="also draw customers, totals so far and shifts"
    )
    parser.add_argument("--link", action="store_true", help="also run the last consumer behind a link")
    parser.add_argument("--reduce", action="store_true", help="print the fewest steps that still fail")
    arguments = parser.parse_args()
    if arguments.link and not arguments.mesh:
        parser.error("--link needs --mesh")
    if arguments.link and arguments.edits:
        parser.error("--link and --edits cannot be combined")
    options = [option for option in get_args(Option.__value__) if getattr(arguments, option)]
    counts = Counter[str]()
    for seed in arguments.seeds:
        begun_s = time.process_time()
        plan = plan_of(seed, options)
        verdict = run(plan)
        found = verdict.differences
        if found and arguments.reduce:
            plan = reduced(plan)
            found = [*run(plan).differences, *map(str, plan.steps)]
        if verdict.bugs:
            state, text = "expected failure", report(plan, options, [*verdict.bugs, *found])
        elif found:
            state, text = "FAILED", report(plan, options, found)
        else:
            state, text = "ok", str(plan)
        counts[state] += 1
        sys.stdout.write(f"seed {seed}: {state} ({time.process_time() - begun_s:.1f} s) {text}\n")
        sys.stdout.flush()
    expected = counts["expected failure"]
    sys.stdout.write(f"{counts['ok']} passed, {expected} failed as expected, {counts['FAILED']} failed\n")
    return 1 if counts["FAILED"] else 0


if __name__ == "__main__":
    sys.exit(main())
