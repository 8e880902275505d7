"""`GapRecords`: what the results of a task lack, until that is repaired or they have expired.

The records only inform the operator. The engine has its own gaps, by which it taints results. This module
uses no network and no clock.

Invariants:

- A gap is `filled` only if a rewind would change a result. One that a rewind finds again is `open`.
- A rewind does not end the open gap of a silent producer whose last events have expired.
- An accepted gap stays accepted in a rewind. It is reported again if it grows, or if its events arrive.
"""

from collections.abc import Callable, Iterable, Mapping
from typing import Final, Literal

import msgspec
from msgspec import structs

from meshfold_mesh.base.producer_keys import PRODUCER_PREFIX, ProducerKey, producer_of
from meshfold_mesh.consumers.ranges import ALL_KEYS, Keys, Range
from meshfold_mesh.consumers.skip_rules import END_OF_TIME_NS
from meshfold_mesh.protocol.gaps import DENIED, ROWS_MAX, GapRow, TaskGaps
from meshfold_native import Gap

__all__ = ("LATE", "Finding", "GapRecords", "GapRecordsOfLevel3", "Uncorrected", "is_unstored")

#: Beyond so many records, the older half is merged.
RECORDS_MAX: Final = ROWS_MAX
#: What precedes a start is no fault, and a tainted result has another gap as its cause.
_UNREPORTED: Final = ("before_start", "tainted")
_KEPT: Final = "kept"
#: Results have stopped waiting for the producer of these gaps.
_SILENT: Final = ("offline", "behind", "retired")
#: Ends the name of such a record, or of a loss, if its gap has a key. It is then from a report in the store.
_OF_KEY: Final = b" of a key"
#: A stage finds these gaps when it gets the events, too late for their results.
LATE: Final = ("late", "late_version")
#: The records of these have the times of events, and not those of their windows.
_OF_INPUT: Final = (*LATE, "dead_letter")

#: Why a result stays wrong: its input is gone, its period is closed, an earlier version has computed it, the
#: format level has no corrections, or it lies between two versions.
type Uncorrected = Literal["kept", "closed", "redeployed", "level", "cut"]
#: `stored`: the task has read the events, but too late for their results. `missing`: it has not got them.
#: `repeated`: a rewind, here or upstream, has found the gap in events that the task had already read.
Finding = Literal["stored", "missing", "repeated"]


def is_unstored(cause: str, since_ns: int | None) -> bool:
    """Return whether only the task knows of a gap. For a break in positions, the store also has the start."""
    return cause in ("offline", "behind", "retired", "repeat") or (cause == "lost" and bool(since_ns))


class _RecordOfLevel3(msgspec.Struct, array_like=True):
    cause: str
    route: str
    since_ns: int
    until_ns: int
    seen_ns: int
    is_accepted: bool = False


