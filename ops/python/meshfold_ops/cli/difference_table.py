"""The output of `meshfold consumer differences`, and of a rewind that is not confirmed."""

from meshfold_mesh.protocol.closed_periods import Difference
from meshfold_mesh.protocol.gaps import time_text
from meshfold_ops.lookup.closed_periods import Differences

__all__ = ("difference_lines",)

_HEADER = ("ROUTE", "DEVICE", "KEY", "WINDOW", "STORED", "RECOMPUTED", "NOTE")


def _cells(row: Difference) -> tuple[str, ...]:
    def value(plain: object, *, exists: bool) -> str:
        return "-" if not exists else "?" if row.omitted else repr(plain)

    window = time_text(row.time_ns)
    if row.window_start_ns is not None and row.window_end_ns is not None:
        window = f"{time_text(row.window_start_ns)}/{time_text(row.window_end_ns)}"
    notes = {
        "you may not read the values": row.omitted == "permission",
        "the values are too large": row.omitted == "size",
        "the recomputed value is partial": row.is_partial,
        "an earlier version applied to this time": row.is_of_earlier_version,
    }
    return (
        row.route,
        row.device or "-",
        row.key or "-",
        window,
        value(row.stored, exists=row.is_stored),
        value(row.recomputed, exists=row.is_recomputed),
        "; ".join(note for note, applies in notes.items() if applies),
    )


def difference_lines(listed: Differences, *, of_rewind: bool = False) -> list[str]:
    """Return a table, and what it lacks."""
    if of_rewind:
        lines = ["no differences found"]
    elif listed.closed_until_ns is None:
        return [f"{listed.name} has no closed period"]
    else:
        lines = [f"no differences found; the results before {time_text(listed.closed_until_ns)} are closed"]
    if listed.differences:
        table = [_HEADER, *map(_cells, listed.differences)]
        widths = [min(48, max(map(len, column))) for column in zip(*table, strict=True)]
        lines = ["  ".join(map(str.ljust, cells, widths, strict=True)).rstrip() for cells in table]
    if listed.cut_before_ns is not None:
        lines.append(
            f"the list is cut; for earlier differences, pass --until {time_text(listed.cut_before_ns)}"
        )
    if listed.unchecked:
        lines.append(
            f"results that were not compared, because events have expired or are lost: {listed.unchecked}"
        )
    lines += [
        f"{route} was not compared, because only a rewind can recompute it"
        for route in listed.unchecked_routes
    ]
    return lines
