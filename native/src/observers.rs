//! Calls observers in the turn. Nobody awaits their results, so a coroutine as a result is an error.

use std::slice;

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyType;

use crate::errors::error;
use crate::fresh_context::FreshContext;

/// Call an observer. `Err` holds its exception, or a `WiringError` if it returned a coroutine.
#[inline]
pub(crate) fn call_observer(observer: &Py<PyAny>, argument: &Bound<'_, PyAny>) -> PyResult<()> {
    let result = FreshContext::new(argument.py())?.call(observer, slice::from_ref(argument))?;
    if result.is_none() {
        return Ok(());
    }
    refuse_coroutine(&result)
}

/// If the result of an observer is a coroutine, close it and raise `WiringError`.
#[pyfunction]
pub(crate) fn refuse_coroutine(result: &Bound<'_, PyAny>) -> PyResult<()> {
    static COROUTINE: PyOnceLock<Py<PyType>> = PyOnceLock::new();
    let py = result.py();
    if !result.is_exact_instance(COROUTINE.import(py, "types", "CoroutineType")?) {
        return Ok(());
    }
    result.call_method0("close")?;
    Err(error(
        py,
        "WiringError",
        "the observer returned a coroutine, which nobody awaits",
        "pass the async function itself to graph.observe",
        ("item", "observer"),
    ))
}
