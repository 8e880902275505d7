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
/// `route_tag` is the route in the ids of those events, which differs if `r` has placeholders.
#[pyfunction]
pub(crate) fn tell_progress(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    producer: Tag,
    incarnation: Tag,
    route_tag: Tag,
    time: i64,
) -> PyResult<()> {
    let py = r.py();
    let route = graph.index(py, r)?;
    let source = EventId {
        producer,
        incarnation,
        route: route_tag,
        seq: 0,
    };
    graph.between_turns(py, || {
        let now = graph.clock.now(py)?;
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        engine.tell_progress(route, source, time);
        Ok(())
    })
}

/// Return the producer, the route tag and the kind of each fault that operators have seen after a steady time.
#[pyfunction]
pub(crate) fn producer_faults(graph: &GraphBase, since_ns: i64) -> Vec<(Tag, Tag, &'static str)> {
    let state = graph.state();
    let faults = state.engine.producer_faults().since(since_ns);
    faults
        .map(|(producer, route, fault)| (producer, route, fault.name()))
        .collect()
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
