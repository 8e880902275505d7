//! Runs the turn: one thread at a time carries out the steps that the engine returns.
//!
//! No Python code is called and no Python object is released while the engine's lock is held. The interpreter lock is
//! never held while waiting.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use meshfold_core::engine::{
    Call, Engine, INPUT_EVENTS_MAX, Outcome, Refused, SideItem, TurnAction,
};
use meshfold_core::event::Event;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;

use crate::callbacks::{Callback, outcome_of};
use crate::errors::{error, raise};
use crate::event::taint_names;
use crate::graph::{FAILURES_MAX, GraphBase, State, locked, me};
use crate::mailbox::{lane_of, no_credit, too_large};
use crate::observers::call_observer;

/// How long a thread waits for room before it checks for a deadlock. A reader may just be starting.
pub(crate) const DEADLOCK_AFTER: Duration = Duration::from_secs(1);

/// What to do if the input queue is full.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Full {
    /// Wait without the interpreter lock.
    Wait,
    /// Raise `WouldBlock`.
    Raise,
}

impl GraphBase {
    /// Number and queue events, then run the turn unless another thread is running it.
    pub(crate) fn submit(
        &self,
        py: Python<'_>,
        text: &str,
        full: Full,
        mut put: impl FnMut(&mut Engine) -> Result<(), Refused>,
    ) -> PyResult<()> {
        let mut waited = None;
        loop {
            let mut state = self.state();
            let refused = match put(&mut state.engine) {
                Ok(()) if state.owner != 0 => return Ok(()),
                Ok(()) => return self.turn(py, state, None),
                Err(refused) => refused,
            };
            let inside = state.owner == me();
            drop(state);
            match refused {
                Refused::Full if inside || full == Full::Raise => {
                    return Err(no_room(py, text, inside));
                }
                Refused::NoCredit(edge) | Refused::Rejected(edge)
                    if inside || full == Full::Raise || refused == Refused::Rejected(edge) =>
                {
                    let state = self.state();
                    let (name, row) = (state.engine.name(edge), state.engine.credit_of(edge));
                    drop(state);
                    let rejected = refused == Refused::Rejected(edge);
                    let class = if rejected { "QueueFull" } else { "WouldBlock" };
                    let capacity = row.map_or(0, |row| row.capacity);
                    return Err(no_credit(py, class, text, &name, capacity));
                }
                Refused::NoCredit(edge) | Refused::Rejected(edge) => {
                    self.wait_for_credit(py, text, edge, &mut waited)?;
                }
                Refused::TooLarge(edge, most) => {
                    let name = self.state().engine.name(edge);
                    return Err(too_large(py, text, &name, most));
                }
                Refused::Full => {
                    py.detach(|| {
                        let state = self.state();
                        if state.engine.room_in(lane_of(text)) {
                            return Ok(());
                        }
                        self.nap(state)
                    })?;
                    py.check_signals()?;
                }
                Refused::Owned => {
                    let what = format!("only the owner of {text} can publish on it");
                    let fix = "write through its binding or operator";
                    return Err(error(py, "WiringError", &what, fix, ("item", text)));
                }
                Refused::Closed => return Err(closed(py, text)),
                Refused::Expired => {
                    let what = format!(
                        "{text} is ephemeral, and its time to live is over or was never declared"
                    );
                    let fix = "declare it with graph.ephemeral";
                    return Err(error(py, "WiringError", &what, fix, ("item", text)));
                }
                Refused::Tainted(above) => return Err(tainted(py, text, above)),
                Refused::Level => {
                    let what = format!("a correction on {text} needs format level 5");
                    let fix = "raise the level with `meshfold upgrade finish`";
                    return Err(error(py, "WiringError", &what, fix, ("item", text)));
                }
                Refused::Batch(why) => {
                    let what = format!("not a batch: {}", why.0);
                    return Err(error(py, "DecodeError", &what, "", ("reason", "batch")));
                }
                Refused::Producers => {
                    let what = "too many producers on one route";
                    return Err(error(py, "DecodeError", what, "", ("reason", "limit")));
                }
            }
        }
    }

