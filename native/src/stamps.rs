//! The times with which a node stamps the events that it stores.

use meshfold_core::batch;
use meshfold_core::event::Event;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

/// Return the metadata section of a batch whose times do not go back, and its last time.
///
/// An event that is earlier than `last_ns`, or than the event before it, follows that by 1 ns. One that is earlier by more
/// than `step_ns` keeps its time, and so does a revision.
#[pyfunction]
pub(crate) fn order_batch_times(
    meta: &[u8],
    mut last_ns: i64,
    step_ns: i64,
) -> PyResult<(Vec<u8>, i64)> {
    let order = |event: &mut Event| {
        if event.revision.is_some() {
            return;
        }
        if event.time < last_ns && last_ns.saturating_sub(event.time) <= step_ns {
            event.time = last_ns.saturating_add(1);
        }
        last_ns = event.time;
    };
    let meta = batch::edit_meta(meta, order)
        .map_err(|_| PyValueError::new_err("the batch is malformed"))?;
    Ok((meta, last_ns))
}
