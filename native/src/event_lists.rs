//! Lists of events that keep their ids but need not be consecutive: dead letters, or the jobs of a worker.
//!
//! A packed list is, for each event, `length u32 | the body of a log record`.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::sync::Arc;

use meshfold_core::batch;
use meshfold_core::engine::{RUN_MAX, assign_to_mirror, set_device};
use meshfold_core::event::{Event as Inner, Tag};
use meshfold_core::expr::Expr;
use meshfold_core::format_level::FormatLevel;
use meshfold_core::item::Item;
use meshfold_core::key;
use meshfold_core::operator::partition_of;
use meshfold_core::registry::STATE_RECOMPUTED;
use meshfold_core::value::{Codec, Value};
use meshfold_stores::record;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyList;

use crate::convert::taint_bits;
use crate::errors::error;
use crate::event::Event;
use crate::graph::GraphBase;
use crate::keys::slot_of;
use crate::route::RouteBase;
use crate::turn::Full;

/// Maximum number of guards of an event in a batch.
const GUARDS_MAX: usize = 64;

pub(crate) fn invalid(py: Python<'_>) -> PyErr {
    let what = "the bytes are not valid events of this route";
    error(py, "DecodeError", what, "", ("reason", "batch"))
}

fn append(out: &mut Vec<u8>, event: &Inner, level: FormatLevel) {
    let body = record::body(&Arc::new(event.clone()), level);
    out.extend_from_slice(&(body.len() as u32).to_be_bytes());
    out.extend_from_slice(&body);
}

/// Return the events without the taint `STATE_RECOMPUTED`, or None if none has it.
#[pyfunction]
pub(crate) fn clear_recomputed(events: &Bound<'_, PyList>) -> PyResult<Option<Vec<Event>>> {
    let mut is_tainted = false;
    for event in events {
        is_tainted |= event.cast::<Event>()?.get().inner.taints & STATE_RECOMPUTED != 0;
    }
    let cleared = |event: Bound<'_, PyAny>| {
        let event = event.cast::<Event>()?.get();
        let mut inner = Inner::clone(&event.inner);
        inner.taints &= !STATE_RECOMPUTED;
        Ok(Event::new(
            Arc::new(inner),
            event.route.clone_ref(events.py()),
        ))
    };
    is_tainted
        .then(|| events.iter().map(cleared).collect())
        .transpose()
}

/// Pack events, without the fields that the format level lacks.
#[pyfunction]
#[pyo3(signature = (events, level = FormatLevel::FIRST.0))]
pub(crate) fn pack_events(events: Vec<PyRef<'_, Event>>, level: u8) -> Vec<u8> {
    let mut out = Vec::new();
    for event in &events {
        append(&mut out, &event.inner, FormatLevel(level));
    }
    out
}

/// Unpack events of a route.
#[pyfunction]
pub(crate) fn unpack_events(r: &Bound<'_, RouteBase>, mut data: &[u8]) -> PyResult<Vec<Event>> {
    let mut events = Vec::new();
    while !data.is_empty() {
        let next = data.split_first_chunk().and_then(|(length, rest)| {
            let (body, rest) = rest.split_at_checked(u32::from_be_bytes(*length) as usize)?;
            let event = record::decode(body).filter(|event| event.local_route() == r.get().tag)?;
            Some((event, rest))
        });
        let (event, rest) = next.ok_or_else(|| invalid(r.py()))?;
        events.push(Event::new(Arc::new(event), r.clone().unbind()));
        data = rest;
    }
    Ok(events)
}

/// Decode a batch, and add taints to its events. If there is a `device`, they get it as on a route with placeholders.
/// With `indices`, which are ascending, only those events are decoded.
#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "plain data for one batch")]
#[pyo3(signature = (r, meta, payload, producer, incarnation, taints, device = None, indices = None))]
pub(crate) fn batch_events(
    r: &Bound<'_, RouteBase>,
    meta: &[u8],
    payload: Option<&[u8]>,
    producer: Tag,
    incarnation: Tag,
    taints: &Bound<'_, PyAny>,
    device: Option<&str>,
    indices: Option<Vec<usize>>,
) -> PyResult<Vec<Event>> {
    let bits = taint_bits(r.py(), taints)?;
    let route = r.get().home;
    let events = match &indices {
        Some(indices) => {
            batch::scan::decode_at(meta, payload, (route, producer, incarnation), indices)
        }
        None => batch::decode(meta, payload, route, producer, incarnation),
    };
    let mut events = events.map_err(|_| invalid(r.py()))?;
    assign_to_mirror(&mut events, route, r.get().tag);
    let wrap = |mut event: Inner| {
        event.taints = meshfold_core::taint::join(event.taints, bits);
        if let Some(device) = device {
            set_device(&mut event, device);
        }
        Event::new(Arc::new(event), r.clone().unbind())
    };
    Ok(events.into_iter().map(wrap).collect())
}

