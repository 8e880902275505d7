//! Steps of a supervised graph; see `core/src/engine/savepoint.rs`.

use std::collections::HashMap;

use meshfold_core::engine::{Failure, SUPERVISOR};
use meshfold_core::value::object::unsaved_during;
use pyo3::prelude::*;

use crate::callbacks::Callback;
use crate::event::Event;
use crate::graph::GraphBase;
use crate::saved_state::{prepare_all, unsavable};

/// Exceptions with different messages that one step keeps. Further failures have only their message.
const EXCEPTIONS_MAX: usize = 1024;

/// The exceptions of the present step, by their messages.
pub(crate) type Exceptions = HashMap<String, Py<PyAny>>;

/// (id, name, message, whether its cause is to blame, (key, time) of its item, exception)
type FailureRow = (
    u32,
    String,
    String,
    bool,
    Option<(Option<String>, i64)>,
    Option<Py<PyAny>>,
);
/// (failures, pushed events that were left out, results that were sent, (actor, output) of the last one)
type ProgressRow = (Vec<FailureRow>, usize, usize, (u32, usize));

impl GraphBase {
    /// Keep the exception of a function for the supervisor, if there is one.
    #[cold]
    pub(crate) fn keep_exception(&self, py: Python<'_>, error: &PyErr) {
        if !self.state().engine.is_supervised() {
            return;
        }
        let (why, value) = (error.to_string(), error.clone_ref(py).into_value(py));
        let mut state = self.state();
        if state.exceptions.len() < EXCEPTIONS_MAX && !state.exceptions.contains_key(&why) {
            state.exceptions.insert(why, value.into_any());
        }
    }

    fn progress(&self, py: Python<'_>) -> ProgressRow {
        let mut state = self.state();
        let progress = state.engine.take_progress();
        let exceptions = std::mem::take(&mut state.exceptions);
        let row = |failure: Failure| {
            let error = exceptions
                .get(&failure.why)
                .map(|error| error.clone_ref(py));
            let result = failure
                .result
                .map(|(key, time)| (key.map(|key| key.to_string()), time));
            let name = state.engine.name(failure.id);
            (
                failure.id,
                name,
                failure.why,
                failure.is_blamed,
                result,
                error,
            )
        };
        let failures = progress.failures.into_iter().map(row).collect();
        drop(state);
        (
            failures,
            progress.skipped,
            progress.sent,
            progress.last_sender,
        )
    }
}

/// Let a graph work only in steps. `changed` is called, in any thread, when an actor has done something outside of one.
#[pyfunction]
pub(crate) fn supervise(
    graph: &GraphBase,
    exempt: Vec<u32>,
    step_results: usize,
    changed: Py<PyAny>,
) {
    let mut state = graph.state();
    state.engine.supervise(exempt, step_results);
    let before = graph.set_callback(&mut state, SUPERVISOR, Callback::Wake(Some(changed)));
    drop(state);
    drop(before);
}

/// Begin a step, and let so many results leave their actors. Return the failures that have happened outside of steps.
#[pyfunction]
pub(crate) fn begin_step(
    py: Python<'_>,
    graph: &GraphBase,
    results: usize,
) -> PyResult<Vec<FailureRow>> {
    let now = graph.clock.now(py)?;
    graph.between_turns(py, || {
        let stray = graph.progress(py).0;
        graph.state().engine.read_clocks(now);
        loop {
            let (begun, unsaved) = unsaved_during(|| graph.state().engine.savepoint(results));
            prepare_all(py, "an operator", &unsaved)?;
            begun.map_err(|why| unsavable(py, "an operator", &why.0))?;
            if unsaved.is_empty() {
                return Ok(stray);
            }
        }
    })
}

/// Wait until the step has done all its work, and return what has happened in it.
#[pyfunction]
pub(crate) fn step_progress(py: Python<'_>, graph: &GraphBase) -> PyResult<ProgressRow> {
    graph.between_turns(py, || Ok(graph.progress(py)))
}

/// End a step. Keep what it has done, or undo it.
#[pyfunction]
pub(crate) fn end_step(py: Python<'_>, graph: &GraphBase, keep: bool) -> PyResult<()> {
    graph.between_turns(py, || {
        if keep {
            graph.state().engine.release();
            return Ok(());
        }
        let undone = graph.state().engine.roll_back();
        undone.map_err(|why| unsavable(py, "an operator", &why.0))
    })
}

/// Record that a tick has failed in the present turn. `event` is the one that it has handled.
#[pyfunction]
#[pyo3(signature = (graph, id, why, event))]
pub(crate) fn fail_step(graph: &GraphBase, id: u32, why: &str, event: Option<&Event>) {
    let result = event.map(|event| (event.inner.key.clone(), event.inner.time));
    graph.state().engine.fail_step(id, why, result);
}

/// Return whether results wait for a step. The next change is announced again.
#[pyfunction]
pub(crate) fn has_results(graph: &GraphBase) -> bool {
    graph.state().engine.has_results()
}

/// Return whether a stage has results that are due, and wait for the timers of the next step.
#[pyfunction]
pub(crate) fn has_paused_stage(graph: &GraphBase) -> bool {
    graph.state().engine.is_paused()
}

/// Return whether an operator has work that it will do without further events.
#[pyfunction]
pub(crate) fn has_busy_operator(graph: &GraphBase) -> bool {
    graph.state().engine.has_busy_operator()
}

/// Remove the oldest result of an output of an actor, and return it as an event that no reader has got.
#[pyfunction]
pub(crate) fn take_result(
    py: Python<'_>,
    graph: &GraphBase,
    id: u32,
    output: usize,
) -> PyResult<Option<Event>> {
    let event = graph.state().engine.take_result(id, output);
    event.map(|event| graph.event(py, event)).transpose()
}

/// Put aside or bring back the events that wait for partners in an actor, so that the next ones form a tick.
#[pyfunction]
pub(crate) fn isolate_tick(py: Python<'_>, graph: &GraphBase, id: u32, on: bool) -> PyResult<()> {
    graph.between_turns(py, || {
        graph.state().engine.isolate(id, on);
        Ok(())
    })
}
