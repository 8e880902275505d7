"""The failure policy of a pipeline.

`StepAttempts` runs each step after a savepoint, and decides what happens to a step that fails.

Invariants:
- A step that is retried, and an event that becomes a dead letter, leave no trace in the state or the outputs.
- An attempt counts only if its event was the first of its step. Earlier events of a failed step are
  reprocessed without backoff.
- A failing window or timer cannot be attributed to an event. Its last attempt is kept, so only its result is
  missing.
- The attempt count is not saved, so a new run starts at 1.
- A step never waits for a lazy payload. It is rolled back, and repeated with a single event when the fetch
  has ended. That is not an attempt, and a fetch that fails is not retried.
"""

import hashlib
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from datetime import UTC, datetime
from functools import partial
from typing import Any, Final, Literal

from meshfold_core.kernel.consumer_hooks import ConsumerHooks
from meshfold_core.model.event import Event
from meshfold_core.model.failure_policy import Retry, is_unfetched
from meshfold_core.model.route import Route
from meshfold_core.operators.savepoints import Savepoints, StepFailure, StepOutcome
from meshfold_core.payloads.background import BackgroundFetches
from meshfold_core.payloads.payloads import fetch_valid
from meshfold_mesh.consumers.pipelines.steps.step_planner import EVENTS_MAX, GROWTH
from meshfold_mesh.consumers.pipelines.task import JoinedReports, TaskContext
from meshfold_native import PayloadPending, describe_key, push_events, take_result, wall_ns

__all__ = ("DEFAULT_RETRY", "RESULT_PREFIX", "StepAttempts", "StepKind")

#: The default has few attempts, because a persistent error blocks all later events.
DEFAULT_RETRY: Final = Retry(3)
#: The results of one step that get a dead letter each. Further ones share a dead letter.
RESULT_LETTERS_MAX: Final = 100
#: Characters of an error in the dead letter of a result, so that its advice is not truncated.
_ERROR_CHARS_MAX: Final = 400
#: The id of the dead letter of a skipped result begins with this.
RESULT_PREFIX: Final = "result-"
_RETRYING: Final = "retrying"

#: What a step works on: input events, initial events, the results of actors, the time, or an action such as
#: the progress of a source.
StepKind = Literal["input", "initial", "results", "timers", "action"]


@dataclass(slots=True)
class _Failing:
    """The work that is being retried."""

    subject: str
    attempts: int = 0
    #: the failed attempts of each result
    results: Counter[object] = field(default_factory=Counter[object])


