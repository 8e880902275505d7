"""Prints what the office has found."""

from collections import Counter
from collections.abc import Iterator

import meshfold as mf
from meshfold.mesh import Cause


def origins(cause: Cause) -> Iterator[str]:
    if not cause.causes:
        yield f"{cause.route} of {cause.node}"
    for earlier in cause.causes:
        yield from origins(earlier)


def report(office: mf.Node, results: list[mf.Event]) -> None:
    print(
        f"it classified {len(results)} frames, and saw most often:",
        *(label for label, _ in Counter(event.value.label for event in results).most_common(3)),
        sep="\n  ",
    )
    if results:
        print("the last result has the labels", *results[-1].labels, "and comes from", sep="\n  ")
        print(*sorted(origins(office.diagnostics.why(results[-1].id).result())), sep="\n")
