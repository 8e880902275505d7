//! The reading end of a bounded queue, for streams, queued observers and taps.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use meshfold_core::batch;
use meshfold_core::key;
use meshfold_core::registry::TRUST_MIXED_SOURCES;
use meshfold_core::ring::Ring;
use meshfold_core::rows::{Events, Rows};
use meshfold_core::trace::SpanRecord;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyIterator};

use crate::event::{Event, taint_names};
use crate::graph::GraphBase;
use crate::rows::EdgeCounters;

/// Larger batches are encoded without the interpreter lock. Getting it back from a busy thread takes up to 5 ms.
const DETACH_BYTES: usize = 1 << 20;

/// The reading end of an edge's queue.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Queue {
    pub(crate) graph: Py<GraphBase>,
    pub(crate) edge: u32,
}

/// Encoded events of one route and incarnation with consecutive numbers, in the batch format MB1.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Batch {
    #[pyo3(get)]
    count: usize,
    #[pyo3(get)]
    first_seq: u64,
    #[pyo3(get)]
    last_seq: u64,
    #[pyo3(get)]
    producer: Py<PyBytes>,
    #[pyo3(get)]
    incarnation: Py<PyBytes>,
    #[pyo3(get)]
    meta: Py<PyBytes>,
    #[pyo3(get)]
    payload: Py<PyBytes>,
    #[pyo3(get)]
    mixed_sources: bool,
    /// The highest event time, ns.
    #[pyo3(get)]
    time_max: i64,
    /// The number of sampled events. `trace_bridge` records their hand-over.
    #[pyo3(get)]
    sampled: usize,
    spans: Mutex<Vec<SpanRecord>>,
}

impl Batch {
    pub(crate) fn spans(&self) -> MutexGuard<'_, Vec<SpanRecord>> {
        self.spans.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Iterates over the events of a queue. No Python code runs while events wait.
#[pyclass(frozen, module = "meshfold_native")]
struct QueueIterator {
    queue: Py<Queue>,
    later: Py<PyIterator>,
    ended: AtomicBool,
}

#[pymethods]
impl QueueIterator {
    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.queue)?;
        visit.call(&self.later)
    }

    fn __iter__(this: Py<Self>) -> Py<Self> {
        this
    }

    fn __next__<'py>(&self, py: Python<'py>) -> PyResult<Option<Bound<'py, PyAny>>> {
        if self.ended.load(Ordering::Relaxed) {
            return Ok(None);
        }
        if let Some(event) = self.queue.get().pop(py)? {
            return Ok(Some(Bound::new(py, event)?.into_any()));
        }
        let next = self.later.bind(py).clone().next().transpose()?;
        self.ended.fetch_or(next.is_none(), Ordering::Relaxed);
        Ok(next)
    }
}

#[pymethods]
impl Queue {
    /// Return an iterator over the events. When the queue is empty, it takes one from `later`, and ends with it.
    fn iterate(this: Py<Self>, later: Py<PyIterator>) -> QueueIterator {
        QueueIterator {
            queue: this,
            later,
            ended: AtomicBool::new(false),
        }
    }

