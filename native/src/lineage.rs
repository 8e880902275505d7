//! The parents that the outputs of a consumer get, and what they inherit.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use meshfold_core::event::{Tag, add_spaced_range};
use meshfold_core::inheritance::Inherited;
use meshfold_core::registry::TAINTS;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use crate::event::{Event, range};
use crate::graph::GraphBase;

/// Have results name the parents of the events of these routes, instead of those events.
#[pyfunction]
pub(crate) fn set_intermediate(graph: &GraphBase, tags: Vec<Tag>) {
    let tags = tags.into_iter().collect();
    graph.state().engine.set_intermediate(tags);
}

/// Return events in the form of `Event.parent_ranges`, and whether all of them fit.
#[pyfunction]
pub(crate) fn parent_ranges<'py>(
    py: Python<'py>,
    events: Vec<PyRef<'py, Event>>,
) -> PyResult<(Vec<Bound<'py, PyTuple>>, bool)> {
    let mut ids: Vec<_> = events.iter().map(|event| event.inner.id()).collect();
    ids.sort_unstable();
    let (mut ranges, mut whole) = (Vec::new(), true);
    for id in ids {
        whole &= add_spaced_range(&mut ranges, id.range());
    }
    let rows = ranges.iter().map(|parents| range(py, parents));
    Ok((rows.collect::<PyResult<_>>()?, whole))
}

/// Return the taints, the labels and the correlation id that an event inherits from these parents. An id adds none.
#[pyfunction]
pub(crate) fn inherited_from(
    parents: Vec<Bound<'_, PyAny>>,
) -> (Vec<&'static str>, Vec<String>, Option<String>) {
    let mut all = Inherited::default();
    for parent in &parents {
        if let Ok(event) = parent.cast::<Event>() {
            all.add_parent(&event.get().inner);
        }
    }
    let bits = (0..TAINTS.len()).filter(|bit| all.taints & (1 << bit) != 0);
    let labels = all.labels.iter().map(ToString::to_string);
    let correlation = all.correlation.agreed().map(|id| id.to_string());
    (
        bits.map(|bit| TAINTS[bit]).collect(),
        labels.collect(),
        correlation,
    )
}