    /// Wait for credit on an edge, without the interpreter lock. Events that were numbered before are delivered first.
    fn wait_for_credit(
        &self,
        py: Python<'_>,
        text: &str,
        edge: u32,
        since: &mut Option<Duration>,
    ) -> PyResult<()> {
        self.run(py)?;
        let now = self.changed.now(py)?;
        let waited = now.saturating_sub(*since.get_or_insert(now));
        let mut state = self.state();
        let limit = state.engine.block_ns(edge);
        if limit > 0 && waited >= Duration::from_nanos(limit.unsigned_abs()) {
            let (name, row) = (state.engine.name(edge), state.engine.credit_of(edge));
            drop(state);
            let capacity = row.map_or(0, |row| row.capacity);
            return Err(no_credit(py, "QueueFull", text, &name, capacity));
        }
        if limit == 0 {
            state.begin_to_wait(edge, text);
            if waited >= DEADLOCK_AFTER
                && let Some(queues) = state.deadlock(edge)
            {
                state.end_to_wait();
                let names: Vec<_> = queues.iter().map(|id| state.engine.name(*id)).collect();
                drop(state);
                return Err(deadlock(py, text, &names));
            }
        }
        drop(state);
        py.detach(|| {
            let mut state = self.state();
            let row = state.engine.credit_of(edge);
            let mut napped = Ok(());
            if row.is_some_and(|row| row.available == 0) {
                state.engine.waits_for(edge, true);
                napped = self.nap(state);
                state = self.state();
                state.engine.waits_for(edge, false);
            }
            state.end_to_wait();
            napped
        })?;
        py.check_signals()
    }

    /// Continue with events that waited for credit.
    pub(crate) fn let_on(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = self.state();
        if state.engine.resume_held() && state.owner == 0 {
            return self.turn(py, state, None);
        }
        let sleepers = std::mem::take(&mut state.sleepers);
        drop(state);
        if sleepers {
            self.changed.notify_all();
        }
        let mut interrupted = None;
        self.wake_waiting(py, &mut interrupted);
        interrupted.map_or(Ok(()), Err)
    }

    /// Run the turn, unless another thread is running it or there is nothing to do.
    pub(crate) fn run(&self, py: Python<'_>) -> PyResult<()> {
        let state = self.state();
        if state.owner != 0 || state.engine.idle() {
            return Ok(());
        }
        self.turn(py, state, None)
    }

