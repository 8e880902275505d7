"""Attack a mesh, and retire the attacker: `python -m testing.tests.attack --seeds 1..100`.

The exit code is 1 if a run has failed.
"""

import argparse
import logging
import sys
import time
import traceback

from testing.tests.attack.run import COMMAND, SENDERS, differences, run
from tools.seeds import seed_range


def main() -> int:
    parser = argparse.ArgumentParser(COMMAND, description=__doc__)
    parser.add_argument("--seeds", type=seed_range, default="1", metavar="A..B", help="one seed, or a range")
    parser.add_argument("--sender", choices=SENDERS, help="by default, they take turns")
    parser.add_argument("--timeline", action="store_true", help="print the timeline of an error")
    arguments = parser.parse_args()
    logging.getLogger().addHandler(logging.NullHandler())
    failed = 0
    for seed in arguments.seeds:
        begun_s = time.process_time()
        sender = arguments.sender or SENDERS[seed % len(SENDERS)]
        try:
            found = differences(sender, run(sender, seed).results)
        except Exception as error:  # noqa: BLE001 - the other seeds still run
            if not arguments.timeline:
                error.__notes__ = []
            found = traceback.format_exception(error, limit=-4)
        failed += bool(found)
        verdict = "\n  ".join(["FAILED", *found]) if found else f"ok ({time.process_time() - begun_s:.1f} s)"
        sys.stdout.write(f"seed {seed}, {sender}: {verdict}\n")
        sys.stdout.flush()
    sys.stdout.write(f"{len(arguments.seeds) - failed} passed, {failed} failed\n")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
