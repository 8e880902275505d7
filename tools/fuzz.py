"""Run the fuzz targets. Each runs for 15 s, or with `--seconds N` for N seconds.

Each input is a valid one with random changes. An input that is refused in a new way is kept and changed
further, so the fuzzer also reaches later checks. If an input causes an unexpected error, it is written to a
file together with the traceback and the seed, and the exit code is 1.
"""

import argparse
import random
import sys
import time
import traceback
from collections.abc import Callable
from pathlib import Path

from core.tests.core_fuzz_targets import CORE_TARGETS
from core.tests.store_fuzz_targets import STORE_TARGETS
from ops.tests.support.network_fuzz_targets import NETWORK_TARGETS
from security.tests.fuzz_targets import TARGETS as SECURITY_TARGETS
from security.tests.fuzz_targets import Target

ROOT = Path(__file__).resolve().parent.parent
DEFAULT_S = 15.0
CORPUS_MAX = 512
INPUT_BYTES_MAX = 64 * 1024


LOCAL_TARGETS = {**CORE_TARGETS, **STORE_TARGETS, **NETWORK_TARGETS}


def _local(name: str) -> Callable[[], Target]:
    return lambda: Target(*LOCAL_TARGETS[name]())


TARGETS = {**SECURITY_TARGETS, **{name: _local(name) for name in LOCAL_TARGETS}}
INTERESTING = (0, 1, 2, 7, 8, 15, 16, 31, 32, 63, 64, 127, 128, 254, 255)


def changed(data: bytes, corpus: list[bytes], rng: random.Random) -> bytes:
    """Return a copy of an input with a few random changes."""
    out = bytearray(data)
    for _ in range(1 << rng.randrange(4)):
        place = rng.randrange(len(out) + 1) if out else 0
        how = rng.randrange(8)
        if how == 0 and place < len(out):
            out[place] ^= 1 << rng.randrange(8)
        elif how == 1 and place < len(out):
            out[place] = rng.choice(INTERESTING)
        elif how == 2:
            out[place:place] = bytes(rng.randrange(256) for _ in range(rng.randrange(1, 9)))
        elif how == 3:
            del out[place : place + rng.randrange(1, 33)]
        elif how == 4:
            other = rng.choice(corpus)
            start = rng.randrange(len(other) + 1)
            out[place : place + rng.randrange(65)] = other[start : start + rng.randrange(65)]
        elif how == 5:
            width = rng.choice((2, 4, 8))
            number = rng.choice(
                (0, 1, 2 ** (8 * width) - 1, 2 ** (8 * width - 1), rng.randrange(2 ** (8 * width)))
            )
            out[place : place + width] = number.to_bytes(width, "big")
        elif how == 6:
            out = out[:place]
        else:
            out += out[place : place + rng.randrange(1, 257)]
    return bytes(out[:INPUT_BYTES_MAX])


def fuzz(target: Target, seconds: float, seed: int) -> tuple[int, int, str]:
    """Run one target.

    Returns the number of inputs, the number of different results, and the error that was found, if any.
    """
    rng = random.Random(seed)
    corpus = list(target.seeds)
    ways = {target.run(data) for data in corpus}
    count = 0
    end = time.monotonic() + seconds
    while time.monotonic() < end:
        for _ in range(64):
            data = changed(rng.choice(corpus), corpus, rng)
            count += 1
            try:
                way = target.run(data)
            except Exception:  # noqa: BLE001 - whatever is raised here is the find
                return count, len(ways), f"{traceback.format_exc()}\ninput {data.hex()}"
            if way not in ways:
                ways.add(way)
                if len(corpus) < CORPUS_MAX:
                    corpus.append(data)
    return count, len(ways), ""


def main() -> int:
    """Parse the command line, run the targets and print the results."""
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument(
        "--seconds", type=float, default=DEFAULT_S, help="how long to run each target, in seconds"
    )
    parser.add_argument(
        "--target", action="append", choices=sorted(TARGETS), help="run only this target; can be repeated"
    )
    parser.add_argument("--seed", type=int, default=random.randrange(2**32), help="the seed, to repeat a run")
    options = parser.parse_args()
    seconds = options.seconds
    seed = options.seed
    if seconds <= 0:
        parser.error("--seconds must be greater than 0")
    failed = 0
    for name in options.target or TARGETS:
        target = TARGETS[name]()
        count, ways, faults = fuzz(target, seconds, seed)
        sys.stdout.write(f"{target.name:<26} {count:>10,} inputs, {ways:>4} different results, seed {seed}\n")
        if faults:
            path = Path(f"fuzz-{name}-{seed}.txt")
            path.write_text(faults)
            sys.stdout.write(f"FOUND an error, written to {path}:\n{faults[:2000]}\n")
            failed = 1
    return failed


if __name__ == "__main__":
    sys.exit(main())