class _Record(msgspec.Struct, array_like=True):
    cause: str
    route: str
    device: str
    #: event times; 0 and `END_OF_TIME_NS` if they are not known
    since_ns: int
    until_ns: int
    #: when it was last seen, by the wall clock
    seen_ns: int
    state: Literal["open", "filled", "accepted"] = "open"
    #: when a final result last lacked its events, by the wall clock; 0 if none has
    marked_ns: int = 0
    #: whether `device` names a node, whose events may be of any device
    is_of_node: bool = False
    #: the event time of its newest tainted result, if it has one
    result_ns: int | None = None

    @property
    def can_be_marked(self) -> bool:
        """Whether a further tainted result may be due to it."""
        return not self.marked_ns or self.state == "open"

    @property
    def is_late(self) -> bool:
        """Whether the task has read its events, but too late for their results."""
        return self.state == "filled" and self.cause in LATE

    @property
    def missing(self) -> Range:
        """The input that it is about."""
        keys = Keys("device", self.device) if self.device and not self.is_of_node else ALL_KEYS
        return Range(keys, self.since_ns, self.until_ns)

    def is_silent_since(self, expired_ns: int) -> bool:
        """Return whether results no longer wait for its producer, whose last events may have expired."""
        return self.cause in _SILENT and self.state != "filled" and self.since_ns < expired_ns

    def silent_producer(self, name: bytes) -> bytes | None:
        """Return the producer that results have stopped waiting for, unless it is merged with others."""
        is_known = self.cause in _SILENT and not name.startswith(self.cause.encode())
        return producer_of(ProducerKey(name)) if is_known and len(name) > PRODUCER_PREFIX else None

    def include(self, other: _Record) -> None:
        """Extend it to another record of the same cause and state."""
        self.route = self.route if self.route == other.route else ""
        self.device = self.device if self.device == other.device else ""
        self.is_of_node |= other.is_of_node
        self.since_ns = min(self.since_ns, other.since_ns)
        self.until_ns = max(self.until_ns, other.until_ns)
        self.seen_ns = max(self.seen_ns, other.seen_ns)
        self.marked_ns = max(self.marked_ns, other.marked_ns)
        self.result_ns = self.result_ns and other.result_ns and max(self.result_ns, other.result_ns)

    def continue_from(self, known: _Record) -> None:
        """Take over what an earlier record of the same gap knows."""
        self.since_ns = min(self.since_ns, known.since_ns)
        if self.until_ns < self.since_ns:
            # A gap that is filled completely ends before it begins.
            self.until_ns = known.until_ns
        self.marked_ns = known.marked_ns
        self.result_ns = known.result_ns
        if self.cause == "dead_letter":
            self.seen_ns = known.seen_ns
        if not self.device:
            # A pipeline upstream repeats its gaps after a restart, without their producers.
            self.device = known.device
            self.is_of_node = known.is_of_node

    def applies_to(self, device: str) -> bool:
        """Return whether a result of a device, or one without any, may lack its events."""
        is_nested = f"{device}/".startswith(f"{self.device}/") or self.device.startswith(f"{device}/")
        return is_nested or self.is_of_node or not (device and self.device)

    def covers(self, other: _Record) -> bool:
        """Return whether it has the place and the end of another record.

        A replay starts without watermarks, so it may find an earlier start for the same events.
        """
        return (
            (not (self.route and other.route) or self.route == other.route)
            and (not (self.device and other.device) or self.device == other.device)
            and self.since_ns <= other.until_ns <= self.until_ns
        )

    def repeats(self, other: _Record) -> bool:
        """Return whether it has the cause and the place of another record, and its end or its first part."""
        is_same = (self.cause, self.route, self.device) == (other.cause, other.route, other.device)
        is_identified = self.until_ns < END_OF_TIME_NS or bool(self.device)
        is_first_part = 0 < self.since_ns == other.since_ns and self.until_ns < other.until_ns
        return is_same and is_identified and (self.until_ns == other.until_ns or is_first_part)