/// Return the two sections of the events of a batch from index `start` up to `stop`, which is not included.
#[pyfunction]
pub(crate) fn slice_batch(
    py: Python<'_>,
    meta: &[u8],
    payload: Option<&[u8]>,
    source: (Tag, Tag, Tag),
    start: usize,
    stop: usize,
) -> PyResult<(Vec<u8>, Vec<u8>)> {
    let (route, producer, incarnation) = source;
    let events = batch::decode(meta, payload, route, producer, incarnation);
    let events = events.map_err(|_| invalid(py))?;
    if start >= stop || stop > events.len() {
        return Err(invalid(py));
    }
    let part = events.into_iter().take(stop).skip(start);
    Ok(batch::encode(
        &part.map(Arc::new).collect::<Vec<_>>(),
        batch::level_of(meta),
    ))
}

/// Return a metadata section whose events get ids with the tag of their mirror. See `Extra::is_unproven`.
#[pyfunction]
pub(crate) fn mark_unproven(py: Python<'_>, meta: &[u8]) -> PyResult<Vec<u8>> {
    batch::edit_meta(meta, |event| event.extra_mut().is_unproven = true).map_err(|_| invalid(py))
}

/// Return the two sections of one batch with the events of several, each given as (metadata, payloads, number of
/// events). Their numbers must follow each other from `first_seq` on.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn join_batches(
    py: Python<'_>,
    batches: Vec<(PyBackedBytes, PyBackedBytes, usize)>,
    source: (Tag, Tag, Tag),
    first_seq: u64,
) -> PyResult<(Vec<u8>, Vec<u8>)> {
    let (route, producer, incarnation) = source;
    let mut joined = Vec::with_capacity(batches.len());
    let mut level = FormatLevel::FIRST;
    for (meta, payload, count) in &batches {
        level = level.max(batch::level_of(meta));
        let events = batch::decode(meta, Some(payload), route, producer, incarnation);
        let events = events.map_err(|_| invalid(py))?;
        let next_seq = first_seq + joined.len() as u64;
        if events.len() != *count || events.first().is_none_or(|first| first.seq != next_seq) {
            return Err(invalid(py));
        }
        joined.extend(events.into_iter().map(Arc::new));
    }
    if joined.is_empty() || joined.len() > usize::from(u16::MAX) {
        return Err(invalid(py));
    }
    Ok(batch::encode(&joined, level))
}

/// Deliver events of other producers on their route. Return how many were refused because of their taints.
///
/// * `stored_ns`: when each was stored, if they are from several batches. Each then goes to its own route instead of `r`
#[pyfunction]
#[pyo3(signature = (graph, r, events, stored_ns=Vec::new()))]
pub(crate) fn push_events(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    events: Vec<PyRef<'_, Event>>,
    stored_ns: Vec<i64>,
) -> PyResult<usize> {
    let py = r.py();
    let now = graph.clock.now(py)?;
    let batch_of = |at: usize| {
        stored_ns
            .get(at)
            .map(|time| (*time, events[at].inner.local_route()))
    };
    let (mut start, mut refused) = (0, 0);
    while start < events.len() {
        let batch = batch_of(start);
        let same = (start..events.len()).take_while(|at| batch_of(*at) == batch);
        let run: Vec<_> = (same.take(RUN_MAX).map(|at| events[at].inner.clone())).collect();
        let route = batch.map_or(r, |_| events[start].route.bind(py));
        let index = graph.index(py, route)?;
        graph.submit(py, &route.get().text, Full::Wait, |engine| {
            engine.read_clocks(now);
            if let Some((time, _)) = batch {
                engine.set_storage_time(Some(time));
            }
            refused += engine.push_untracked(index, &run, now.steady)?;
            Ok(())
        })?;
        start += run.len();
    }
    // These events have reserved no credit, so the ends of their turns have resumed nothing. But they may have been the
    // partners of waiting events, whose senders have room now.
    graph.let_on(py)?;
    Ok(refused)
}

