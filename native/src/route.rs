//! The base class of `Route`: what the engine and the codecs need to know about a route.

use std::sync::atomic::{AtomicU64, Ordering};

use meshfold_core::event::Tag;
use meshfold_core::value::Codec;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::codec::{decode_bytes, encode};
use crate::records::RecordCodec;

/// The base class of `meshfold.core.Route`.
#[pyclass(subclass, frozen, module = "meshfold_native")]
pub(crate) struct RouteBase {
    pub(crate) tag: Tag,
    /// The tag in the ids of its events. Only that of a mirror differs from `tag`.
    pub(crate) home: Tag,
    pub(crate) codec: Codec,
    /// Whether the values have tensors, which share their memory with the payload.
    pub(crate) has_tensors: bool,
    /// The Python schema. It encodes and decodes values that `codec` leaves to Python.
    pub(crate) schema: Py<PyAny>,
    /// Encodes and decodes most values of a JSON schema without it.
    pub(crate) records: Option<Py<RecordCodec>>,
    /// The identity of that schema.
    pub(crate) schema_id: Tag,
    pub(crate) text: String,
    /// The graph that used the route last, and the route's index there. This saves publishers a lookup.
    place: AtomicU64,
}

impl RouteBase {
    /// The index of the route in a graph, if that graph used it last.
    pub(crate) fn place(&self, graph: u32) -> Option<usize> {
        let place = self.place.load(Ordering::Relaxed);
        (place >> 32 == u64::from(graph)).then_some(place as u32 as usize)
    }

    pub(crate) fn remember(&self, graph: u32, index: usize) {
        let place = u64::from(graph) << 32 | index as u64;
        self.place.store(place, Ordering::Relaxed);
    }
}

#[pymethods]
impl RouteBase {
    #[new]
    #[pyo3(signature = (tag, home, codec, schema, text, *_args, **_kwargs))]
    fn new(
        tag: Tag,
        home: Tag,
        codec: &str,
        schema: Bound<'_, PyAny>,
        text: String,
        _args: &Bound<'_, pyo3::types::PyTuple>,
        _kwargs: Option<&Bound<'_, pyo3::types::PyDict>>,
    ) -> PyResult<Self> {
        let records = schema.getattr("codec")?.getattr_opt("records")?;
        Ok(Self {
            records: records
                .map(Bound::cast_into)
                .transpose()?
                .map(Bound::unbind),
            tag,
            home,
            codec: Codec::named(codec),
            has_tensors: codec == "tensor",
            schema_id: schema.getattr("id")?.extract()?,
            schema: schema.unbind(),
            text,
            place: AtomicU64::new(0),
        })
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.records)?;
        visit.call(&self.schema)
    }

    /// Encode a value. Raises `EncodeError` if it does not fit the schema.
    fn encode_value<'py>(
        slf: &Bound<'py, Self>,
        value: &Bound<'py, PyAny>,
    ) -> PyResult<Bound<'py, PyBytes>> {
        Ok(PyBytes::new(slf.py(), &encode(slf.get(), value)?))
    }

    /// Decode bytes. Raises `DecodeError` if they do not fit the schema.
    fn decode_value(slf: &Bound<'_, Self>, data: &[u8]) -> PyResult<Py<PyAny>> {
        decode_bytes(slf.py(), slf.get(), data)
    }
}
