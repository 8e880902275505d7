"""Which keys missing input affects behind a `key_by` with `waits_for="writers"`.

The input of a repair may have no event of a device that has a gap. So the live graph says which keys
it has written.
"""

from typing import Any

from meshfold_core.model.route import Route
from meshfold_mesh.consumers.pipelines.analysis.reach import Reach, Source, Step
from meshfold_mesh.consumers.ranges import ALL_KEYS, Keys, Range
from meshfold_native import Gap, inherit_key_writers, regrouped_keys

__all__ = ("affected_by_missing", "gaps_of_producer", "inherit_writers", "tracking")


def tracking(reach: Reach) -> list[Step]:
    """Return the stages that are such a `key_by`."""
    return [step for step in reach.steps if step.stage.tracks_writers]


def inherit_writers(run: Reach, live: Reach) -> None:
    """Let the stages of a batch run know the keys that each device has written."""
    for own, known in zip(tracking(run), tracking(live), strict=True):
        inherit_key_writers(run.graph, (own.operator, own.number), live.graph, (known.operator, known.number))


def affected_by_missing(
    reach: Reach, route: Route[Any], missing: Range, producer: bytes | None
) -> list[Range]:
    """Return the results that may lack some events of an input.

    :param producer: set if those are only of the keys which it has written
    """
    _, *times = reach.affected(missing)
    span = min(missing.since_ns, times[0]), missing.until_ns

    def keys_behind(source: Source) -> list[Keys]:
        if not isinstance(source, Step):
            return [ALL_KEYS] if source is None else [missing.keys] if source == route else []
        behind: list[Keys] = []
        for port, before in source.streams():
            for keys in keys_behind(before):
                pairs = _pairs(reach, source, keys, producer, span)
                wide = Keys(*source.stage.keys_behind(port, keys))
                behind += [wide] if pairs is None else (Keys("key", key) for _, key in pairs)
        return list(dict.fromkeys(behind))

    if reach.outcome == "recomputed" and tracking(reach):
        return [Range(keys, *times) for source in reach.sources for keys in keys_behind(source)]
    keys = reach.keys_of(route, missing.keys)
    return [] if keys is None else [Range(keys, *times)]


def gaps_of_producer(reach: Reach, route: Route[Any], producer: bytes, gap: Gap) -> list[Gap]:
    """Return a gap of a producer as those of the keys that it has written, if the live graph knows them."""
    step = reach.first_regrouping(route)
    missing = Range.of_gap(gap)
    times = missing.since_ns, missing.until_ns
    pairs = None if step is None else _pairs(reach, step, missing.keys, producer, times)
    if pairs is None:
        return [gap]
    formers = dict.fromkeys(former for former, _ in pairs)
    return [Gap(gap.cause, gap.since_ns, gap.until_ns, scope="key", key=key) for key in formers]


def _pairs(
    reach: Reach, step: Step, keys: Keys, producer: bytes | None, times: tuple[int, int]
) -> list[tuple[str | None, str | None]] | None:
    """Return the keys before and behind a stage. None if it does not know them."""
    if not step.stage.tracks_writers or reach.retimes:
        return None
    return regrouped_keys(reach.graph, (step.operator, step.number), keys, producer, times)
