//! Converts many Python values into columns. Arrays of other libraries arrive as one buffer, so no object is created
//! for each value.

use std::sync::Arc;

use meshfold_core::chunk::{Column, Packed};
use meshfold_core::key::SEPARATOR;
use meshfold_core::payload::Payload;
use meshfold_core::value::{Codec, Value};
use pyo3::buffer::PyBuffer;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyFloat, PyList, PyTuple};

use crate::codec::encode;
use crate::convert::text;
use crate::errors::error;
use crate::graph::GraphBase;
use crate::keys::full_key;
use crate::route::RouteBase;

/// Maximum number of bytes to reserve before the size of a list is known.
const PACKED_BYTES_MAX: usize = 1 << 20;

/// The values of one `publish_many`.
pub(crate) enum Many {
    Floats(Vec<f64>),
    Ints(Vec<i64>),
    Payloads(Vec<Payload>),
    /// Values in one buffer, with the start and length of each.
    Packed(Arc<Vec<u8>>, Vec<(usize, usize)>),
}

impl Many {
    /// Convert Python values for a route. Raises `EncodeError` if one does not fit the schema.
    pub(crate) fn take(
        py: Python<'_>,
        route: &RouteBase,
        values: &Bound<'_, PyAny>,
    ) -> PyResult<Self> {
        if !values.is_exact_instance_of::<PyList>() && !values.is_exact_instance_of::<PyTuple>() {
            let schema = route.schema.bind(py);
            let found = schema.call_method1("rows", (values, route.text.as_str()))?;
            if !found.is_none() {
                let (data, by): (PyBuffer<u8>, Bound<'_, PyAny>) = found.extract()?;
                return rows(py, route.codec, data.to_vec(py)?, &by);
            }
            if let Some(found) = buffered(py, route.codec, values)? {
                return Ok(found);
            }
        }
        if route.codec == Codec::Float
            && let Ok(list) = values.cast_exact::<PyList>()
        {
            let float = |value: Bound<'_, PyAny>| Some(value.cast_exact::<PyFloat>().ok()?.value());
            if let Some(floats) = list.iter().map(float).collect() {
                return Ok(Self::Floats(floats));
            }
        }
        if route.codec == Codec::Bytes
            && let Ok(list) = values.cast_exact::<PyList>()
            && let Some(packed) = packed(list)
        {
            return Ok(packed);
        }
        let many = values.try_iter().map_err(|_| {
            let what = format!(
                "{} needs a list of values here, not a single one",
                route.text
            );
            let fix = "use publish for a single value";
            error(py, "EncodeError", &what, fix, ("route", &route.text))
        })?;
        let payloads: PyResult<_> = many.map(|value| encode(route, &value?)).collect();
        payloads.map(Self::Payloads)
    }

    /// The number of values.
    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Floats(floats) => floats.len(),
            Self::Ints(ints) => ints.len(),
            Self::Payloads(payloads) => payloads.len(),
            Self::Packed(_, places) => places.len(),
        }
    }

    /// The encoded bytes of one value.
    pub(crate) fn payload(&self, at: usize) -> Payload {
        match self {
            Self::Floats(floats) => Payload::eight(floats[at].to_le_bytes()),
            Self::Ints(ints) => Payload::eight(ints[at].to_le_bytes()),
            Self::Payloads(payloads) => payloads[at].clone(),
            Self::Packed(buffer, places) => {
                let (start, len) = places[at];
                Payload::copy(&buffer[start..start + len])
            }
        }
    }

    /// Return a part of the values as a column, and its size in bytes. `index` is the index of the route in the engine.
    pub(crate) fn column(
        &self,
        from: usize,
        to: usize,
        codec: Codec,
        index: usize,
    ) -> (Column, usize) {
        match self {
            Self::Floats(floats) => (Column::Floats(floats[from..to].to_vec()), 8 * (to - from)),
            Self::Ints(ints) => (Column::Ints(ints[from..to].to_vec()), 8 * (to - from)),
            Self::Payloads(payloads) => {
                let payloads = &payloads[from..to];
                let value = |payload| Value::decode(codec, Some(payload), index);
                (
                    Column::of(payloads.iter().map(value).collect()),
                    payloads.iter().map(|payload| payload.len()).sum(),
                )
            }
            Self::Packed(buffer, places) => {
                let places = places[from..to].to_vec();
                let bytes = places.iter().map(|place| place.1).sum();
                let packed = Packed {
                    buffer: buffer.clone(),
                    places,
                    codec,
                    route: index,
                };
                (Column::Packed(packed), bytes)
            }
        }
    }
}

