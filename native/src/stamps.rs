//! The times with which a node stamps the events that it stores.

use std::sync::Arc;

use meshfold_core::batch;
use meshfold_core::event::{Event, Tag};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Return the metadata section of a batch whose times do not go back, and its last time.
///
/// An event that is earlier than `last_ns`, or than the event before it, follows that by 1 ns. One that is earlier by more
/// than `step_ns` keeps its time.
#[pyfunction]
pub(crate) fn order_batch_times(
    meta: &[u8],
    mut last_ns: i64,
    step_ns: i64,
) -> PyResult<(Vec<u8>, i64)> {
    let none = Tag::default();
    let events = batch::decode(meta, None, none, none, none)
        .map_err(|_| PyValueError::new_err("the batch is malformed"))?;
    let ordered = |mut event: Event| {
        if event.time < last_ns && last_ns.saturating_sub(event.time) <= step_ns {
            event.time = last_ns.saturating_add(1);
        }
        last_ns = event.time;
        Arc::new(event)
    };
    let events: Vec<_> = events.into_iter().map(ordered).collect();
    Ok((batch::encode_meta(&events, batch::level_of(meta)), last_ns))
}
