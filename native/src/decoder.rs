//! The message decoder of the sources.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use meshfold_core::decoder::{self, Budget, Failure, Message, to_json};
use meshfold_core::value::Value;
use pyo3::exceptions::{PyException, PyValueError};
use pyo3::prelude::*;
use pyo3::types::PyBytes;
use pyo3::{IntoPyObjectExt, intern};

/// The readings of a message, why an item was skipped, the fields that the schema lacks, and the index and the
/// `clock_change` of each reading that has one.
type Decoded = (
    Vec<Py<PyAny>>,
    Option<String>,
    Vec<String>,
    Vec<(usize, i64)>,
);

#[derive(Default)]
struct Usage {
    message: Budget,
    /// The memory of all earlier messages.
    earlier_bytes: u64,
}

impl Usage {
    fn total_bytes(&self) -> u64 {
        self.earlier_bytes + self.message.memory_bytes() as u64
    }
}

/// The budget of the message that a connection is decoding. A method that returns a string has exceeded that limit.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct DecoderBudget(Arc<Mutex<Usage>>);

impl DecoderBudget {
    /// No Python code may run while this is held.
    fn usage(&self) -> MutexGuard<'_, Usage> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[pymethods]
impl DecoderBudget {
    #[classattr]
    const MESSAGE_BYTES_MAX: usize = decoder::MESSAGE_BYTES_MAX;

    #[new]
    fn new() -> Self {
        Self(Arc::default())
    }

    fn begin(&self) {
        let mut usage = self.usage();
        usage.earlier_bytes = usage.total_bytes();
        usage.message = Budget::default();
    }

    fn admit(&self, size: usize) -> Option<&'static str> {
        self.usage().message.admit(size).err()
    }

    fn charge(&self, size: usize, values: usize) -> Option<&'static str> {
        self.usage().message.charge_output(size, values).err()
    }

    fn items(&self) -> usize {
        self.usage().message.items()
    }

    fn total_bytes(&self) -> u64 {
        self.usage().total_bytes()
    }
}

/// See `meshfold_core::decoder`.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Decoder {
    inner: decoder::Decoder,
    /// The class `Reading`.
    reading: Py<PyAny>,
    /// Creates a value from its encoding. None for a route of scalars.
    load: Option<Py<PyAny>>,
    budget: DecoderBudget,
}

#[pymethods]
impl Decoder {
    #[new]
    fn new(
        settings: &[u8],
        reading: Py<PyAny>,
        load: Option<Py<PyAny>>,
        budget: &DecoderBudget,
    ) -> PyResult<Self> {
        let inner = serde_json::from_slice(settings).and_then(serde_json::from_value);
        let inner = inner.map_err(|error| PyValueError::new_err(error.to_string()))?;
        Ok(Self {
            inner,
            reading,
            load,
            budget: DecoderBudget(Arc::clone(&budget.0)),
        })
    }

    /// Decode a message. `headers` is a JSON object, and `time` the default time of the readings.
    fn decode(
        &self,
        payload: Option<&Bound<'_, PyBytes>>,
        topic: &str,
        key: &Bound<'_, PyAny>,
        headers: &[u8],
        time: Option<i64>,
        now: i64,
    ) -> PyResult<Decoded> {
        let py = key.py();
        let message = Message {
            payload: payload.map(PyBytesMethods::as_bytes),
            topic,
            key: match key.cast::<PyBytes>() {
                Ok(key) => Value::Bytes(key.as_bytes().into()),
                Err(_) => key
                    .extract::<Option<&str>>()?
                    .map_or(Value::None, Value::text),
            },
            headers: Value::Json(headers.into()),
            time: time.unwrap_or(now),
        };
        let decoded = self.inner.decode(&message, &self.budget.usage().message);
        let mut clock_changes = Vec::new();
        let (mut readings, mut skipped) = (Vec::new(), None);
        for reading in decoded.readings {
            let (value, quality, reason) = match reading.value.map(|value| self.value(py, &value)) {
                Ok(Ok(value)) => (value, intern!(py, "good"), String::new()),
                Ok(Err(error)) if !error.is_instance_of::<PyException>(py) => return Err(error),
                Ok(Err(error)) => (
                    py.None(),
                    intern!(py, "refused"),
                    error.value(py).to_string(),
                ),
                Err(Failure::Refused(reason)) => (py.None(), intern!(py, "refused"), reason),
                Err(Failure::Bad(reason)) => (py.None(), intern!(py, "bad"), reason),
                Err(Failure::Skipped(reason)) => {
                    skipped = Some(reason);
                    continue;
                }
            };
            let raw = match (&reading.item, payload) {
                (Some(item), _) => PyBytes::new(py, &to_json(item).unwrap_or_default()),
                (None, Some(payload)) => payload.clone(),
                (None, None) => PyBytes::new(py, b""),
            };
            let (key, id) = (reading.key.as_deref(), reading.id.as_deref());
            clock_changes.extend(
                reading
                    .clock_change
                    .map(|distance| (readings.len(), distance)),
            );
            readings.push(self.reading.call1(
                py,
                (value, key, reading.time.or(time), id, quality, reason, raw),
            )?);
        }
        Ok((
            readings,
            skipped,
            decoded.unknown.into_iter().collect(),
            clock_changes,
        ))
    }
}

impl Decoder {
    fn value(&self, py: Python<'_>, value: &Value) -> PyResult<Py<PyAny>> {
        match (&self.load, value) {
            (Some(load), Value::Bytes(data)) => load.call1(py, (PyBytes::new(py, data),)),
            (Some(load), _) => {
                let data = to_json(value).map_err(PyValueError::new_err)?;
                load.call1(py, (PyBytes::new(py, &data),))
            }
            (None, Value::Float(float)) => float.into_py_any(py),
            (None, Value::Int(int)) => int.into_py_any(py),
            (None, Value::Bool(truth)) => truth.into_py_any(py),
            (None, Value::Str(text)) => (&**text).into_py_any(py),
            (None, _) => Err(PyValueError::new_err("the value is out of range")),
        }
    }
}