class GapRecords(msgspec.Struct, array_like=True):
    """The records of one task. They are saved with its checkpoint."""

    records: dict[bytes, _Record] = {}
    #: how many missed events are not reported as lost
    accepted_missed: int = 0
    #: when the operator last accepted all of them, by the wall clock
    accepted_ns: int = 0

    def add(
        self,
        name: bytes,
        gap: Gap,
        place: tuple[str, str],
        finding: Finding,
        now_ns: int,
        *,
        is_of_node: bool = False,
    ) -> None:
        """Add or change a gap. Call `drop_harmless` after the results that came with it.

        :param name: identifies its route and its producer
        :param place: its route and its device
        :param is_of_node: whether that is the name of a node instead
        """
        known = self.records.pop(self._name(name, gap.id), None)
        name += gap.id.to_bytes(8) + _OF_KEY * (gap.scope == "key" and gap.cause in (*_SILENT, "lost"))
        if gap.cause in _UNREPORTED or (gap.is_filled and known is None):
            return
        until_ns = END_OF_TIME_NS if gap.until_ns is None else max(0, gap.until_ns)
        record = _Record(
            gap.cause, *place, max(0, gap.since_ns or 0), until_ns, now_ns, is_of_node=is_of_node
        )
        if known is not None:
            record.continue_from(known)
        if finding == "stored":
            record.marked_ns = self._stored_ns(record)
        is_filled = gap.is_filled or finding == "stored"
        was_accepted = known is not None and known.state == "accepted" and until_ns <= known.until_ns
        if known is not None and known.state == "accepted" and not was_accepted:
            # A replay, here or upstream, may find a gap without an end first, and its end later.
            self.records[name + b" accepted"] = known
        if finding == "repeated":
            was_accepted = was_accepted or any(own.covers(record) for own in self._in_state("accepted"))
        elif not was_accepted:
            # A rewind upstream repeats its gaps with new ids, before this task is rewound, if at all.
            was_accepted = any(record.repeats(own) for own in self._in_state("accepted"))
        if is_filled and not (finding == "repeated" and record.marked_ns):
            record.state = "filled"
        elif was_accepted:
            record.state = "accepted"
        self.records[name] = record
        self._merge()

    def _name(self, name: bytes, gap_id: int) -> bytes:
        name += gap_id.to_bytes(8)
        return name + _OF_KEY if name + _OF_KEY in self.records else name

    def _stored_ns(self, late: _Record) -> int:
        """Return when a late event was stored. One that is redriven is as old as its dead letter."""
        letters = (own for own in self.records.values() if own.cause == "dead_letter")
        same = (own for own in letters if (own.route, own.until_ns) == (late.route, late.until_ns))
        return min((own.seen_ns for own in same), default=late.seen_ns)

    def remove(self, name: bytes, gap_id: int, *, seen_since_ns: int) -> None:
        """Forget a gap that affects no result, unless it was last seen before a time."""
        name = self._name(name, gap_id)
        if name in self.records and self.records[name].seen_ns >= seen_since_ns:
            del self.records[name]

    def _in_state(self, state: str) -> list[_Record]:
        return [own for own in self.records.values() if own.state == state]

    @property
    def awaits_marks(self) -> bool:
        """Whether `add_mark` can have an effect."""
        return any(own.can_be_marked for own in self.records.values())

    def add_mark(self, device: str, time_ns: int, now_ns: int, *, is_recomputed: bool = False) -> None:
        """Record a final result that is tainted `STATE_PARTIAL`.

        :param is_recomputed: a filled gap then counts as its cause only if no other gap can be. It becomes
            open, because the rewind has not helped
        """
        causes = [own for own in self.records.values() if own.since_ns <= time_ns and own.applies_to(device)]
        if is_recomputed:
            causes = [own for own in causes if own.state != "filled"] or causes
        for own in causes:
            if own.can_be_marked:
                if is_recomputed and own.state == "filled":
                    own.state = "open"
                own.marked_ns = now_ns
                own.result_ns = max(time_ns, own.result_ns or time_ns)

    def drop_harmless(self) -> None:
        """Forget the gaps that were filled before a result lacked their events."""
        for name in [name for name, own in self.records.items() if not own.marked_ns]:
            if self.records[name].state == "filled":
                del self.records[name]

    def add_denied(self, routes: Iterable[str], missed: int, now_ns: int) -> None:
        """Record that the node may not decrypt some stored events.

        :param missed: how many of them were counted as missed
        """
        self.accepted_missed += missed
        for route in routes:
            record = _Record(DENIED, route, "", 0, END_OF_TIME_NS, now_ns, "filled", END_OF_TIME_NS)
            self.records.setdefault(f"{DENIED} {route}".encode(), record)

    def add_lost_letters(self, route: str, now_ns: int) -> None:
        """Record that the dead letters were on the disk of a node that this one replaces."""
        self.records[b"lost letters"] = _Record(
            "lost_letters", route, "", 0, now_ns, now_ns, marked_ns=now_ns
        )

    def add_accepted(self, accepted_ns: int) -> None:
        """Record when the operator has accepted all gaps of the node that this one replaces."""
        self.accepted_ns = accepted_ns
        self.records[b"accepted"] = _Record("lost", "", "", 0, accepted_ns, accepted_ns, "accepted")

    def expire_denied(self, route: str, expired_ns: int) -> None:
        """Record that no rewind finds the denied events of a route, if they were stored before a time."""
        record = self.records.get(f"{DENIED} {route}".encode())
        if record is not None and record.state == "filled" and record.seen_ns <= expired_ns:
            record.state = "open"

    def include(self, others: Iterable[GapRecords]) -> None:
        """Take over the records of the tasks whose keys this one may get."""
        for other in others:
            self.records |= other.records
            self.accepted_missed = max(self.accepted_missed, other.accepted_missed)
            self.accepted_ns = max(self.accepted_ns, other.accepted_ns)
            self._merge()

    def _merge(self) -> None:
        """Merge the older half: the records of each device or, if that frees too little, of all devices."""
        while len(self.records) > RECORDS_MAX:
            older = [self.records.pop(name) for name in list(self.records)[: RECORDS_MAX // 2]]
            places = {(own.cause, own.state, own.route, own.device) for own in older}
            for record in older:
                place = f" {record.route} {record.device}" if len(places) < len(older) // 2 else ""
                name = f"{record.cause} {record.state}{place}".encode()
                merged = self.records.setdefault(name, record)
                if merged.state != record.state:
                    # Its state has changed since it got that name.
                    self.records[name + b" %d" % merged.seen_ns] = merged
                    merged = self.records[name] = record
                merged.include(record)

    def recompute(self, since_ns: int, retained_ns: int = 0, expired_ns: int = 0) -> None:
        """Record that the results from an event time on are computed again. The replay finds what remains.

        :param retained_ns: earlier results may depend on expired input, and then stay as they are
        :param expired_ns: when the newest such input was stored. Later late events stay until `remove_late`
        """
        first_ns = max(since_ns, retained_ns)
        for name, record in list(self.records.items()):
            is_kept = (record.cause, record.state) == (DENIED, "open") or record.is_silent_since(expired_ns)
            if record.state == "accepted" or is_kept:
                continue
            if record.since_ns >= first_ns or record.cause == DENIED:
                del self.records[name]
            record.until_ns = min(record.until_ns, first_ns - 1)
            is_stored = record.is_late and record.seen_ns > expired_ns
            if record.state == "filled" and since_ns <= record.until_ns and not is_stored:
                record.cause = _KEPT
                record.state = "open"

    def has_late(self, first_ns: int, last_ns: int) -> bool:
        """Return whether it reports late events between two times."""
        late = (own for own in self.records.values() if own.is_late)
        return any(own.since_ns <= last_ns and first_ns <= own.until_ns for own in late)

    def remove_late(self, since_ns: int) -> None:
        """Stop reporting the late events from a time on."""
        for name, own in list(self.records.items()):
            if own.is_late and since_ns <= own.since_ns and own.until_ns < END_OF_TIME_NS:
                del self.records[name]

    def add_kept(
        self, route: str, device: str, times_ns: tuple[int, int], now_ns: int, cause: Uncorrected = _KEPT
    ) -> None:
        """Record a window on an output that was not corrected. A rewind does that, unless input is gone."""
        new = _Record(cause, route, device, max(0, times_ns[0]), max(0, times_ns[1]), now_ns)
        if cause != _KEPT:
            new.state = "filled"
            new.marked_ns = now_ns
        name = f"{cause} {route} {device}".encode()
        if (known := self.records.pop(name, None)) is not None and known.state != "accepted":
            new.include(known)
        self.records[name] = new
        self._merge()

    def dropped_times(self) -> set[int]:
        """Return the times of the events that a stage has dropped, as for a missing row."""
        return {own.until_ns for own in self.records.values() if own.cause == "dropped"}

    def end_dropped(self, until_ns: int, is_checked: Callable[[Range], bool]) -> None:
        """Shorten the merged records of dropped events, because a repair has dropped none up to a time.

        :param is_checked: returns whether it has had the first event of a record
        """
        for name, own in list(self.records.items()):
            if name.startswith(b"dropped ") and is_checked(own.missing._replace(until_ns=own.since_ns)):
                own.since_ns = max(own.since_ns, until_ns + 1)
                if own.since_ns > own.until_ns:
                    del self.records[name]

    def has(self, name: bytes, gap_id: int) -> bool:
        """Return whether a gap has a record of its own."""
        return self._name(name, gap_id) in self.records

    def doubtful(self) -> list[tuple[Range, bytes | None]]:
        """Return the input that is missing, although the store may show no gap for it.

        Each range comes with its producer, if it has only the keys of that one.
        """
        return [
            (own.missing, own.silent_producer(name))
            for name, own in self.records.items()
            if not name.endswith(_OF_KEY) and is_unstored(own.cause, own.since_ns) and own.state != "filled"
        ]

    def silences(self, expired_ns: int) -> list[Range]:
        """Return the input of the silent producers whose last events may precede `expired_ns`."""
        return [own.missing for own in self.records.values() if own.is_silent_since(expired_ns)]

    def lost_since_ns(self, is_selected: Callable[[str], bool]) -> int | None:
        """Return the time of the first lost event of some routes, if there is one."""
        lost = (own for own in self.records.values() if own.cause == "lost" and own.state != "filled")
        return min((own.since_ns for own in lost if own.route and is_selected(own.route)), default=None)

    def accept(self, is_selected: Callable[[str], bool]) -> bool:
        """Stop reporting the gaps on some routes. Return whether there were any."""
        selected = [
            own for own in self.records.values() if own.state != "accepted" and is_selected(own.route)
        ]
        for record in selected:
            record.state = "accepted"
        return bool(selected)

    @property
    def are_accepted(self) -> bool:
        """Whether the operator has accepted every gap."""
        return all(own.state == "accepted" for own in self.records.values())

    def missed(self, counters: Mapping[str, int]) -> int:
        """Return the missed events that are neither recovered nor accepted."""
        return max(0, counters.get("missed", 0) - counters.get("recovered", 0) - self.accepted_missed)

    def summary(
        self,
        expired_ns: int,
        input_expired_ns: int,
        *,
        has_missed: bool,
        lookback_ns: int = 0,
        lookahead_ns: int = 0,
    ) -> TaskGaps | None:
        """Return what is to be reported, if anything.

        :param expired_ns: the results from before this time have expired
        :param input_expired_ns: and the input that was stored before this time; 0 if none has
        :param lookback_ns: by how much the other input of an event's results can be earlier
        :param lookahead_ns: by how much a result can be earlier than an event that it depends on
        """
        merged: dict[tuple[object, ...], _Record] = {}
        for own in self.records.values():
            if own.state != "accepted" and max(own.seen_ns, own.until_ns) > expired_ns:
                # A rewind keeps the results from before the retained input.
                needed_ns = min(own.marked_ns, own.result_ns or own.marked_ns)
                if input_expired_ns and own.cause != DENIED:
                    needed_ns = min(needed_ns, own.since_ns - lookback_ns * (own.cause in _OF_INPUT))
                is_filled = own.state == "filled" and needed_ns > input_expired_ns
                shown = structs.replace(own, state="filled" if is_filled else "open")
                merged.setdefault((own.cause, is_filled, own.route, own.device), shown).include(shown)
        rows = [
            GapRow(
                own.cause,
                "filled" if own.state == "filled" else "open",
                own.route,
                own.device,
                own.since_ns,
                None if own.until_ns == END_OF_TIME_NS else own.until_ns,
            )
            for own in sorted(merged.values(), key=lambda own: (own.state != "filled", own.since_ns))
        ]
        if has_missed and not any(row.cause == "lost" for row in rows):
            rows.append(GapRow("lost", "open"))
        if not rows:
            return None
        rewind_ns = max(0, rows[0].since_ns - lookahead_ns) if rows[0].state == "filled" else None
        return TaskGaps(rows[:ROWS_MAX], len(rows[ROWS_MAX:]), rewind_ns)


class GapRecordsOfLevel3(msgspec.Struct, array_like=True):
    """The records as Meshfold 0.4 has saved them."""

    records: dict[bytes, _RecordOfLevel3] = {}
    accepted_missed: int = 0

    def upgraded(self) -> GapRecords:
        """Return them in the present form. They do not say what is stored, so a rewind has to find out."""
        records = {
            name: _Record(
                own.cause,
                own.route,
                "",
                own.since_ns,
                own.until_ns,
                own.seen_ns,
                "accepted" if own.is_accepted else "filled" if own.cause.startswith("late") else "open",
                own.seen_ns,
            )
            for name, own in self.records.items()
        }
        return GapRecords(records, self.accepted_missed)
