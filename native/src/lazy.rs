//! Lazy payloads: publishes references, and has Python fetch the values that functions need.

use std::sync::Arc;

use meshfold_core::event::Event as Inner;
use pyo3::exceptions::PyBaseException;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::envelope;
use crate::event::Event;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::turn::Full;
use crate::values::gone;

pyo3::create_exception!(
    meshfold_native,
    PayloadPending,
    PyBaseException,
    "Ends a call whose payload is still being fetched. It is not a failure: the consumer repeats the call."
);

/// Keep an exception that is not an `Exception`, such as `KeyboardInterrupt`, until the turn is over.
pub(crate) fn interrupt(py: Python<'_>, failure: PyErr, interrupted: &mut Option<PyErr>) {
    if !failure.is_instance_of::<PayloadPending>(py) {
        interrupted.get_or_insert(failure);
    }
}

impl GraphBase {
    /// Return the value of an event with a lazy payload.
    #[cold]
    pub(crate) fn fetch_value(&self, py: Python<'_>, event: &Arc<Inner>) -> PyResult<Py<PyAny>> {
        let route = self.state().route_of(py, event);
        let (Some(graph), Some(route)) = (self.fetcher.get(), route) else {
            return Err(gone(py));
        };
        let event = Event::new(event.clone(), route);
        graph.call0(py)?.call_method1(py, "_fetch_value", (event,))
    }
}

/// Give a graph a weak reference to the object whose method `_fetch_value` returns the value of a lazy event.
#[pyfunction]
pub(crate) fn set_fetcher(graph: &GraphBase, fetcher: Py<PyAny>) {
    graph.fetcher.get_or_init(|| fetcher);
}

/// Return the whole reference of a lazy payload that an operator has forwarded to a route, given its first part.
#[pyfunction]
pub(crate) fn forwarded_reference(graph: &GraphBase, r: &RouteBase, first: &str) -> Option<String> {
    let state = graph.state();
    let index = state.engine.index(r.tag)?;
    let reference = state.engine.forwarded_reference(index, first)?;
    Some(reference.as_ref().to_owned())
}

/// Publish the metadata of a value whose payload is stored at `reference`.
#[pyfunction]
#[pyo3(signature = (graph, r, reference, **envelope), text_signature = "(graph, r, reference, **envelope)")]
pub(crate) fn publish_reference(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    reference: &str,
    envelope: Option<&Bound<'_, PyDict>>,
) -> PyResult<Event> {
    let now = graph.clock.now(py)?;
    let mut input = envelope::input(py, envelope, now)?;
    input.payload_ref = Some(reference.into());
    let index = graph.index(py, r)?;
    let mut made = None;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        engine.read_clocks(now);
        made = Some(engine.publish_taking(index, &mut input)?);
        Ok(())
    })?;
    let made = made.ok_or_else(|| pyo3::exceptions::PyRuntimeError::new_err("not published"))?;
    Ok(Event::new(made, r.clone().unbind()))
}
