"""What programs can call takes durations, instants and choices in one way."""

import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest

from meshfold.actors import Network, Restart, template
from meshfold.core import Graph, ManualClock, PayloadPolicy, Retry
from meshfold.core.errors import WiringError
from meshfold_actors.network import ActorOptions
from meshfold_core.flow.mailbox import MailboxConfig
from tools import public_objects

TIMES = re.compile(
    r"(\w+_)?(timeout|seconds|period|lease|grace|deadline|delay|within|ttl|age|wait|idle|linger|retention|lasts|duration|"
    r"backoff|backoff_max|width|slide|gap|out_of_orderness|expire|time|times|wall_ns|not_before|s)"
)
CHOICES = re.compile(
    r"delivery|overflow(_policy)?|backpressure|async_boundary|credit_class|level|secrecy|severity"
)
#: Numbers with such a name that are no times, fields of records that are in ns like `Event.time`, and what
#: only Meshfold calls.
OTHERS = {
    "Context shutdown_timeout_s",
    "Image time",
    "KeyState time",
    "Node wait_s",
    "NodeAdmin.next_tick seconds",
    "Publisher.wait_for_published timeout_s",
    "Restart times",
    "Retry times",
    "Route linger",
    "Route retention",
    "Signal time",
    "SimulatedMesh.bandwidth bytes_per_s",
    "Tracing.start records_per_s",
    "Tracing.start roots_per_s",
    "Transport.barrier timeout_s",
    "Transport.request timeout_s",
}


def parameters() -> Iterator[tuple[str, str, str]]:
    """Yield each call with the name and the annotation of a parameter.

    Programs do not construct returned types.
    """
    calls: dict[str, Any] = {
        name: thing for things in public_objects.packages().values() for name, thing in things.items()
    }
    for name, kind in public_objects.documented().items():
        if inspect.isclass(kind):
            calls |= {f"{name}.{own}": member for own, member in public_objects.members(kind)}
    for name, call in calls.items():
        try:
            signature = inspect.signature(call, annotation_format=Format.STRING)
        except TypeError, ValueError:
            continue
        yield from ((name, own.name, str(own.annotation)) for own in signature.parameters.values())
    yield from (
        ("Network.add", name, str(kind))
        for name, kind in get_annotations(ActorOptions, format=Format.STRING).items()
    )


def test_no_time_is_only_a_number_and_no_choice_any_text() -> None:
    wrong = [
        f"{call} {name}: {annotation}"
        for call, name, annotation in parameters()
        if f"{call} {name}" not in OTHERS and not call.endswith(".collect")
        if (CHOICES.fullmatch(name) and re.search(r"\bstr\b", annotation))
        or (
            TIMES.fullmatch(name)
            and re.search(r"\b(float|int|str)\b", annotation)
            and not re.search(r"Duration|Instant|timedelta|datetime|str \| float", annotation)
        )
    ]
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("five", ["5s", "5000ms", timedelta(seconds=5)])
def test_options_with_equal_durations_are_equal(five: Any) -> None:
    assert Retry(1, backoff=five, backoff_max=five) == Retry(1, backoff=5, backoff_max=5.0)
    assert Restart(within=five) == Restart(within=5)
    assert MailboxConfig(ttl=five, lease=five) == MailboxConfig(ttl=5, lease=5)
    assert PayloadPolicy(timeout=five) == PayloadPolicy(timeout=5)
    assert template("interval", every=five) == template("interval", every=5.0)


def test_a_clock_takes_a_datetime() -> None:
    assert ManualClock(datetime(1970, 1, 2, tzinfo=UTC)).now() == (86_400 * 10**9, 0)


def test_a_wrong_duration_is_refused_by_its_name() -> None:
    with pytest.raises(WiringError, match="deadline cannot be '5 s'"):
        Network(Graph(), "desk").add("pass", template("pass"), deadline="5 s")
