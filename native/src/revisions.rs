//! Publishes revisions, and finds the corrections among events. See `meshfold_core::event::revision`.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use meshfold_core::batch::{edit_meta, scan};
use meshfold_core::event::EventId;
use meshfold_core::event::revision::Revision;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::{PyDict, PyList, PyTuple};

use crate::convert::{id, taint_bits};
use crate::envelope;
use crate::event::Event;
use crate::event_lists::invalid;
use crate::graph::GraphBase;
use crate::route::RouteBase;
use crate::turn::Full;

/// Return the first id and the timestamp of a version, which is an event, a first id, or both as a pair.
pub(crate) fn replaced(version: &Bound<'_, PyAny>) -> PyResult<(EventId, u64)> {
    if let Ok(pair) = version.cast::<PyTuple>() {
        return Ok((id(&pair.get_item(0)?)?, pair.get_item(1)?.extract()?));
    }
    let Ok(event) = version.cast::<Event>() else {
        return Ok((id(version)?, 0));
    };
    let event = &event.get().inner;
    Ok((event.first_id(), event.version().map_or(0, |it| it.stamp)))
}

/// Publish copies of events for the taps of a route, each given as (kind, event, the version that it replaces).
#[pyfunction]
pub(crate) fn publish_revisions(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    changes: Vec<(String, PyRef<'_, Event>, Bound<'_, PyAny>)>,
    taints: &Bound<'_, PyAny>,
) -> PyResult<Vec<Event>> {
    let py = r.py();
    let taints = taint_bits(py, taints)?;
    let (index, now) = (graph.index(py, r)?, graph.clock.now(py)?);
    let version = |of: &Bound<'_, PyAny>| -> PyResult<_> {
        let (first, known) = replaced(of)?;
        Ok(graph.state().engine.next_version(first, known, now.wall))
    };
    let mut revisions = Vec::with_capacity(changes.len());
    for (kind, event, of) in &changes {
        let revision = match (kind.as_str(), of.is_none()) {
            ("addition", true) => Revision::Addition,
            ("overlap", true) => Revision::Overlap,
            ("replacement", false) => Revision::Replacement(version(of)?),
            ("withdrawal", false) => Revision::Withdrawal(version(of)?),
            _ => return Err(PyValueError::new_err(format!("not a revision: {kind}"))),
        };
        let mut event = event.inner.clone();
        if let Ok(stored) = of.cast::<Event>()
            && stored.get().inner.result != event.result
        {
            event.extra_mut().result = stored.get().inner.result;
        }
        revisions.push((event, revision));
    }
    let mut made = Vec::with_capacity(revisions.len());
    while made.len() < revisions.len() {
        graph.submit(py, &r.get().text, Full::Wait, |engine| {
            engine.read_clocks(now);
            let before = made.len();
            for (event, revision) in &revisions[before..] {
                match engine.publish_revision(index, event, *revision, (taints, now.steady)) {
                    Ok(event) => made.push(event),
                    // The turn makes room for the rest.
                    Err(_) if made.len() > before => break,
                    Err(refused) => return Err(refused),
                }
            }
            Ok(())
        })?;
    }
    let wrap = |event| Event::new(event, r.clone().unbind());
    Ok(made.into_iter().map(wrap).collect())
}

/// Publish a withdrawal of the version `_replaces` of the envelope.
#[pyfunction]
#[pyo3(signature = (graph, r, **given))]
pub(crate) fn publish_withdrawal(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    given: Option<&Bound<'_, PyDict>>,
) -> PyResult<Event> {
    let py = r.py();
    let (index, now) = (graph.index(py, r)?, graph.clock.now(py)?);
    let mut input = envelope::input(py, given, now)?;
    let mut made = None;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        engine.read_clocks(now);
        made = Some(engine.publish_taking(index, &mut input)?);
        Ok(())
    })?;
    let made = made.ok_or_else(|| PyValueError::new_err("not published"))?;
    Ok(Event::new(made, r.clone().unbind()))
}

/// Have the queue of an edge get corrections.
#[pyfunction]
pub(crate) fn offer_corrections(graph: &GraphBase, edge: u32) {
    graph.state().engine.offer_corrections(edge);
}

/// Return the index and the time of each correction in a metadata section.
#[pyfunction]
pub(crate) fn batch_corrections(py: Python<'_>, meta: &[u8]) -> PyResult<Vec<(usize, i64)>> {
    let mut found = Vec::new();
    scan::each(meta, |row| {
        found.extend(row.is_correction().then_some((row.index, row.time)));
    })
    .map_err(|_| invalid(py))?;
    Ok(found)
}

/// Return a metadata section in which all events but the withdrawals are ordinary ones. A replacement names its
/// first version as its causality, by which a later withdrawal finds it in a graph.
#[pyfunction]
pub(crate) fn as_first_versions(py: Python<'_>, meta: &[u8]) -> PyResult<Vec<u8>> {
    let edited = edit_meta(meta, |event| {
        if !event.is_withdrawal() {
            let first = event.version().map(|version| version.first);
            let extra = event.extra_mut();
            extra.causality = first.or(extra.causality);
            extra.revision = None;
        }
    });
    edited.map_err(|_| invalid(py))
}

/// Return events as ordinary ones with the same ids, so that operators get them. Withdrawals are left out.
#[pyfunction]
pub(crate) fn without_revisions<'py>(
    events: Vec<Bound<'py, Event>>,
) -> PyResult<Vec<Bound<'py, Event>>> {
    let plain = |object: Bound<'py, Event>| {
        let (py, event) = (object.py(), object.get());
        if event.inner.revision.is_none() {
            return Ok(object);
        }
        let mut inner = event.inner.clone();
        inner.extra_mut().revision = None;
        Bound::new(py, Event::with_value(inner, event.route(py), None))
    };
    let kept = events.into_iter();
    kept.filter(|event| !event.get().inner.is_withdrawal())
        .map(plain)
        .collect()
}

/// Return the indices of the corrections among events, or with `additions` of all revisions.
#[pyfunction]
#[pyo3(signature = (events, additions = false))]
pub(crate) fn correction_indices(
    events: &Bound<'_, PyList>,
    additions: bool,
) -> PyResult<Vec<usize>> {
    let mut found = Vec::new();
    for (index, event) in events.iter().enumerate() {
        let event = &event.cast::<Event>()?.get().inner;
        if event.revision.is_some() && (additions || event.is_correction()) {
            found.push(index);
        }
    }
    Ok(found)
}
