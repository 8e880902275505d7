//! Calls Python functions with a few arguments, without a tuple for each call.
//!
//! The stable ABI of Python 3.11 has one function that takes the arguments directly. `PyO3` builds a tuple instead.

use std::ptr::null_mut;

use pyo3::ffi::{PyObject, PyObject_CallFunctionObjArgs as call_with};
use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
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

/// A copy of the current context variables (PEP 567), for one call of application code.
///
/// What the code sets in it reaches neither the publisher nor the call for the next event.
pub(crate) struct FreshContext<'py> {
    context: Bound<'py, PyAny>,
    run: &'static Py<PyAny>,
}

impl<'py> FreshContext<'py> {
    #[inline]
    pub(crate) fn new(py: Python<'py>) -> PyResult<Self> {
        // The C functions for contexts are not in the stable ABI.
        static FUNCTIONS: PyOnceLock<(Py<PyAny>, Py<PyAny>)> = PyOnceLock::new();
        let (copy, run) = FUNCTIONS.get_or_try_init(py, || {
            let module = py.import("contextvars")?;
            let run = module.getattr("Context")?.getattr("run")?;
            PyResult::Ok((module.getattr("copy_context")?.unbind(), run.unbind()))
        })?;
        let context = copy.bind(py).call0()?;
        Ok(Self { context, run })
    }

    /// Call a function in this context. `Err` holds the exception that it raised.
    #[allow(
        unsafe_code,
        reason = "the number of arguments varies, which Rust cannot check"
    )]
    #[inline]
    pub(crate) fn call(
        &self,
        function: &Py<PyAny>,
        args: &[Bound<'py, PyAny>],
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = self.context.py();
        let (run, context) = (self.run.as_ptr(), self.context.as_ptr());
        let (callable, end) = (function.as_ptr(), null_mut::<PyObject>());
        // SAFETY: as in the function `call`.
        unsafe {
            let result = match args {
                [one] => call_with(run, context, callable, one.as_ptr(), end),
                [one, two] => call_with(run, context, callable, one.as_ptr(), two.as_ptr(), end),
                _ => {
                    let first = [self.context.clone(), function.bind(py).clone()];
                    return call(py, self.run, &[&first, args].concat());
                }
            };
            Bound::from_owned_ptr_or_err(py, result)
        }
    }
}
