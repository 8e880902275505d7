//! Calls application code in a copy of the current context variables (PEP 567).

use pyo3::prelude::*;
use pyo3::sync::PyOnceLock;
use pyo3::types::PyTuple;

/// A copy of the current context variables, for one call of application code.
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
    #[inline]
    pub(crate) fn call(
        &self,
        function: &Py<PyAny>,
        args: &[Bound<'py, PyAny>],
    ) -> PyResult<Bound<'py, PyAny>> {
        let py = self.context.py();
        let (run, context, function) = (self.run.bind(py), &self.context, function.bind(py));
        // PyO3 passes the items of a Rust tuple without building a Python tuple.
        match args {
            [one] => run.call1((context, function, one)),
            [one, two] => run.call1((context, function, one, two)),
            _ => {
                let first = [context.clone(), function.clone()];
                run.call1(PyTuple::new(py, [&first, args].concat())?)
            }
        }
    }
}
