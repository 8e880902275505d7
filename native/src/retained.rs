//! The newest event of every key of a route, for local readers and for transfer between nodes.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use meshfold_core::batch;
use meshfold_core::event::{Event as Inner, Tag};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::convert::taint_bits;
use crate::event::Event;
use crate::graph::GraphBase;
use crate::incoming::Incoming;
use crate::route::RouteBase;
use crate::turn::Full;

/// Return the newest retained event of every key, in order of arrival.
#[pyfunction]
pub(crate) fn newest(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<Vec<Event>> {
    let index = graph.index(py, r)?;
    let found = graph.state().engine.newest(index);
    let event = |inner| graph.retained_event(r, inner);
    Ok(found.into_iter().map(event).collect())
}

/// Return how many keys of a route were evicted because there were too many.
#[pyfunction]
pub(crate) fn keys_evicted(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<u64> {
    let index = graph.index(py, r)?;
    Ok(graph.state().engine.keys_evicted(index))
}

/// Overhead of an event in an answer, besides its own bytes.
const EVENT_BYTES: usize = 32;

/// (number, metadata section, payload section) of a batch with one event.
type Packed<'py> = (u64, Bound<'py, PyBytes>, Bound<'py, PyBytes>);

/// Encode the newest event of every key that this graph published, each as a batch, in the order of numbers. Return
/// (batches, whether there are more).
///
/// Only events with a number above `after`, published at or after `since` (ns), and with at most `payload_max` payload
/// bytes are included. The answer ends when it has `bytes_max` bytes, where each event counts `EVENT_BYTES` extra. If
/// `payloads` is false, the payload sections are empty.
#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "plain data for one question")]
pub(crate) fn pack_newest<'py>(
    py: Python<'py>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    after: u64,
    since: i64,
    bytes_max: usize,
    payloads: bool,
    payload_max: Option<usize>,
) -> PyResult<(Vec<Packed<'py>>, bool)> {
    let index = graph.index(py, r)?;
    let events = graph.state().engine.newest_own(index, after);
    let level = graph.state().engine.format_level;
    let (mut found, mut bytes) = (Vec::new(), 0);
    let wanted = |event: &Arc<Inner>| {
        let size = event.payload.as_ref().map_or(0, |payload| payload.len());
        event.ingest >= since && payload_max.is_none_or(|max| size <= max)
    };
    for event in events.into_iter().filter(wanted) {
        if bytes >= bytes_max {
            return Ok((found, true));
        }
        let (meta, mut payload) = batch::encode(std::slice::from_ref(&event), level);
        if !payloads {
            payload.clear();
        }
        bytes += meta.len() + payload.len() + EVENT_BYTES;
        found.push((
            event.seq,
            PyBytes::new(py, &meta),
            PyBytes::new(py, &payload),
        ));
    }
    Ok((found, false))
}

/// (key, number, metadata section, payload section, time of a window result, whether that is provisional).
type Newest<'py> = (
    Option<String>,
    u64,
    Bound<'py, PyBytes>,
    Bound<'py, PyBytes>,
    Option<i64>,
    bool,
);

/// Return the events of a batch that may be the latest of their key: its last one, and all results of windows, but only
/// first versions. Each is a batch of its own, in the order of numbers. None if the sections are not a batch.
#[pyfunction]
pub(crate) fn newest_in_batch<'py>(
    py: Python<'py>,
    meta: &[u8],
    payload: Option<&[u8]>,
    route: Tag,
    producer: Tag,
    incarnation: Tag,
) -> Option<Vec<Newest<'py>>> {
    let events = batch::decode(meta, payload, route, producer, incarnation).ok()?;
    let (mut keys, mut found) = (HashSet::new(), Vec::new());
    for event in events.into_iter().rev().filter(|it| it.version().is_none()) {
        let window = (event.result != 0).then_some(event.time);
        if keys.insert(event.key.clone()) || window.is_some() {
            let is_provisional = event.is_provisional;
            let (key, seq) = (event.key.as_deref().map(str::to_owned), event.seq);
            let (meta, payload) = batch::encode(&[Arc::new(event)], batch::level_of(meta));
            let (meta, payload) = (PyBytes::new(py, &meta), PyBytes::new(py, &payload));
            found.push((key, seq, meta, payload, window, is_provisional));
        }
    }
    found.reverse();
    Some(found)
}

/// Decode the retained events of a remote producer. `push_waiting` accepts them.
#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "plain data for one producer")]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn unpack_retained(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    batches: Vec<(Vec<u8>, Option<Vec<u8>>)>,
    producer: Tag,
    incarnation: Tag,
    next: u64,
    taints: &Bound<'_, PyAny>,
) -> PyResult<Incoming> {
    let bits = taint_bits(py, taints)?;
    let index = graph.index(py, r)?;
    let sections: Vec<_> = batches
        .iter()
        .map(|(meta, payload)| (meta.as_slice(), payload.as_deref()))
        .collect();
    let mut unpacked = None;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        let sender = (producer, incarnation);
        unpacked = Some(engine.unpack_retained(index, &sections, sender, next, bits)?);
        Ok(())
    })?;
    let inner = unpacked.ok_or_else(|| PyValueError::new_err("not unpacked"))?;
    Ok(Incoming {
        inner: Mutex::new(inner),
    })
}

/// Set how much a route retains: number of events, payload bytes, age in ns.
#[pyfunction]
#[pyo3(signature = (graph, r, events, bytes=None, age=None))]
pub(crate) fn retain(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    events: usize,
    bytes: Option<usize>,
    age: Option<i64>,
) -> PyResult<()> {
    let index = graph.index(py, r)?;
    let (bytes, age) = (bytes.unwrap_or(usize::MAX), age.unwrap_or(i64::MAX));
    graph.state().engine.retain(index, events, bytes, age);
    Ok(())
}

/// Return the configured retention of a route: (events, payload bytes or None, age in ns or None).
#[pyfunction]
pub(crate) fn retention_of(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<(usize, Option<usize>, Option<i64>)> {
    let index = graph.index(py, r)?;
    let (events, bytes, age) = graph.state().engine.retention(index);
    Ok((
        events,
        (bytes < usize::MAX).then_some(bytes),
        (age < i64::MAX).then_some(age),
    ))
}