    /// Run the turn to its end. Exceptions that are not an `Exception`, such as `KeyboardInterrupt`, are raised after
    /// it.
    pub(crate) fn turn<'a>(
        &'a self,
        py: Python<'_>,
        state: MutexGuard<'a, State>,
        mut interrupted: Option<PyErr>,
    ) -> PyResult<()> {
        let mut held = Some(state);
        let mut traced = false;
        // All observers of an event share one Python object.
        let mut last: Option<(Arc<Event>, Py<crate::event::Event>)> = None;
        loop {
            // Only sampled events need the time after each step.
            if traced && held.is_none() {
                self.tick_spans(py);
            }
            let mut state = held.take().unwrap_or_else(|| self.state());
            let step = state.engine.step();
            traced = state.engine.tracer.is_open();
            if let TurnAction::Idle = step {
                return self.end_turn(py, state, interrupted);
            }
            state.owner = me();
            if let TurnAction::Tick(id, inputs) = &step {
                let state = self.run_tick(py, state, (*id, inputs), &mut interrupted);
                held = self.keep_lock(state);
                continue;
            }
            let room = state.engine.room() > 0;
            let sleepers =
                matches!(step, TurnAction::Ready(_)) && std::mem::take(&mut state.sleepers);
            let (callback, route) = match &step {
                TurnAction::Ready(id) | TurnAction::Spill(id, _) | TurnAction::Refill(id) => {
                    (state.callback(*id), None)
                }
                TurnAction::Observe(id, event) => (state.callback(*id), state.route_of(py, event)),
                TurnAction::Apply(call) => (state.callback(call.node), None),
                TurnAction::ApplyRun(call) => (state.callback(call.node), None),
                TurnAction::Encode(_)
                | TurnAction::Failed(..)
                | TurnAction::Tick(..)
                | TurnAction::Idle => (None, None),
            };
            drop(state);
            match step {
                TurnAction::Idle | TurnAction::Tick(..) => {}
                TurnAction::Ready(edge) => {
                    if sleepers {
                        self.changed.notify_all();
                    }
                    if let Some(wake) = callback.as_deref().and_then(Callback::wake) {
                        let result = wake.call0(py).map(|_| ());
                        self.note(py, edge, result, &mut interrupted);
                    }
                }
                TurnAction::Spill(edge, event) => match callback.as_deref() {
                    Some(callback) => self.keep_spilled(py, edge, &event, callback),
                    None => self.state().engine.spilled(edge, &event, false),
                },
                TurnAction::Refill(edge) => {
                    let came = callback
                        .as_deref()
                        .map_or(Ok(false), |callback| self.bring_back(py, edge, callback));
                    if !matches!(came, Ok(true)) {
                        self.state().engine.give_up_refill(edge);
                    }
                    self.note(py, edge, came.map(|_| ()), &mut interrupted);
                }
                TurnAction::Observe(edge, event) => {
                    if let (Some(Callback::Observe(callback)), Some(route)) =
                        (callback.as_deref(), route)
                    {
                        let known = last
                            .as_ref()
                            .filter(|(inner, _)| Arc::ptr_eq(inner, &event));
                        let object = match known {
                            Some((_, object)) => Ok(object.clone_ref(py)),
                            None => Py::new(py, crate::event::Event::new(event.clone(), route)),
                        };
                        let result = object.and_then(|object| {
                            let result = call_observer(callback, object.bind(py));
                            last = Some((event, object));
                            result
                        });
                        if let Err(error) = &result {
                            self.keep_exception(py, error);
                            let why = error.to_string();
                            self.state().engine.fail_step(edge, &why, None);
                        }
                        self.note(py, edge, result, &mut interrupted);
                    }
                }
                TurnAction::Apply(call) => {
                    held = self.apply(py, callback, *call, &mut interrupted);
                }
                TurnAction::ApplyRun(call) => {
                    self.apply_run(py, callback.as_deref(), *call, &mut interrupted);
                }
                TurnAction::Encode(side) => held = self.apply_side(py, *side, &mut interrupted),
                TurnAction::Failed(id, why) => {
                    self.keep_failure(py, id, &why);
                    self.note(py, id, self.tell_failure(py, id, &why), &mut interrupted);
                }
            }
            if room && held.is_none() {
                self.wake_waiting(py, &mut interrupted);
            }
        }
    }

    /// Give up the turn, and wake those who wait for its end.
    #[inline]
    fn end_turn(
        &self,
        py: Python<'_>,
        mut state: MutexGuard<'_, State>,
        mut interrupted: Option<PyErr>,
    ) -> PyResult<()> {
        state.owner = 0;
        state.turns += 1;
        let (sleepers, due) = (std::mem::take(&mut state.sleepers), state.engine.due());
        drop(state);
        if sleepers {
            self.changed.notify_all();
        }
        if due < i64::MAX {
            let result = self.ring_at(py, due);
            self.note(py, 0, result, &mut interrupted);
        }
        self.deferred_drops.empty();
        self.wake_waiting(py, &mut interrupted);
        interrupted.map_or(Ok(()), Err)
    }

    /// Run a callback for the engine. Returns the lock if the next step can continue with it.
    fn apply(
        &self,
        py: Python<'_>,
        callback: Option<Arc<Callback>>,
        call: Call,
        interrupted: &mut Option<PyErr>,
    ) -> Option<MutexGuard<'_, State>> {
        let outcome = match callback.as_deref() {
            Some(Callback::Node(functions)) => {
                let result = functions.run_item(
                    py,
                    self,
                    call.function,
                    (call.node, call.stage),
                    &call.item,
                );
                let result = result.inspect_err(|error| self.keep_exception(py, error));
                outcome_of(py, result, interrupted)
            }
            _ => Outcome::Discard,
        };
        // This may be the last reference, so drop it before taking the lock.
        drop(callback);
        let mut state = self.state();
        state.engine.resume(call, outcome);
        self.keep_lock(state)
    }

    /// Encode an item of a side output for the engine. Returns the lock if the next step can continue with it.
    fn apply_side(
        &self,
        py: Python<'_>,
        side: SideItem,
        interrupted: &mut Option<PyErr>,
    ) -> Option<MutexGuard<'_, State>> {
        let outcome = outcome_of(py, self.encode_side(py, &side), interrupted);
        let mut state = self.state();
        state.engine.resume_side(side, outcome);
        self.keep_lock(state)
    }

    /// Return the lock if the next step can continue with it.
    fn keep_lock<'a>(&self, state: MutexGuard<'a, State>) -> Option<MutexGuard<'a, State>> {
        // A clock written in Python must be read without the lock.
        if self.deferred_drops.is_empty() && !state.engine.tracer.is_open() {
            return Some(state);
        }
        drop(state);
        self.deferred_drops.empty();
        None
    }

    /// Record the exception of an observer, so that the other observers are still called.
    pub(crate) fn note(
        &self,
        py: Python<'_>,
        edge: u32,
        result: PyResult<()>,
        interrupted: &mut Option<PyErr>,
    ) {
        let Err(failure) = result else { return };
        if !failure.is_instance_of::<PyException>(py) {
            return crate::lazy::interrupt(py, failure, interrupted);
        }
        self.keep_failure(py, edge, &failure.to_string());
    }

    pub(crate) fn keep_failure(&self, py: Python<'_>, id: u32, text: &str) {
        let name = self.state().engine.name(id);
        let mut failures = locked(&self.failures);
        failures.0 += 1;
        if failures.1.len() >= FAILURES_MAX {
            failures.1.pop_front();
        }
        failures.1.push_back((name.clone(), text.to_owned()));
        drop(failures);
        if let Some(host) = self.changed.host()
            && let Err(error) = host.call_method1(py, "failed", (&name, text))
        {
            error.write_unraisable(py, None);
        }
    }

    /// Whether a caller waits for room without blocking a thread.
    pub(crate) fn waits(&self) -> bool {
        self.waiting.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Call the functions of callers who wait for room without blocking a thread.
    fn wake_waiting(&self, py: Python<'_>, interrupted: &mut Option<PyErr>) {
        if !self.waits() {
            return;
        }
        let calls = std::mem::take(&mut *locked(&self.rooms));
        self.waiting
            .store(false, std::sync::atomic::Ordering::Release);
        for call in calls {
            let result = call.call0(py).map(|_| ());
            self.note(py, 0, result, interrupted);
        }
    }
}

