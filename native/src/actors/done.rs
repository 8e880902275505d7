//! `Tick.done`, written against the C interface.
//!
//! For a method with `**outputs`, `PyO3` builds two dictionaries in each call. That costs more than the rest of a tick.

#![allow(unsafe_code, reason = "the arguments come as a C array")]

use std::ffi::CStr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::ptr::null_mut;

use pyo3::exceptions::PyTypeError;
use pyo3::ffi::{self, PyObject};
use pyo3::panic::PanicException;
use pyo3::prelude::*;
use pyo3::types::PyTuple;

use super::TickBase;

const DOC: &CStr = c"done($self, **outputs)
--

End the tick. Raises the same errors as `emit`; the tick has then not ended.

:param outputs: values to emit before the end, by the names of their outputs";

/// Add the method to its class. Call this once.
pub(crate) fn define_done(py: Python<'_>) -> PyResult<()> {
    let class = py.get_type::<TickBase>();
    let definition = Box::leak(Box::new(ffi::PyMethodDef {
        ml_name: c"done".as_ptr(),
        ml_meth: ffi::PyMethodDefPointer {
            PyCFunctionFastWithKeywords: done,
        },
        ml_flags: ffi::METH_FASTCALL | ffi::METH_KEYWORDS,
        ml_doc: DOC.as_ptr(),
    }));
    // SAFETY: the definition is never freed, and its flags match its function. The result is a new reference or null.
    let method = unsafe {
        Bound::from_owned_ptr_or_err(py, ffi::PyDescr_NewMethod(class.as_type_ptr(), definition))
    };
    class.setattr("done", method?)
}

unsafe extern "C" fn done(
    tick: *mut PyObject,
    values: *const *mut PyObject,
    positional: ffi::Py_ssize_t,
    names: *mut PyObject,
) -> *mut PyObject {
    // SAFETY: Python calls a method with the interpreter lock, and its descriptor has checked the class of `tick`.
    // `names` is null or a tuple. Without positional arguments, `values` has one object for each name. The caller keeps
    // all of them alive.
    unsafe {
        let py = Python::assume_attached();
        let tick = Borrowed::from_ptr(py, tick).cast_unchecked::<TickBase>();
        let names =
            Borrowed::from_ptr_or_opt(py, names).map(|names| names.cast_unchecked::<PyTuple>());
        let call = || match names {
            _ if positional != 0 => {
                Err(PyTypeError::new_err("done() takes only keyword arguments"))
            }
            None => TickBase::done(&tick, std::iter::empty()),
            Some(names) => {
                let output = |(at, name)| (name, Borrowed::from_ptr(py, *values.add(at)));
                TickBase::done(&tick, names.iter_borrowed().enumerate().map(output))
            }
        };
        // A panic that leaves a C function would abort the process.
        let result = catch_unwind(AssertUnwindSafe(call));
        match result.unwrap_or_else(|_| Err(PanicException::new_err("Tick.done has panicked"))) {
            Ok(()) => py.None().into_ptr(),
            Err(error) => {
                error.restore(py);
                null_mut()
            }
        }
    }
}