    /// The number of the edge.
    #[getter]
    fn edge(&self) -> u32 {
        self.edge
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.graph)
    }

    /// Take the oldest event. Return None if the queue is empty.
    fn pop(&self, py: Python<'_>) -> PyResult<Option<Event>> {
        let graph = self.graph.get();
        let (taken, gate) = {
            let mut state = graph.state();
            let taken = state.engine.ring(self.edge).and_then(Ring::pop);
            let event = |inner| (state.route_of(py, Arc::as_ref(&inner)), inner);
            (taken.map(event), state.is_gate(self.edge))
        };
        if gate {
            graph.takes(py, self.edge, "")?;
        }
        let Some((route, inner)) = taken else {
            return Ok(None);
        };
        if gate {
            graph.let_on(py)?;
        }
        match route {
            Some(route) => Ok(Some(Event::new(inner, route))),
            None => graph.event(py, inner).map(Some),
        }
    }

    /// Take up to `max` events.
    fn take(&self, py: Python<'_>, max: usize) -> PyResult<Vec<Event>> {
        let graph = self.graph.get();
        graph.takes(py, self.edge, "")?;
        let taken = {
            let mut state = graph.state();
            let ring = state.engine.ring(self.edge);
            ring.map_or_default(|ring| ring.take(max))
        };
        if !taken.is_empty() {
            graph.let_on(py)?;
        }
        taken
            .into_iter()
            .map(|inner| graph.event(py, inner))
            .collect()
    }

    /// Take up to `max` events as columns. Return None if the queue is empty.
    ///
    /// The columns are (numbers, device times, payloads in one bytes object or None, keys and devices, each None if no
    /// event has one, taints, producer, incarnation).
    #[allow(clippy::type_complexity, reason = "plain data for one batch")]
    fn take_columns<'py>(
        &self,
        py: Python<'py>,
        max: usize,
    ) -> PyResult<
        Option<(
            Bound<'py, PyBytes>,
            Bound<'py, PyBytes>,
            Option<Bound<'py, PyBytes>>,
            (Option<Vec<Option<String>>>, Option<Vec<Option<String>>>),
            Vec<&'static str>,
            Bound<'py, PyBytes>,
            Bound<'py, PyBytes>,
        )>,
    > {
        let graph = self.graph.get();
        graph.takes(py, self.edge, "")?;
        let taken = {
            let mut state = graph.state();
            let ring = state.engine.ring(self.edge);
            ring.map(|ring| ring.take_columns(max))
        };
        let taken = taken.unwrap_or_default();
        let Some(first) = taken.first() else {
            return Ok(None);
        };
        graph.let_on(py)?;
        let seqs: Vec<u8> = taken.iter().flat_map(|e| e.seq.to_ne_bytes()).collect();
        let times: Vec<u8> = taken.iter().flat_map(|e| e.time.to_ne_bytes()).collect();
        let payloads = first.payload.is_some().then(|| {
            let all = taken.iter().filter_map(|event| event.payload.as_ref());
            all.fold(Vec::new(), |mut data: Vec<u8>, payload| {
                data.extend_from_slice(payload);
                data
            })
        });
        let column = |part: fn(Option<&str>) -> Option<&str>| {
            let parts = taken.iter().map(|event| part(event.key.as_deref()));
            let has_any = parts.clone().any(|part| part.is_some());
            has_any.then(|| parts.map(|part| part.map(str::to_owned)).collect())
        };
        let keys = (column(|full| key::split(full).1), column(key::device));
        Ok(Some((
            PyBytes::new(py, &seqs),
            PyBytes::new(py, &times),
            payloads.map(|data| PyBytes::new(py, &data)),
            keys,
            taint_names(first.taints),
            PyBytes::new(py, &first.producer),
            PyBytes::new(py, &first.incarnation),
        )))
    }

    /// Take events and encode them as one batch. Return None if the queue is empty.
    fn drain(
        &self,
        py: Python<'_>,
        max_events: usize,
        max_bytes: usize,
    ) -> PyResult<Option<Batch>> {
        let graph = self.graph.get();
        let gate = graph.takes(py, self.edge, "")?;
        let (taken, traced, level) = {
            let engine = &mut graph.state().engine;
            let Some(ring) = engine.ring(self.edge) else {
                return Ok(None);
            };
            let taken = ring.take_batch(max_events, max_bytes);
            (taken, engine.tracer.is_on(), engine.format_level)
        };
        if gate && !taken.is_empty() {
            graph.let_on(py)?;
        }
        let spans = if traced {
            graph.bridge_spans(py, taken.iter().map(Rows::common))
        } else {
            Vec::new()
        };
        let Some(rows) = taken.first() else {
            return Ok(None);
        };
        let (first, count) = (rows.common(), batch::count(&taken));
        let meta = batch::encode_meta(&taken, level);
        let payload = PyBytes::new_with(py, batch::payload_bytes(&taken), |out| {
            if out.len() > DETACH_BYTES {
                py.detach(|| batch::encode_payload(&taken, out, level));
            } else {
                batch::encode_payload(&taken, out, level);
            }
            Ok(())
        })?;
        let mut time_max = i64::MIN;
        for rows in &taken {
            rows.each(|event, _| time_max = time_max.max(event.time));
        }
        Ok(Some(Batch {
            time_max,
            count,
            first_seq: rows.first_seq(),
            last_seq: rows.first_seq() + count as u64 - 1,
            producer: PyBytes::new(py, &first.producer).unbind(),
            incarnation: PyBytes::new(py, &first.incarnation).unbind(),
            meta: PyBytes::new(py, &meta).unbind(),
            payload: payload.unbind(),
            mixed_sources: taken
                .iter()
                .any(|rows| rows.common().taints & TRUST_MIXED_SOURCES != 0),
            sampled: spans.len(),
            spans: Mutex::new(spans),
        }))
    }

    /// Wait until the queue has an event or is closed, for at most `timeout` seconds (None: without limit). Return
    /// whether it has an event.
    ///
    /// The interpreter lock is released. Signals are handled, so `KeyboardInterrupt` can be raised.
    fn wait(&self, py: Python<'_>, timeout: Option<f64>) -> PyResult<bool> {
        let (graph, edge) = (self.graph.get(), self.edge);
        let mut there = false;
        graph.wait_until(py, timeout, |state| {
            let waiting = state.engine.ring(edge).map(|ring| ring.len());
            there = waiting.is_some_and(|waiting| waiting > 0);
            waiting != Some(0)
        })?;
        Ok(there)
    }

    /// The number of events in the queue. 0 once it is closed.
    #[getter]
    fn pending(&self) -> usize {
        self.graph
            .get()
            .state()
            .engine
            .ring(self.edge)
            .map_or(0, |ring| ring.len())
    }

    /// Whether the edge is still attached.
    #[getter]
    fn open(&self) -> bool {
        self.graph.get().state().engine.edge(self.edge).is_some()
    }

    /// Return the counters of the edge, or None once it is closed.
    fn counters(&self, py: Python<'_>) -> PyResult<Option<Py<EdgeCounters>>> {
        let total = self
            .graph
            .get()
            .state()
            .engine
            .edge(self.edge)
            .map(|edge| edge.ledger().total());
        total.map(|total| EdgeCounters::of(py, &total)).transpose()
    }
}