/// Copy a list of bytes objects into one buffer. None if the list contains anything else.
fn packed(list: &Bound<'_, PyList>) -> Option<Many> {
    let (mut buffer, mut places) = (Vec::new(), Vec::with_capacity(list.len()));
    for value in list.iter() {
        let value = value.cast_exact::<PyBytes>().ok()?.as_bytes();
        places.push((buffer.len(), value.len()));
        if places.len() == 1 {
            // Most lists have values of about the same size.
            buffer.reserve(value.len().saturating_mul(list.len()).min(PACKED_BYTES_MAX));
        }
        buffer.extend_from_slice(value);
    }
    Some(Many::Packed(Arc::new(buffer), places))
}

/// Convert 64-bit integers from a buffer, without an object for each, or from a sequence.
pub(crate) fn whole_numbers(py: Python<'_>, given: &Bound<'_, PyAny>) -> PyResult<Vec<i64>> {
    match PyBuffer::<i64>::get(given) {
        Ok(buffer) if native_axis(&buffer) => buffer.to_vec(py),
        _ => given
            .try_iter()?
            .map(|number| crate::values::instant(&number?))
            .collect(),
    }
}

/// Whether a buffer has one dimension and native byte order. `PyBuffer` does not check this.
fn native_axis<T: pyo3::buffer::Element>(buffer: &PyBuffer<T>) -> bool {
    let order = buffer.format().to_bytes().first().copied();
    buffer.dimensions() == 1 && !matches!(order, Some(b'>' | b'!'))
}

/// Read a one-dimensional buffer of native doubles or 64-bit integers, such as an `array.array`.
fn buffered(py: Python<'_>, codec: Codec, values: &Bound<'_, PyAny>) -> PyResult<Option<Many>> {
    match codec {
        Codec::Float => match PyBuffer::<f64>::get(values) {
            Ok(buffer) if native_axis(&buffer) => Ok(Some(Many::Floats(buffer.to_vec(py)?))),
            _ => Ok(None),
        },
        Codec::Int => match PyBuffer::<i64>::get(values) {
            Ok(buffer) if native_axis(&buffer) => Ok(Some(Many::Ints(buffer.to_vec(py)?))),
            _ => Ok(None),
        },
        _ => Ok(None),
    }
}

/// Split a buffer into rows. `by` is the number of bytes of each row, or the n + 1 offsets of n rows.
fn rows(py: Python<'_>, codec: Codec, data: Vec<u8>, by: &Bound<'_, PyAny>) -> PyResult<Many> {
    let uneven = || PyValueError::new_err("rows do not fit their buffer");
    if let Ok(width) = by.extract::<usize>() {
        if width == 0 || !data.len().is_multiple_of(width) {
            return Err(uneven());
        }
        let (words, rest) = data.as_chunks::<8>();
        return Ok(match codec {
            Codec::Float if width == 8 && rest.is_empty() => {
                Many::Floats(words.iter().map(|word| f64::from_le_bytes(*word)).collect())
            }
            Codec::Int if width == 8 && rest.is_empty() => {
                Many::Ints(words.iter().map(|word| i64::from_le_bytes(*word)).collect())
            }
            _ => {
                let places = (0..data.len()).step_by(width);
                let places = places.map(|start| (start, width)).collect();
                Many::Packed(Arc::new(data), places)
            }
        });
    }
    let offsets = PyBuffer::<i64>::get(by)?.to_vec(py)?;
    let cut = offsets.windows(2).map(|pair| {
        let (from, to) = (usize::try_from(pair[0]), usize::try_from(pair[1]));
        let (Ok(from), Ok(to)) = (from, to) else {
            return Err(uneven());
        };
        let place = data.get(from..to).map(|row| (from, row.len()));
        place.ok_or_else(uneven)
    });
    let places = cut.collect::<PyResult<_>>()?;
    Ok(Many::Packed(Arc::new(data), places))
}

/// Publish values in order. Return the numbers of the first and the last event. Nothing is published if a value does
/// not fit the schema.
#[pyfunction]
#[pyo3(signature = (graph, r, values, times, keys))]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn publish_all(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
    values: &Bound<'_, PyAny>,
    times: Option<&Bound<'_, PyAny>>,
    keys: Option<Vec<Bound<'_, PyAny>>>,
) -> PyResult<(u64, u64)> {
    let checked = |key: &Bound<'_, PyAny>| -> PyResult<String> {
        let key = text(key, "keys")?;
        if key.starts_with(SEPARATOR) {
            // Its full key is longer.
            full_key(py, None, Some(key.into()))?;
        }
        Ok(key.to_owned())
    };
    let keys: Option<Vec<String>> = keys
        .map(|keys| keys.iter().map(checked).collect())
        .transpose()?;
    let times = times.map(|times| whole_numbers(py, times)).transpose()?;
    graph.publish_slices(py, r, values, times.as_deref(), keys.as_deref())
}
