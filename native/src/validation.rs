//! Finds the values that do not fit the schema of their route. Events without a payload are skipped.

use meshfold_core::batch;
use meshfold_core::value::Codec;
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyList, PyMemoryView, PySlice};

use crate::codec::decode_bytes;
use crate::event::Event;
use crate::route::RouteBase;

/// The index of each invalid value, and the reason.
type Invalid = Vec<(usize, String)>;

/// Validates the values of one route.
struct Validator<'a> {
    route: &'a RouteBase,
    /// Whether the size of a value decides if it is valid, and the size of the last valid one.
    by_size: bool,
    valid_size: Option<usize>,
    invalid: Invalid,
}

impl<'a> Validator<'a> {
    fn new(py: Python<'_>, route: &'a RouteBase) -> PyResult<Self> {
        let mut by_size = false;
        if route.codec == Codec::Foreign {
            let codec = route.schema.bind(py).getattr(pyo3::intern!(py, "codec"))?;
            if let Some(flag) = codec.getattr_opt(pyo3::intern!(py, "is_valid_by_size"))? {
                by_size = flag.is_truthy()?;
            }
        }
        Ok(Self {
            route,
            by_size,
            valid_size: None,
            invalid: Vec::new(),
        })
    }

    /// Whether a value is known to be valid without decoding it.
    #[inline]
    fn accepts(&self, bytes: &[u8]) -> bool {
        match self.route.codec {
            Codec::Bytes => true,
            Codec::Float | Codec::Int => bytes.len() == 8,
            Codec::Bool => matches!(bytes, [0 | 1]),
            Codec::Str => std::str::from_utf8(bytes).is_ok(),
            Codec::Json => {
                (self.route.records.as_ref()).is_some_and(|own| own.get().accepts(bytes))
            }
            Codec::Foreign => self.by_size && self.valid_size == Some(bytes.len()),
        }
    }

    /// Record the result of decoding a value. Raises only what is no `Exception`, such as `KeyboardInterrupt`.
    fn record(
        &mut self,
        py: Python<'_>,
        index: usize,
        size: usize,
        decoded: PyResult<Py<PyAny>>,
    ) -> PyResult<()> {
        match decoded {
            Ok(_) => self.valid_size = Some(size),
            Err(error) if error.is_instance_of::<PyException>(py) => {
                let reason = error.value(py).str()?.to_string_lossy().into_owned();
                self.invalid.push((index, reason));
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }
}

/// Return the invalid values in the payload section of a batch.
#[pyfunction]
pub(crate) fn invalid_payloads(r: &RouteBase, section: &Bound<'_, PyBytes>) -> PyResult<Invalid> {
    let (py, all) = (section.py(), section.as_bytes());
    let mut validator = Validator::new(py, r)?;
    for (index, bytes) in batch::payloads(all).enumerate() {
        let Some(bytes) = bytes.filter(|bytes| !validator.accepts(bytes)) else {
            continue;
        };
        let decoded = if r.has_tensors || validator.by_size {
            // Arrays may be large, so they are not copied.
            let start = (bytes.as_ptr().addr() - all.as_ptr().addr()).cast_signed();
            let range = PySlice::new(py, start, start + bytes.len().cast_signed(), 1);
            let view = PyMemoryView::from(section)?.get_item(range)?;
            r.schema
                .call_method1(py, pyo3::intern!(py, "decode"), (view,))
        } else {
            decode_bytes(py, r, bytes)
        };
        validator.record(py, index, bytes.len(), decoded)?;
    }
    Ok(validator.invalid)
}

/// Return the invalid values among events of a route. With `keeps_values`, the others keep a decoded value.
#[pyfunction]
#[pyo3(signature = (r, events, keeps_values=true))]
pub(crate) fn invalid_events(
    r: &RouteBase,
    events: &Bound<'_, PyList>,
    keeps_values: bool,
) -> PyResult<Invalid> {
    let py = events.py();
    let mut validator = Validator::new(py, r)?;
    for (index, event) in events.iter().enumerate() {
        let event = event.cast::<Event>()?.get();
        if let Some(bytes) = &event.inner.payload
            && (keeps_values && r.codec == Codec::Json || !validator.accepts(bytes))
        {
            let decoded = if keeps_values {
                event.value(py)
            } else {
                crate::codec::decode(py, r, bytes)
            };
            validator.record(py, index, bytes.len(), decoded)?;
        }
    }
    Ok(validator.invalid)
}
