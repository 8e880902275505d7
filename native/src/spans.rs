//! Span records of sampled events, for the thread that exports them.

use meshfold_core::event::{Event, EventId};
use meshfold_core::item::Item;
use meshfold_core::trace::{SpanKind, SpanRecord};
use pyo3::exceptions::PyException;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyTuple};

use crate::clock::{Clock, wall};
use crate::event::{id_text, taint_names};
use crate::graph::{GraphBase, locked};
use crate::queue::Batch;

const fn kind_name(kind: SpanKind) -> &'static str {
    match kind {
        SpanKind::Publish => "publish",
        SpanKind::Operator => "operator",
        SpanKind::Process => "process",
        SpanKind::Bridge => "bridge",
        SpanKind::Stage => "stage",
    }
}

/// Start to record sampled events.
///
/// `Tracer::start` describes the limits. `salt` is a random number. `open_span` gets the row of a span around a function,
/// and returns a context manager that times and records it. All spans then use the clock of the machine, because that
/// of a graph may stand still during a step.
#[pyfunction]
pub(crate) fn trace_start(
    graph: &GraphBase,
    bound: u64,
    roots_max: u32,
    records_max: u32,
    salt: u64,
    open_span: Option<Py<PyAny>>,
) {
    let is_real = open_span.is_some() || matches!(graph.clock, Clock::System(..));
    graph.set_open_span(open_span);
    let tracer = &mut graph.state().engine.tracer;
    tracer.start(bound, roots_max, records_max);
    tracer.salt = salt;
    tracer.clock = (is_real && graph.changed.host().is_none()).then_some(wall);
}

/// Stop recording.
#[pyfunction]
pub(crate) fn trace_stop(graph: &GraphBase) {
    graph.state().engine.tracer.stop();
    graph.set_open_span(None);
}

/// Return the row of some work on an event, without an id and times.
#[pyfunction]
pub(crate) fn trace_event<'py>(
    py: Python<'py>,
    event: &crate::event::Event,
) -> PyResult<Bound<'py, PyTuple>> {
    row(
        py,
        &event.route.get().text,
        &SpanRecord::of(SpanKind::Stage, &event.inner),
    )
}

/// Return how many records were made, and how many of these were dropped.
#[pyfunction]
pub(crate) fn trace_counts(graph: &Bound<'_, GraphBase>) -> (u64, u64) {
    graph.get().state().engine.tracer.counts()
}

/// Return how many invalid trace contexts from outside were ignored.
#[pyfunction]
pub(crate) fn trace_ignored(graph: &Bound<'_, GraphBase>) -> u64 {
    graph.get().state().engine.tracer.ignored
}

/// Take up to `max` records, oldest first. Each has the fields of `meshfold.core.SpanRecord`.
#[pyfunction]
pub(crate) fn trace_take<'py>(
    graph: &Bound<'py, GraphBase>,
    max: usize,
) -> PyResult<Vec<Bound<'py, PyTuple>>> {
    let taken = graph.get().state().engine.tracer.take(max);
    taken
        .iter()
        .map(|record| graph.get().span_row(graph.py(), record))
        .collect()
}

/// Return copies of up to `max` records of a batch that is about to be sent.
#[pyfunction]
pub(crate) fn trace_bridging<'py>(
    graph: &Bound<'py, GraphBase>,
    batch: &Bound<'_, Batch>,
    max: usize,
) -> PyResult<Vec<Bound<'py, PyTuple>>> {
    let copies: Vec<_> = batch.get().spans().iter().take(max).cloned().collect();
    copies
        .iter()
        .map(|record| graph.get().span_row(graph.py(), record))
        .collect()
}

/// Record that the sampled events of a batch were handed to the broker, or the reason why not.
#[pyfunction]
pub(crate) fn trace_bridge(
    graph: &Bound<'_, GraphBase>,
    batch: &Bound<'_, Batch>,
    error: Option<&str>,
) -> PyResult<()> {
    let base = graph.get();
    let end = base.span_time(graph.py())?;
    let records = std::mem::take(&mut *batch.get().spans());
    let tracer = &mut base.state().engine.tracer;
    for mut record in records {
        record.end = end.max(record.start);
        record.error = error.map(Into::into);
        tracer.keep(record);
    }
    Ok(())
}

/// Return the id of the span in which an event was published.
#[pyfunction]
pub(crate) fn event_span(
    py: Python<'_>,
    producer: [u8; 8],
    incarnation: [u8; 8],
    route: [u8; 8],
    seq: u64,
) -> Bound<'_, PyBytes> {
    let id = EventId {
        producer,
        incarnation,
        route,
        seq,
    };
    PyBytes::new(py, &meshfold_core::event::event_span(&id))
}

