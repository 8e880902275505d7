//! Calls Python functions with a few arguments, without a tuple for each call.
//!
//! The stable ABI of Python 3.11 has one function that takes the arguments directly. `PyO3` builds a tuple instead.

use std::ptr::null_mut;

use pyo3::ffi::{PyObject, PyObject_CallFunctionObjArgs as call_with};
use pyo3::prelude::*;
use pyo3::types::PyTuple;

/// Call a function. `Err` holds the exception that it raised.
#[allow(
    unsafe_code,
    reason = "the number of arguments varies, which Rust cannot check"
)]
#[inline]
pub(crate) fn call<'py>(
    py: Python<'py>,
    function: &Py<PyAny>,
    args: &[Bound<'py, PyAny>],
) -> PyResult<Bound<'py, PyAny>> {
    let (callable, end) = (function.as_ptr(), null_mut::<PyObject>());
    // SAFETY: `py` proves that this thread holds the interpreter lock. `function` and `args` are borrowed until the
    // call returns, and a null pointer ends the arguments. The result is a new reference, or null with an exception
    // set.
    unsafe {
        let result = match args {
            [one] => call_with(callable, one.as_ptr(), end),
            [one, two] => call_with(callable, one.as_ptr(), two.as_ptr(), end),
            _ => return function.bind(py).call1(PyTuple::new(py, args)?),
        };
        Bound::from_owned_ptr_or_err(py, result)
    }
}
