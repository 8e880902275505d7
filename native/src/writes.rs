//! Functions for write bindings and control loops: routes with an owner, ephemeral routes, consistent reads and
//! checkpoints.

use std::collections::BTreeSet;

use meshfold_core::operator::Extent;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};

use crate::event::Event;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::turn::Full;

/// Give a route an owner, or with `on=False` release it. While a route has an owner, only `publish_owned` can publish
/// on it.
#[pyfunction]
pub(crate) fn own(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    on: bool,
) -> PyResult<()> {
    let index = graph.index(py, r)?;
    graph.state().engine.own(index, on);
    Ok(())
}

/// Return the newest event of each route, all read at the same moment.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn frozen(
    py: Python<'_>,
    graph: &GraphBase,
    routes: Vec<Bound<'_, RouteBase>>,
) -> PyResult<Vec<Option<Event>>> {
    let indices: PyResult<Vec<_>> = routes.iter().map(|r| graph.index(py, r)).collect();
    let indices = indices?;
    let state = graph.state();
    let found: Vec<_> = indices
        .iter()
        .map(|index| state.engine.latest(*index).cloned())
        .collect();
    drop(state);
    let event = |(inner, r): (Option<_>, &Bound<'_, RouteBase>)| {
        inner.map(|inner| Event::new(inner, r.clone().unbind()))
    };
    Ok(found.into_iter().zip(&routes).map(event).collect())
}

/// Publish a value like `publish`, as the owner of the route.
#[pyfunction]
#[pyo3(signature = (graph, r, value, **envelope), text_signature = "(graph, r, value, **envelope)")]
pub(crate) fn publish_owned(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    value: &Bound<'_, PyAny>,
    envelope: Option<&Bound<'_, PyDict>>,
) -> PyResult<Py<Event>> {
    graph.publish_one(r, value, Full::Wait, envelope, true)
}

/// Keep an ephemeral route alive until a time in ns of the graph's clock.
#[pyfunction]
pub(crate) fn live_until(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    expires: i64,
    seeded: bool,
) -> PyResult<()> {
    let index = graph.index(py, r)?;
    // Python is called after this, and never while the engine is locked.
    let due = {
        let engine = &mut graph.state().engine;
        engine.live_until(index, expires, seeded);
        engine.due()
    };
    graph.ring_at(py, due)
}

/// Return whether an ephemeral route is still alive.
#[pyfunction]
pub(crate) fn lives(py: Python<'_>, graph: &GraphBase, r: &Bound<'_, RouteBase>) -> PyResult<bool> {
    let index = graph.index(py, r)?;
    let now = graph.now(py)?;
    Ok(graph.state().engine.lives(index, now))
}

/// End an ephemeral route now. Idempotent.
#[pyfunction]
pub(crate) fn end_route(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<()> {
    let index = graph.index(py, r)?;
    let mut state = graph.state();
    state.engine.end_route(index);
    let callbacks = state.let_go(&graph.held);
    drop(state);
    drop(callbacks);
    Ok(())
}

/// Return the state of every operator, read between two turns, as (name, states of its stages and functions).
/// `functions` is called with the number of an operator and returns the states of its functions. Of the
/// operators in `continued`, only the changes are saved.
#[pyfunction]
#[allow(
    clippy::type_complexity,
    clippy::needless_pass_by_value,
    reason = "plain data"
)]
pub(crate) fn checkpoint_rows<'py>(
    py: Python<'py>,
    graph: &GraphBase,
    functions: &Bound<'py, PyAny>,
    continued: BTreeSet<u32>,
) -> PyResult<Vec<(u32, String, Vec<Bound<'py, PyBytes>>)>> {
    graph.between_turns(py, || {
        let nodes = graph.state().engine.describe();
        let mut out = Vec::with_capacity(nodes.len());
        for node in nodes {
            let (id, name) = (node.id, node.name.to_string());
            let extent = if continued.contains(&id) {
                Extent::Changes
            } else {
                Extent::Whole
            };
            let states = crate::saved_state::save(graph, py, id, &name, extent)?;
            let mut states: Vec<_> = states.iter().map(|state| PyBytes::new(py, state)).collect();
            states.extend(
                functions
                    .call1((id,))?
                    .extract::<Vec<Bound<'_, PyBytes>>>()?,
            );
            out.push((id, name, states));
        }
        Ok(out)
    })
}