pub(crate) fn tainted(py: Python<'_>, text: &str, above: u64) -> PyErr {
    let names = taint_names(above).join(", ");
    let what = format!("the taints {names} exceed the declared bound of {text}");
    let fix = "repair the event before it is published here, or declare a wider bound with graph.bound_taints";
    raise(
        py,
        "TaintExceeded",
        &what,
        fix,
        &[("route", &text), ("taints", &names)],
    )
}

/// The error for a closed graph.
pub(crate) fn closed(py: Python<'_>, text: &str) -> PyErr {
    let what = format!("the graph is closed, so nothing can be published on {text}");
    let fix = "create a new graph, or close this one later";
    error(py, "WiringError", &what, fix, ("item", text))
}

/// The error for a publish that would wait forever.
pub(crate) fn deadlock(py: Python<'_>, text: &str, queues: &[String]) -> PyErr {
    let names = queues.join(", ");
    let what = format!(
        "publishing on {text} would wait forever: {names} are full, and all their readers wait for room in these queues"
    );
    let fix = "publish fewer events for each event read, read on another thread, or choose an overflow rule that drops events";
    raise(
        py,
        "Deadlock",
        &what,
        fix,
        &[("route", &text), ("queues", &names)],
    )
}

fn no_room(py: Python<'_>, text: &str, inside: bool) -> PyErr {
    let what = format!("the input queue of the graph is full ({INPUT_EVENTS_MAX} events)");
    let (class, fix) = if inside {
        ("QueueFull", "publish less inside an observer")
    } else {
        (
            "WouldBlock",
            "use publish, which waits for room, or apublish, which does so without blocking the event loop",
        )
    };
    error(py, class, &what, fix, ("route", text))
}
