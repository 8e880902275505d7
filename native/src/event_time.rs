//! Tells the stages on event time that a source has come further, or that the input has ended.

use meshfold_core::event::{EventId, Tag};
use pyo3::prelude::*;

use crate::graph::GraphBase;
use crate::route::RouteBase;

/// Whether `tell_progress` has an effect for a route.
#[pyfunction]
pub(crate) fn wants_progress(graph: &GraphBase, r: &Bound<'_, RouteBase>) -> PyResult<bool> {
    let route = graph.index(r.py(), r)?;
    Ok(graph.state().engine.wants_progress(route))
}

/// Note that a producer has reached an event time on a route, with events that this graph does not get.
#[pyfunction]
pub(crate) fn tell_progress(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    producer: Tag,
    incarnation: Tag,
    time: i64,
) -> PyResult<()> {
    let py = r.py();
    let route = graph.index(py, r)?;
    let source = EventId {
        producer,
        incarnation,
        ..EventId::default()
    };
    graph.between_turns(py, || {
        let now = graph.clock.now(py)?;
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        engine.tell_progress(route, source, time);
        Ok(())
    })
}

/// Tell each stage that its input has ended, after the stages before it have emitted what they held.
#[pyfunction]
pub(crate) fn end_input(py: Python<'_>, graph: &GraphBase) -> PyResult<()> {
    let stages = graph.between_turns(py, || Ok(graph.state().engine.stages_in_order()))?;
    for (id, stage) in stages {
        graph.between_turns(py, || {
            let now = graph.clock.now(py)?;
            let engine = &mut graph.state().engine;
            engine.read_clocks(now);
            engine.end_input(id, stage);
            Ok(())
        })?;
    }
    Ok(())
}
