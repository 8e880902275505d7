//! Reads what a graph retains and how it is connected, for queries and replays.

use std::sync::Arc;

use meshfold_core::event::{Event as Inner, EventId, Tag};
use pyo3::prelude::*;

use crate::convert::taint_bits;
use crate::errors::raise;
use crate::event::{Event, taint_names};
use crate::graph::GraphBase;
use crate::route::RouteBase;

/// Return all events that a route retains or has queued, oldest first.
#[pyfunction]
pub(crate) fn kept(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<Vec<Event>> {
    graph.begin(py)?;
    let index = graph.index(py, r)?;
    let kept = graph.state().engine.kept(index);
    let event = |inner| graph.retained_event(r, inner);
    Ok(kept.into_iter().map(event).collect())
}

/// Return the route with this tag.
#[pyfunction]
pub(crate) fn route_of(py: Python<'_>, graph: &GraphBase, tag: Tag) -> Option<Py<RouteBase>> {
    let state = graph.state();
    let index = state.engine.index(tag)?;
    Some(state.routes[index].clone_ref(py))
}

/// Return the event without its payload, for readers who may see only metadata.
#[pyfunction]
pub(crate) fn redact(py: Python<'_>, event: &Event) -> Event {
    let inner = Inner {
        payload: None,
        ..event.inner.clone()
    };
    Event::new(Arc::new(inner), event.route(py))
}

/// Return the wall-clock time of the graph in ns.
#[pyfunction]
pub(crate) fn wall_ns(py: Python<'_>, graph: &GraphBase) -> PyResult<i64> {
    Ok(graph.clock.now(py)?.wall)
}

/// Declare the taints that events of a route may carry at most. A later call can only widen this bound.
#[pyfunction]
pub(crate) fn bound_taints(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    taints: &Bound<'_, PyAny>,
) -> PyResult<()> {
    let bits = taint_bits(py, taints)?;
    let index = graph.index(py, r)?;
    let declared = graph.state().engine.bound(index, bits);
    declared.map_err(|against| {
        let (text, names) = (r.get().text.as_str(), taint_names(against).join(", "));
        let what = format!("events of {text} may have the taints {names}, or had them before");
        let fix = "a bound can only be widened: declare these taints as well";
        raise(
            py,
            "TaintExceeded",
            &what,
            fix,
            &[("route", &text), ("taints", &names)],
        )
    })
}

/// Return (the declared bound or None, all taints ever seen on the route).
#[pyfunction]
pub(crate) fn taint_bound(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<(Option<Vec<&'static str>>, Vec<&'static str>)> {
    let index = graph.index(py, r)?;
    let (declared, seen) = graph.state().engine.bound_of(index);
    Ok((declared.map(taint_names), taint_names(seen)))
}

/// Return a retained event by the parts of its id.
#[pyfunction]
pub(crate) fn find_event(
    graph: &GraphBase,
    py: Python<'_>,
    producer: Tag,
    incarnation: Tag,
    route: Tag,
    seq: u64,
) -> PyResult<Option<Event>> {
    let found = graph
        .state()
        .engine
        .find(EventId {
            producer,
            incarnation,
            route,
            seq,
        })
        .cloned();
    found.map(|inner| graph.event(py, inner)).transpose()
}

/// Return all routes.
#[pyfunction]
pub(crate) fn known_routes(graph: &GraphBase, py: Python<'_>) -> Vec<Py<RouteBase>> {
    let state = graph.state();
    state
        .routes
        .iter()
        .enumerate()
        .filter(|(index, _)| !state.forgotten.contains(index))
        .map(|(_, route)| route.clone_ref(py))
        .collect()
}

/// Add a route to the graph without publishing on it.
#[pyfunction]
pub(crate) fn declare(graph: &GraphBase, py: Python<'_>, r: &Bound<'_, RouteBase>) -> PyResult<()> {
    graph.index(py, r).map(|_| ())
}

/// Return the number of the last event that this graph published on a route. It is also the number of published events.
#[pyfunction]
pub(crate) fn published(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<u64> {
    graph.begin(py)?;
    let index = graph.index(py, r)?;
    Ok(graph.state().engine.published(index))
}