fn compile_key(py: Python<'_>, form: &str) -> PyResult<Expr> {
    Expr::compile(&serde_json::from_str(form).unwrap_or_default())
        .map_err(|why| error(py, "WiringError", &why.0, "", ("item", "by")))
}

fn key_by(by: &Expr, codec: Codec, event: &Inner) -> Option<Arc<str>> {
    let item = Item::enter(event, Value::decode(codec, event.payload.as_ref(), 0), 0);
    by.eval(&item).ok().and_then(|value| value.key())
}

/// Return the key that the expression `by` gives for each event, whose values have the schema kind `kind`.
#[pyfunction]
pub(crate) fn expression_keys(
    py: Python<'_>,
    events: Vec<PyRef<'_, Event>>,
    kind: &str,
    by: &str,
) -> PyResult<Vec<Option<String>>> {
    let by = compile_key(py, by)?;
    let codec = Codec::named(kind);
    let keys = events.iter().map(|event| key_by(&by, codec, &event.inner));
    Ok(keys.map(|key| key.as_deref().map(str::to_owned)).collect())
}

/// Split events by the hash of their keys. Return the events of each partition, and then those that have no key.
///
/// The keys are `keys`, else the values of the expression `by` for values of the schema kind `kind`, else the first of the
/// `parts` that an event has, which are `device` and `key`. With `by_slot`, the hash slot of that decides.
#[pyfunction]
#[pyo3(signature = (events, partitions, kind, by, keys, parts, by_slot=false))]
pub(crate) fn split_by_key<'py>(
    events: Vec<Bound<'py, Event>>,
    partitions: std::num::NonZeroUsize,
    kind: &str,
    by: Option<&str>,
    keys: Option<Vec<Option<String>>>,
    parts: Vec<String>,
    by_slot: bool,
) -> PyResult<Vec<Vec<Bound<'py, Event>>>> {
    let is_device: Vec<bool> = parts.iter().map(|part| part == "device").collect();
    let by = by.zip(events.first());
    let by = (by.map(|(form, event)| compile_key(event.py(), form))).transpose()?;
    let codec = Codec::named(kind);
    let count = partitions.get();
    let owner = |key: Option<&str>| match key {
        None => count,
        Some(key) if by_slot => slot_of(key) % count,
        Some(key) => partition_of(key, count),
    };
    let mut parts = vec![Vec::new(); count + 1];
    for (at, object) in events.into_iter().enumerate() {
        let event = &object.get().inner;
        let partition = match (&keys, &by) {
            (Some(keys), _) => owner(keys.get(at).and_then(Option::as_deref)),
            (None, Some(by)) => owner(key_by(by, codec, event).as_deref()),
            (None, None) => {
                let (device, key) = key::split(event.key.as_deref());
                let part = |is_device: &bool| if *is_device { device } else { key };
                owner(is_device.iter().find_map(part))
            }
        };
        parts[partition].push(object);
    }
    Ok(parts)
}

/// Return an event with another payload, as an event of `r`. `derive_all` publishes it as a result of the first.
#[pyfunction]
pub(crate) fn with_payload(event: &Event, r: Py<RouteBase>, payload: &[u8]) -> Event {
    let inner = Inner {
        payload: Some(payload.into()),
        ..event.inner.clone()
    };
    Event::new(Arc::new(inner), r)
}

/// Return a result of `r` with another event time, for `publish_revisions`.
#[pyfunction]
pub(crate) fn with_time(event: &Event, r: Py<RouteBase>, time_ns: i64) -> Event {
    let inner = Inner {
        time: time_ns,
        ..event.inner.clone()
    };
    Event::new(Arc::new(inner), r)
}

/// Add a guard to each event in the metadata section of a batch, unless the event has 64 already.
#[pyfunction]
pub(crate) fn guard_batch(py: Python<'_>, meta: &[u8], guard: &str) -> PyResult<Vec<u8>> {
    let guard: Arc<str> = guard.into();
    let add_guard = |event: &mut Inner| {
        if event.guards.len() < GUARDS_MAX {
            event.extra_mut().guards.push(guard.clone());
        }
    };
    batch::edit_meta(meta, add_guard).map_err(|_| invalid(py))
}
