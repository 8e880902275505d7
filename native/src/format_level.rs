//! The format level at which a graph encodes batches and saves the states of operators.

use meshfold_core::format_level::FormatLevel;
use pyo3::prelude::*;

use crate::graph::GraphBase;

/// Return the format level of a graph.
#[pyfunction]
pub(crate) fn format_level_of(graph: &GraphBase) -> u8 {
    graph.state().engine.format_level.0
}

/// Set the format level of a graph. It also applies to events that are queued, but not yet encoded.
#[pyfunction]
pub(crate) fn set_format_level(graph: &GraphBase, level: u8) {
    graph.state().engine.format_level = FormatLevel(level);
}