class StepAttempts:
    """The attempts of one run.

    :param policies: the retry policies of the operators that have their own, by operator number
    :param route: the route under which the dead letters of results are listed
    """

    def __init__(
        self,
        context: TaskContext,
        savepoints: Savepoints,
        hooks: ConsumerHooks,
        policies: Mapping[int, Retry],
        route: Route[Any],
    ) -> None:
        self._context = context
        self._savepoints = savepoints
        self._hooks = hooks
        self._policies = policies
        self._route = route
        self._failing: dict[StepKind, _Failing] = {}
        #: the most events or results in the next step, if that is limited after a failure
        self._limits: dict[StepKind, int] = {}
        self._fetches: dict[StepKind, BackgroundFetches] = {}

    def push(
        self,
        kind: StepKind,
        route: Route[Any],
        events: list[Event[Any]],
        deliver: Callable[[], object] | None = None,
        *,
        stored_ns: Sequence[int] = (),
        reports: JoinedReports = (),
    ) -> int:
        """Push events into the graph. Return how many leading events are done or have become dead letters.

        :param deliver: an alternative way to deliver a single event
        :param stored_ns: see `Task.take`
        :param reports: likewise
        """
        context = self._context
        if len(events) > (limit := self._limits.get(kind, EVENTS_MAX)):
            events = events[:limit]
        refused: list[int] = []
        count = len(events)
        reports = [report for report in reports if report[0] < count]

        def push_all() -> None:
            start = 0
            for end, push_report in (*reports, (count, None)):
                refused.append(push_events(context.graph, route, events[start:end], stored_ns[start:end]))
                if push_report is not None:
                    push_report()
                start = end

        if (outcome := self._attempt(kind, deliver or push_all, count)) is None:
            return 0
        if outcome.failures and (reports or any(refused)) and count > 1:
            # It is not known how far the step has come.
            return self._narrow(kind, 1)
        first = events[0]
        done = self._settle(
            kind, outcome, max(1, count - outcome.skipped), count, f"the event {first.id}", lambda: first
        )
        if done and any(refused):
            context.counters["refused"] += sum(refused)
        return done

    def send_results(self, most: int) -> int:
        """Let results leave their actors. Return how many are done or dead letters."""
        most = min(most, self._limits.get("results", most))
        if (outcome := self._attempt("results", int, most)) is None:
            return 0
        return self._settle(
            "results",
            outcome,
            outcome.sent,
            most,
            "a result of an actor",
            lambda: take_result(self._context.graph, *outcome.last_sender),
        )

    def run(self, kind: StepKind, action: Callable[[], object]) -> bool:
        """Run a step that has no events. Return whether it is done."""
        outcome = self._attempt(kind, action, 1)
        return outcome is not None and bool(self._settle(kind, outcome, 1, 1, "", lambda: None))

    @property
    def is_retrying(self) -> bool:
        """Whether a step has failed, and is being retried."""
        return bool(self._failing)

    def forget(self, kind: StepKind) -> None:
        """Record that nothing of this kind is being retried."""
        if self._failing.pop(kind, None) is not None and not self._failing:
            self._context.graph.problems.clear(_RETRYING)

    def _attempt(self, kind: StepKind, action: Callable[[], object], size: int) -> StepOutcome | None:
        """Run a step with up to `size` events or results. Return None if it has to wait for a payload."""
        hooks = self._hooks
        if (fetches := self._fetches.get(kind)) is not None and fetches.is_running:
            self._context.clock.pause(fetches.next_pause_s())
            return None
        hooks.has_pending_payload = False
        hooks.fetch = partial(self._fetch, kind, size)
        outcome = self._savepoints.attempt(action, size if kind == "results" else 0)
        if stray := self._savepoints.stray:
            self._log(stray)
            self._skip_results(stray, 1)
            stray.clear()
        if hooks.has_pending_payload:
            self._narrow(kind, 1)
            if size == 1:
                self._context.clock.pause(self._fetches[kind].next_pause_s())
            return None
        self._fetches.pop(kind, None)
        self._log(outcome.failures)
        return outcome

    def _fetch(self, kind: StepKind, size: int, event: Event[Any]) -> bytes:
        """Return a lazy payload in a step. Only a step of one event gets it, so that memory stays bounded."""
        if kind not in self._fetches:
            payloads = self._context.graph.payloads
            self._fetches[kind] = BackgroundFetches(partial(fetch_valid, payloads))
        try:
            if self._hooks.has_pending_payload or size > 1:
                raise PayloadPending
            return self._fetches[kind].get(event)
        except PayloadPending:
            self._hooks.has_pending_payload = True
            raise

    def _log(self, failures: list[StepFailure]) -> None:
        for failure in failures[:RESULT_LETTERS_MAX]:
            if failure.error is not None and not failure.is_final:
                self._hooks.on_exception(failure.name, failure.error)

    def _settle(
        self,
        kind: StepKind,
        outcome: StepOutcome,
        begun: int,
        offered: int,
        subject: str,
        take_culprit: Callable[[], Event[Any] | None],
    ) -> int:
        """Finish a step in which `begun` events have started, and return how many are done."""
        failures = outcome.failures
        if not failures:
            if self._limits and (limit := self._limits.pop(kind, EVENTS_MAX)) * GROWTH < EVENTS_MAX:
                self._limits[kind] = limit * GROWTH
            self.forget(kind)
            return begun
        blamed = [failure for failure in failures if failure.is_blamed]
        if begun > 1 and (blamed or not all(failure.is_final for failure in failures)):
            return self._narrow(kind, begun - 1 if blamed or begun < offered else begun // 2)
        failing = self._failing.get(kind)
        if failing is None or failing.subject != subject:
            failing = self._failing[kind] = _Failing(subject)
        failing.attempts += 1
        if (retried := self._to_retry(failing, blamed, failures)) is not None:
            self._narrow(kind, 1)
            what = subject if blamed else _result_text(retried)
            text = f"{retried.name} has failed for {what} (attempt {failing.attempts}), and will retry"
            self._context.graph.problems.report(_RETRYING, f"{text}: {retried.why}")
            self._context.clock.pause(self._policy(retried).delay(failing.attempts))
            return 0
        if failing.attempts > 1:
            # The log repeats the last text when the problem clears, which must not read as a success.
            last = (blamed or failures)[0]
            text = f"{last.name} has given up on {subject if blamed else _result_text(last)}"
            self._context.graph.problems.report(_RETRYING, f"{text}: {last.why}")
        self.forget(kind)
        if not blamed:
            self._savepoints.keep()
            self._skip_results(failures, failing.attempts)
            return begun
        self._narrow(kind, 1)
        if (event := take_culprit()) is not None:
            reason = f"{blamed[0].name}: {blamed[0].why}"
            self._context.dead.add(
                event,
                event.route.schema.description,
                reason,
                attempts=failing.attempts,
                is_unfetched=is_unfetched(blamed[0].error),
            )
            self._context.push_gap(event)
        return 1

    def _narrow(self, kind: StepKind, limit: int) -> int:
        self._savepoints.roll_back()
        self._limits[kind] = limit
        return 0

    def _policy(self, failure: StepFailure) -> Retry:
        return self._policies.get(failure.number, self._hooks.retry)

    def _to_retry(
        self, failing: _Failing, blamed: list[StepFailure], failures: list[StepFailure]
    ) -> StepFailure | None:
        """Return the failure for which the step is retried, if there is one."""
        if blamed:
            is_over = any(
                failure.is_final or failing.attempts > self._policy(failure).times for failure in blamed
            )
            return None if is_over else blamed[0]
        failing.results.update({(failure.number, failure.result) for failure in failures})
        for failure in failures:
            times = self._policy(failure).times
            # A result that fails only later gets its attempts, too.
            # But among many results, some new one may fail each time.
            has_attempts = (
                failing.results[failure.number, failure.result] <= times and failing.attempts <= 2 * times
            )
            if has_attempts and not failure.is_final:
                return failure
        return None

    def _skip_results(self, failures: list[StepFailure], attempts: int) -> None:
        for failure in failures[:RESULT_LETTERS_MAX]:
            self._skip(failure, _result_text(failure), 1, attempts)
        if more := failures[RESULT_LETTERS_MAX:]:
            self._skip(more[0], f"{_result_text(more[0])} and {len(more) - 1} more", len(more), attempts)

    def _skip(self, failure: StepFailure, what: str, count: int, attempts: int) -> None:
        result = failure.result or (wall_ns(self._context.graph), len(self._context.dead))
        digest = hashlib.sha256(repr((failure.name, result)).encode()).hexdigest()
        reason = (
            f"{failure.name}: {failure.why[:_ERROR_CHARS_MAX]} ({what} was skipped, and cannot be redriven: "
            "seek the consumer to its first event to compute it again)"
        )
        self._context.dead.add_without_event(
            RESULT_PREFIX + digest[:24], self._route, reason, events=count, attempts=attempts
        )


def _result_text(failure: StepFailure) -> str:
    if failure.result is None:
        return "a result"
    key, time_ns = failure.result
    time = datetime.fromtimestamp(time_ns // 10**6 / 1000, UTC).isoformat(timespec="milliseconds")
    return f"the result at {time}" if key is None else f"the result of the {describe_key(key):.200} at {time}"