fn row<'py>(py: Python<'py>, route: &str, r: &SpanRecord) -> PyResult<Bound<'py, PyTuple>> {
    let links: Vec<_> = r
        .links
        .iter()
        .map(|link| (PyBytes::new(py, &link.trace), PyBytes::new(py, &link.span)))
        .collect();
    // Use two tuples, because conversions exist for at most twelve fields.
    let what = (
        kind_name(r.kind),
        id_text(&r.event),
        PyBytes::new(py, &r.event.producer),
        route,
        PyBytes::new(py, &r.trace),
        PyBytes::new(py, &r.span),
        r.parent.map(|parent| PyBytes::new(py, &parent)),
        links,
        r.inputs,
        r.operator.as_deref(),
        r.correlation.as_deref(),
    );
    let (device, key) = meshfold_core::key::split(r.key.as_deref());
    let how = (
        taint_names(r.taints),
        r.size,
        r.start,
        r.end,
        r.error.as_deref(),
        r.state.as_deref(),
        device,
        key,
        r.time,
        r.window,
        r.stage.as_deref(),
        r.attempt,
    );
    let (what, how) = (what.into_pyobject(py)?, how.into_pyobject(py)?);
    what.as_sequence().concat(how.as_sequence())?.to_tuple()
}

impl GraphBase {
    fn span_row<'py>(&self, py: Python<'py>, record: &SpanRecord) -> PyResult<Bound<'py, PyTuple>> {
        let route = {
            let state = self.state();
            let index = match record.mirror {
                Some(tag) => state.engine.index(tag),
                None => state.engine.route_of(record.event),
            };
            index.map_or_else(String::new, |index| state.routes[index].get().text.clone())
        };
        row(py, &route, record)
    }

    pub(crate) fn set_open_span(&self, open_span: Option<Py<PyAny>>) {
        let before = std::mem::replace(&mut *locked(&self.open_span), open_span);
        drop(before);
    }

    /// Return the time for a span, in ns of the wall clock. The engine must not be locked.
    fn span_time(&self, py: Python<'_>) -> PyResult<i64> {
        let clock = self.state().engine.tracer.clock;
        match (clock, self.changed.host()) {
            (Some(clock), _) => Ok(clock()),
            (None, Some(host)) => Ok(host.call_method0(py, "now")?.extract::<(i64, i64)>(py)?.0),
            (None, None) => Ok(self.clock.now(py)?.wall),
        }
    }

    /// Tell the tracer the time. If the clock fails, a span loses its duration, but its event is delivered.
    #[cold]
    pub(crate) fn tick_spans(&self, py: Python<'_>) {
        if let Ok(now) = self.span_time(py) {
            self.state().engine.tracer.tick(now);
        }
    }

    /// Return the context manager for the span of an item at a stage. None if it is not recorded.
    #[cold]
    pub(crate) fn stage_span<'py>(
        &self,
        py: Python<'py>,
        (node, stage): (u32, usize),
        item: &Item,
        adjust: impl FnOnce(&mut SpanRecord),
    ) -> PyResult<Option<Bound<'py, PyAny>>> {
        let open = locked(&self.open_span)
            .as_ref()
            .map(|open| open.bind(py).clone());
        let Some(open) = open else {
            return Ok(None);
        };
        let Some(mut record) = self.state().engine.stage_span(node, stage, item) else {
            return Ok(None);
        };
        adjust(&mut record);
        open.call1((self.span_row(py, &record)?,)).map(Some)
    }

    /// Do the work of a stage in its span. A failure of the span itself does not change the result.
    #[cold]
    pub(crate) fn in_span<T>(
        &self,
        py: Python<'_>,
        at: (u32, usize),
        item: &Item,
        work: impl FnOnce() -> PyResult<T>,
    ) -> PyResult<T> {
        let report = |error: PyErr| {
            if !error.is_instance_of::<PyException>(py) {
                return Err(error);
            }
            error.write_unraisable(py, None);
            Ok(None)
        };
        let entered = self.stage_span(py, at, item, |_| {}).and_then(|span| {
            span.map(|span| span.call_method0("__enter__").map(|_| span))
                .transpose()
        });
        let Some(span) = entered.or_else(report)? else {
            return work();
        };
        let result = work();
        let error = result.as_ref().err();
        let raised = (
            error.map(|error| error.get_type(py)),
            error.map(|error| error.value(py)),
            error.and_then(|error| error.traceback(py)),
        );
        span.call_method1("__exit__", raised)
            .map(Some)
            .or_else(report)?;
        result
    }

    /// Start records for the sampled events of a batch that is about to be sent.
    pub(crate) fn bridge_spans<'a>(
        &self,
        py: Python<'_>,
        events: impl Iterator<Item = &'a Event>,
    ) -> Vec<SpanRecord> {
        let mut records: Vec<_> = events
            .filter(|event| event.sampled)
            .map(|event| SpanRecord::of(SpanKind::Bridge, event))
            .collect();
        if !records.is_empty() {
            // If the clock fails, the event is sent without a span.
            let Ok(now) = self.span_time(py) else {
                return Vec::new();
            };
            let tracer = &mut self.state().engine.tracer;
            for record in &mut records {
                (record.start, record.end) = (now, now);
                record.span = tracer.new_span(&record.event);
            }
        }
        records
    }
}
