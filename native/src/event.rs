//! The Python class `Event`: an envelope whose value is decoded on first use.

use std::sync::{Arc, OnceLock};

use meshfold_core::event::{Event as Inner, EventId, ParentRange};
use meshfold_core::key;
use meshfold_core::registry::TAINTS;
use pyo3::IntoPyObjectExt;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::codec::decode;
use crate::errors::error;
use crate::route::RouteBase;

/// An immutable event. The fields of the envelope are attributes, and `value` is decoded on first use.
#[pyclass(frozen, generic, module = "meshfold_native")]
pub(crate) struct Event {
    pub(crate) inner: Inner,
    pub(crate) route: Py<RouteBase>,
    /// The published object, if it is immutable.
    known: Option<Py<PyAny>>,
    value: OnceLock<Py<PyAny>>,
    /// For a lazy input of a tick: the step of its actor, whose method `fetch` returns the value.
    pub(crate) fetcher: Option<Py<PyAny>>,
}

const BASE32: &[u8; 32] = b"abcdefghijklmnopqrstuvwxyz234567";

/// Encode the 32 bytes of an id as lower-case base32 (RFC 4648 section 6, no padding).
pub(crate) fn id_bytes(id: &EventId) -> [u8; 52] {
    let mut raw = [0; 33];
    raw[..8].copy_from_slice(&id.producer);
    raw[8..16].copy_from_slice(&id.incarnation);
    raw[16..24].copy_from_slice(&id.route);
    raw[24..32].copy_from_slice(&id.seq.to_be_bytes());
    std::array::from_fn(|digit| {
        let (at, skipped) = (5 * digit / 8, 5 * digit % 8);
        let bits = u16::from_be_bytes([raw[at], raw[at + 1]]);
        BASE32[usize::from(bits >> (11 - skipped) & 31)]
    })
}

/// The same as text.
pub(crate) fn id_text(id: &EventId) -> String {
    String::from_utf8_lossy(&id_bytes(id)).into_owned()
}

pub(crate) fn taint_names(taints: u64) -> Vec<&'static str> {
    (0..TAINTS.len())
        .filter(|bit| taints >> bit & 1 == 1)
        .map(|bit| TAINTS[bit])
        .collect()
}

/// A range of parents as (producer, incarnation, route tag, first, last, step).
pub(crate) fn range<'py>(py: Python<'py>, r: &ParentRange) -> PyResult<Bound<'py, PyTuple>> {
    (
        PyBytes::new(py, &r.producer),
        PyBytes::new(py, &r.incarnation),
        PyBytes::new(py, &r.route),
        r.first,
        r.last,
        r.step,
    )
        .into_pyobject(py)
}

impl Event {
    pub(crate) fn new(inner: Arc<Inner>, route: Py<RouteBase>) -> Self {
        Self::with_value(Arc::unwrap_or_clone(inner), route, None)
    }

    /// Build an event whose value is known, so that it need not be decoded.
    pub(crate) fn with_value(inner: Inner, route: Py<RouteBase>, known: Option<Py<PyAny>>) -> Self {
        Self {
            inner,
            route,
            known,
            value: OnceLock::new(),
            fetcher: None,
        }
    }
}

