//! Puts stored events back into a graph, as new derived events or with their original identities.

use std::sync::Arc;

use meshfold_core::engine::RUN_MAX;
use pyo3::prelude::*;

use crate::convert::taint_bits;
use crate::errors::error;
use crate::event::Event;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::turn::Full;

/// Publish a copy of each event on `sink`, in order. A copy has the value, taints and trace of its source, and the
/// source as its parent.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn derive_all(
    py: Python<'_>,
    graph: &GraphBase,
    sink: &Bound<'_, RouteBase>,
    sources: Vec<PyRef<'_, Event>>,
    operator: &str,
    taints: &Bound<'_, PyAny>,
) -> PyResult<usize> {
    let bits = taint_bits(py, taints)?;
    let index = graph.index(py, sink)?;
    let sources: Vec<_> = sources.iter().map(|event| event.inner.clone()).collect();
    for slice in sources.chunks(RUN_MAX) {
        let mut done = 0;
        graph.submit(py, &sink.get().text, Full::Wait, |engine| {
            while done < slice.len() {
                engine.publish_from(index, operator, &slice[done], bits)?;
                done += 1;
            }
            Ok(())
        })?;
    }
    Ok(sources.len())
}

/// Put stored events back into the history of a route, oldest first. Numbering continues at `next` or after the last
/// event.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn restore(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    packed: Vec<Vec<u8>>,
    next: u64,
) -> PyResult<usize> {
    let index = graph.index(py, r)?;
    let mut events = Vec::with_capacity(packed.len());
    for bytes in &packed {
        let event = meshfold_stores::record::decode(bytes);
        let Some(event) = event.filter(|event| event.local_route() == r.get().tag) else {
            let what = format!(
                "{} bytes stored for {} are not a valid event",
                bytes.len(),
                r.get().text
            );
            let fix = "restore the file of the memory from a backup";
            return Err(error(py, "DecodeError", &what, fix, ("reason", "batch")));
        };
        events.push(Arc::new(event));
    }
    let mut state = graph.state();
    for event in &events {
        state.engine.restore(index, event.clone());
    }
    state.engine.number_from(index, next);
    Ok(events.len())
}
