//! What a source needs to know if it can wait: which queues it feeds, and how full they are.

use pyo3::prelude::*;

use crate::graph::GraphBase;
use crate::route::RouteBase;

/// Return the notes of the queues and operators downstream of a route.
#[pyfunction]
pub(crate) fn notes_downstream(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
) -> PyResult<Vec<Py<PyAny>>> {
    let index = graph.index(py, r)?;
    let readers = graph.state().engine.downstream(index).readers;
    let notes = readers.iter().filter_map(|id| graph.held.note_of(py, *id));
    Ok(notes.collect())
}

/// Return the number of the turn that is running. Return None if the graph has processed all its events.
#[pyfunction]
pub(crate) fn running_turn(graph: &GraphBase) -> Option<u64> {
    let state = graph.state();
    let done = state.owner == 0 && (state.engine.idle() || state.engine.is_closed());
    (!done).then_some(state.turns)
}

/// Begin (true) or stop (false) to keep the events that arrive in a queue, whatever its capacity. Calls can be nested.
#[pyfunction]
pub(crate) fn keep_arrivals(graph: &GraphBase, edge: u32, on: bool) {
    if let Some(ring) = graph.state().engine.ring(edge) {
        ring.keep_arrivals(on);
    }
}

/// Return the events of a queue as (taken so far, waiting, waiting and kept). Return None if it is closed.
#[pyfunction]
pub(crate) fn queue_levels(graph: &GraphBase, edge: u32) -> Option<(u64, usize, usize)> {
    let mut state = graph.state();
    let ring = state.engine.ring(edge)?;
    Some((ring.taken(), ring.len(), ring.kept()))
}

/// Whether an operator has work that it will do without further events. It runs nothing and never waits.
#[pyfunction]
pub(crate) fn is_busy(graph: &GraphBase, id: u32) -> bool {
    graph.state().engine.is_busy(id)
}
