//! Failures of observers and operators. All are counted, and the newest are kept.

use pyo3::prelude::*;

use crate::graph::{GraphBase, locked};

/// Return failures as (count, [(name of the edge or operator, error)]). Only the newest errors are kept.
#[pyfunction]
pub(crate) fn failure_rows(graph: &GraphBase) -> (u64, Vec<(String, String)>) {
    let failures = locked(&graph.failures);
    (failures.0, failures.1.iter().cloned().collect())
}

/// Count a failure that happened outside the engine. `edge` is the number of the edge.
#[pyfunction]
pub(crate) fn note_failure(py: Python<'_>, graph: &GraphBase, edge: u32, error: &str) {
    graph.keep_failure(py, edge, error);
}
