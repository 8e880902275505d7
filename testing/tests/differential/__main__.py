"""Compare drawn pipelines with a batch computation: `python -m testing.tests.differential --seeds 1..300`.

The exit code is 1 if one has failed.
"""

import argparse
import sys
import time

from testing.tests.differential.check import COMMAND, differences, reduced, report
from testing.tests.differential.edit_plan import with_edits
from testing.tests.differential.link_plan import with_link
from testing.tests.differential.plan import draw_plan
from tools.seeds import seed_range


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=seed_range, default="1", metavar="A..B", help="one seed, or a range")
    parser.add_argument(
        "--mesh", action="store_true", help="run in a simulated mesh, not on the engine alone"
    )
    parser.add_argument("--rewinds", action="store_true", help="begin with wrong code, and rewind")
    parser.add_argument("--edits", action="store_true", help="edit the program, load history, and rewind")
    parser.add_argument("--alarms", action="store_true", help="also draw hysteresis with delays")
    parser.add_argument("--link", action="store_true", help="also run the last consumer behind a link")
    parser.add_argument("--reduce", action="store_true", help="print the fewest steps that still fail")
    arguments = parser.parse_args()
    if arguments.link and not arguments.mesh:
        parser.error("--link needs --mesh")
    if arguments.link and arguments.edits:
        parser.error("--link and --edits cannot be combined")
    failed = 0
    for seed in arguments.seeds:
        begun_s = time.process_time()
        plan = draw_plan(
            seed,
            in_mesh=arguments.mesh,
            with_rewinds=arguments.rewinds or arguments.edits,
            with_alarms=arguments.alarms,
        )
        plan = with_edits(plan) if arguments.edits else plan
        plan = with_link(plan) if arguments.link else plan
        if found := differences(plan):
            failed += 1
            if arguments.reduce:
                plan = reduced(plan)
                found = [*differences(plan), *map(str, plan.steps)]
            sys.stdout.write(f"seed {seed}: FAILED {report(plan, found)}\n")
        else:
            sys.stdout.write(f"seed {seed}: ok ({time.process_time() - begun_s:.1f} s) {plan}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{len(arguments.seeds) - failed} passed, {failed} failed\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