#[pymethods]
impl Event {
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.route)?;
        visit.call(&self.known)?;
        visit.call(&self.fetcher)?;
        self.value.get().map_or(Ok(()), |value| visit.call(value))
    }

    /// The id of the event as text: base32 of producer, incarnation, route tag and number. It is the same at every site.
    #[getter]
    fn id(&self) -> String {
        id_text(&self.inner.id())
    }
    #[getter]
    pub(crate) fn route(&self, py: Python<'_>) -> Py<RouteBase> {
        self.route.clone_ref(py)
    }
    #[getter]
    fn site(&self) -> Option<&str> {
        meshfold_core::engine::site_of(&self.route.get().text)
    }
    /// The decoded value.
    ///
    /// :raises `PayloadGone`: if only the metadata of the event is here
    /// :raises `DecodeError`: if the payload does not fit the schema
    #[getter]
    pub(crate) fn value(&self, py: Python<'_>) -> PyResult<Py<PyAny>> {
        if let Some(value) = self.known.as_ref().or_else(|| self.value.get()) {
            return Ok(value.clone_ref(py));
        }
        let route = self.route.get();
        let Some(payload) = &self.inner.payload else {
            if self.inner.is_withdrawal() {
                return Ok(py.None());
            }
            if let Some(fetcher) = &self.fetcher {
                let plain = Self::with_value(self.inner.clone(), self.route(py), None);
                let value = fetcher.call_method1(py, "fetch", (plain,))?;
                return Ok(self.value.get_or_init(|| value).clone_ref(py));
            }
            let what = format!("event {} of {} has no payload here", self.id(), route.text);
            let fix = "this reader has only META_READ, or the payload is lazy";
            return Err(error(py, "PayloadGone", &what, fix, ("route", &route.text)));
        };
        let value = decode(py, route, payload)?;
        Ok(self.value.get_or_init(|| value).clone_ref(py))
    }
    #[getter]
    fn payload<'py>(&self, py: Python<'py>) -> Option<Bound<'py, PyBytes>> {
        self.inner
            .payload
            .as_ref()
            .map(|bytes| PyBytes::new(py, bytes))
    }
    #[getter]
    fn payload_size(&self) -> usize {
        self.inner.payload.as_ref().map_or(0, |bytes| bytes.len())
    }
    #[getter]
    fn producer<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.inner.producer)
    }
    #[getter]
    fn incarnation<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.inner.incarnation)
    }
    #[getter]
    fn seq(&self) -> u64 {
        self.inner.seq
    }
    #[getter]
    fn seq_link(&self) -> u64 {
        self.inner.seq_link
    }
    #[getter]
    fn time(&self) -> i64 {
        self.inner.time
    }
    #[getter]
    fn ingest_time(&self) -> i64 {
        self.inner.ingest
    }
    #[getter]
    fn logical_time(&self) -> u64 {
        self.inner.logical
    }
    #[getter]
    fn provisional(&self) -> bool {
        self.inner.is_provisional
    }
    #[getter]
    fn replaces(&self) -> Option<String> {
        self.inner.version().map(|it| id_text(&it.first))
    }
    #[getter]
    fn withdrawn(&self) -> bool {
        self.inner.is_withdrawal()
    }
    #[getter]
    fn is_correction(&self) -> bool {
        self.inner.is_correction()
    }
    #[getter]
    fn is_revision(&self) -> bool {
        self.inner.revision.is_some()
    }
    #[getter]
    fn version(&self) -> u64 {
        self.inner.version().map_or(0, |it| it.stamp)
    }
    #[getter]
    fn reading_digest(&self) -> Option<u64> {
        Some(self.inner.reading).filter(|digest| *digest != 0)
    }
    #[getter]
    fn result_id(&self) -> Option<u64> {
        Some(self.inner.result).filter(|id| *id != 0)
    }
    #[getter]
    fn window_start(&self) -> Option<i64> {
        self.inner.window_start()
    }
    #[getter]
    fn window_end(&self) -> Option<i64> {
        self.inner.window_end()
    }
    #[getter]
    fn clock(&self) -> &str {
        self.inner.clock.as_deref().unwrap_or("system")
    }
    #[getter]
    fn key(&self) -> Option<&str> {
        key::split(self.inner.key.as_deref()).1
    }
    #[getter]
    fn device(&self) -> Option<&str> {
        key::device(self.inner.key.as_deref())
    }
    #[getter]
    fn full_key<'py>(&self, py: Python<'py>) -> PyResult<Bound<'py, PyAny>> {
        to_full_key(py, self.inner.key.as_deref())
    }
    #[getter]
    fn trace<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.inner.trace())
    }
    /// Whether the trace of this event is recorded.
    #[getter]
    fn sampled(&self) -> bool {
        self.inner.sampled
    }
    /// The W3C trace context of the event, in the format of the `traceparent` header.
    #[getter]
    fn traceparent(&self) -> String {
        let span = meshfold_core::event::event_span(&self.inner.id());
        let (trace, span) = (
            u128::from_be_bytes(self.inner.trace()),
            u64::from_be_bytes(span),
        );
        format!(
            "00-{trace:032x}-{span:016x}-{:02x}",
            u8::from(self.inner.sampled)
        )
    }
    /// The W3C `tracestate` of the event's trace, if it has one.
    #[getter]
    fn tracestate(&self) -> Option<&str> {
        self.inner.trace_state().map(|state| &**state)
    }
    #[getter]
    fn causality(&self) -> String {
        id_text(&self.inner.causality.unwrap_or_else(|| self.inner.id()))
    }
    #[getter]
    fn correlation(&self) -> Option<&str> {
        self.inner.correlation.as_deref()
    }
    #[getter]
    fn operator(&self) -> Option<&str> {
        self.inner.operator.as_deref()
    }
    /// The ids of the events that caused this one. Ranges are expanded.
    #[getter]
    fn parents(&self) -> Vec<String> {
        let mut ids = Vec::new();
        for r in self.inner.parents.iter() {
            for seq in (0..r.count()).map(|index| r.first + index * r.step) {
                ids.push(id_text(&EventId {
                    producer: r.producer,
                    incarnation: r.incarnation,
                    route: r.route,
                    seq,
                }));
            }
        }
        ids
    }
    #[getter]
    fn parent_ranges<'py>(&self, py: Python<'py>) -> PyResult<Vec<Bound<'py, PyTuple>>> {
        self.inner.parents.iter().map(|r| range(py, r)).collect()
    }
    #[getter]
    fn taints(&self) -> Vec<&'static str> {
        taint_names(self.inner.taints)
    }
    #[getter]
    fn guards(&self) -> Vec<&str> {
        self.inner.guards.iter().map(|text| &**text).collect()
    }
    #[getter]
    fn labels(&self) -> Vec<&str> {
        self.inner.labels.iter().map(|text| &**text).collect()
    }
    #[getter]
    fn epoch(&self) -> u64 {
        self.inner.epoch
    }
    #[getter]
    fn qos(&self) -> u8 {
        self.inner.qos
    }
    #[getter]
    fn payload_reference(&self) -> Option<&str> {
        self.inner.payload_ref.as_deref()
    }
    fn __repr__(&self, py: Python<'_>) -> String {
        let value = match self.value(py) {
            Ok(value) => value
                .bind(py)
                .repr()
                .map_or_else(|_| "?".into(), |text| text.to_string()),
            Err(_) => "(no value here)".into(),
        };
        let value: String = value.chars().take(80).collect();
        format!(
            "<Event {} seq={} value={value}{}>",
            self.route.get().text,
            self.inner.seq,
            if self.inner.is_provisional {
                " provisional"
            } else if self.inner.is_withdrawal() {
                " withdrawn"
            } else {
                ""
            }
        )
    }
}

/// Return the key, or the device and the key if there is a device.
pub(crate) fn to_full_key<'py>(py: Python<'py>, full: Option<&str>) -> PyResult<Bound<'py, PyAny>> {
    match key::split(full) {
        (None, key) => key.into_bound_py_any(py),
        pair => pair.into_bound_py_any(py),
    }
}
