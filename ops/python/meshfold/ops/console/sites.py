"""Another site, as the node at this end of its link reports it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

__all__ = ("site_of", "site_problems")

#: A link reports counts, and they rise in steps. Rates are averages over this many answers.
SAMPLES_MAX: Final = 10


def site_of(answer: dict[str, Any], before: dict[str, Any] | None, now: float) -> dict[str, Any]:
    """Return the answer to `link` with the `rates` of both directions, in events per second. The first answer has none."""
    # The metadata of a route can travel ahead of it. Its events count once.
    routes = [row for row in answer["routes"] if not row.get("metadata")]
    counts = {
        way: sum(row["delivered"] for row in routes if row["direction"] == way) for way in ("in", "out")
    }
    samples = [*(before["samples"] if before else ()), (now, counts)][-SAMPLES_MAX:]
    begun, first = samples[0]
    rates = {way: max(0, counts[way] - first[way]) / (now - begun) for way in counts if now > begun}
    return answer | {"routes": routes, "samples": samples, "rates": rates}


def site_problems(site: dict[str, Any]) -> Iterator[str]:
    """Yield what blocks a link. A site that is away is no problem: its events wait."""
    refused = {row["route"]: row["refused"] for row in site["routes"] if row["refused"]}
    for what, why in (site["problems"] | refused).items():
        yield f"link to {site['site']}: {what}: {why}; see `meshfold link ls`"
