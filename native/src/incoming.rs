//! Batches from remote producers. Each is decoded once, and its events are accepted as credit allows.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::sync::Mutex;

use meshfold_core::counters::Counters;
use meshfold_core::engine;
use meshfold_core::event::Tag;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::convert::taint_bits;
use crate::graph::{GraphBase, locked};
use crate::route::RouteBase;
use crate::rows::{EdgeCounters, ProducerInfo};
use crate::turn::Full;

/// A decoded batch. Some of its events may still wait for credit.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct Incoming {
    pub(crate) inner: Mutex<engine::Incoming>,
}

#[pymethods]
impl Incoming {
    /// The numbers of the first and the last event.
    #[getter]
    fn numbers(&self) -> (u64, u64) {
        locked(&self.inner).numbers()
    }

    /// The number of events that wait for credit.
    #[getter]
    fn waiting(&self) -> usize {
        locked(&self.inner).waiting()
    }

    /// The payload bytes of all waiting events.
    #[getter]
    fn payload_bytes(&self) -> usize {
        locked(&self.inner).bytes()
    }

    /// The payload bytes of the first waiting event.
    #[getter]
    fn needs(&self) -> usize {
        locked(&self.inner).needs()
    }
}

/// Decode a batch of a remote producer without accepting any event yet.
#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "plain data for one batch")]
pub(crate) fn unpack_batch(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    meta: &[u8],
    payload: Option<&[u8]>,
    producer: Tag,
    incarnation: Tag,
    taints: &Bound<'_, PyAny>,
    invalid: Vec<usize>,
) -> PyResult<Incoming> {
    let bits = taint_bits(py, taints)?;
    let index = graph.index(py, r)?;
    let mut unpacked = None;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        unpacked = Some(engine.unpack(index, (meta, payload), producer, incarnation, bits)?);
        Ok(())
    })?;
    let mut inner = unpacked.ok_or_else(|| PyValueError::new_err("not unpacked"))?;
    inner.reject(&invalid);
    Ok(Incoming {
        inner: Mutex::new(inner),
    })
}

/// (delivered, duplicates, lost, first number, last number, the batch if some of its events wait, else None).
type Taken = (u64, u64, u64, u64, u64, Option<Incoming>);

/// Accept the events of a batch for which there is credit. Earlier batches of the route must not be waiting.
#[pyfunction]
#[allow(clippy::too_many_arguments, reason = "plain data for one batch")]
pub(crate) fn push_batch(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    meta: &[u8],
    payload: Option<&[u8]>,
    producer: Tag,
    incarnation: Tag,
    taints: &Bound<'_, PyAny>,
    invalid: Vec<usize>,
) -> PyResult<Taken> {
    let bits = taint_bits(py, taints)?;
    let now = graph.clock.now(py)?;
    let index = graph.index(py, r)?;
    let mut taken = None;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        engine.read_clocks(now);
        let sender = (producer, incarnation);
        taken = Some(if invalid.is_empty() {
            engine.take_in(index, (meta, payload), sender, bits, now.steady)?
        } else {
            let mut batch = engine.unpack(index, (meta, payload), producer, incarnation, bits)?;
            batch.reject(&invalid);
            let receipt = engine.push(index, &mut batch, now.steady)?;
            (receipt, Some(batch).filter(|rest| rest.waiting() > 0))
        });
        Ok(())
    })?;
    let (r, rest) = taken.ok_or_else(|| PyValueError::new_err("not pushed"))?;
    let rest = rest.map(|inner| Incoming {
        inner: Mutex::new(inner),
    });
    Ok((
        r.delivered,
        r.duplicates,
        r.lost,
        r.first_seq,
        r.last_seq,
        rest,
    ))
}

/// Accept more events of a waiting batch, as far as there is credit.
#[pyfunction]
pub(crate) fn push_waiting(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    incoming: &Incoming,
) -> PyResult<()> {
    let now = graph.clock.now(py)?;
    let index = graph.index(py, r)?;
    graph.submit(py, &r.get().text, Full::Wait, |engine| {
        engine.read_clocks(now);
        engine
            .push(index, &mut locked(&incoming.inner), now.steady)
            .map(|_| ())
    })
}

/// Report that a producer has sent all numbers up to `last_seq`. Return how many events are newly counted as lost.
#[pyfunction]
pub(crate) fn expect_seq(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
    producer: Tag,
    incarnation: Tag,
    last_seq: u64,
) -> PyResult<u64> {
    let index = graph.index(py, r)?;
    Ok(graph
        .state()
        .engine
        .expect(index, producer, incarnation, last_seq))
}

/// Stop tracking a producer's incarnation on a route.
#[pyfunction]
pub(crate) fn forget_producer(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
    producer: Tag,
    incarnation: Tag,
) -> PyResult<()> {
    let index = graph.index(py, r)?;
    let engine = &mut graph.state().engine;
    engine.forget_producer(index, producer, incarnation);
    Ok(())
}

/// Return the remote producers of a route.
#[pyfunction]
pub(crate) fn producers(
    py: Python<'_>,
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
) -> PyResult<Vec<ProducerInfo>> {
    let index = graph.index(py, r)?;
    let rows = graph.state().engine.tracks(index);
    let info = |(producer, incarnation, counters, last, first): (Tag, Tag, Counters, u64, u64)| {
        Ok(ProducerInfo {
            producer: PyBytes::new(py, &producer).unbind(),
            incarnation: PyBytes::new(py, &incarnation).unbind(),
            counters: EdgeCounters::of(py, &counters)?,
            last,
            first,
        })
    };
    rows.into_iter().map(info).collect()
}
