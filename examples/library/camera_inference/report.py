"""Prints what the office has found."""

from collections import Counter
from collections.abc import Iterator
from pathlib import Path

import meshfold as mf
from meshfold.mesh import Cause


def origins(cause: Cause) -> Iterator[str]:
    if not cause.causes:
        yield f"{cause.route} of {cause.node}"
    for earlier in cause.causes:
        yield from origins(earlier)


def report(office: mf.Node, results: list[mf.Event], clips: Iterator[mf.Event]) -> None:
    print(
        "it saw most often:",
        *(label for label, _ in Counter(event.value.label for event in results).most_common(3)),
        sep="\n  ",
    )
    for clip in clips:
        print(f"it saved {clip.value.frames} frames as clips/{Path(clip.value.path).name}")
    if results:
        print("the last result has the labels", *results[-1].labels, "and comes from", sep="\n  ")
        print(*sorted(origins(office.diagnostics.why(results[-1].id).result())), sep="\n")
