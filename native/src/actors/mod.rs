//! Actors: their ticks, their link to the engine, and what a network needs to save, change and drain itself.

mod direct;
mod done;
mod leases;
mod packing;
mod step;
mod tick;

use std::sync::{Arc, MutexGuard};

use meshfold_core::event::EventId;
use pyo3::prelude::*;

use crate::callbacks::{CallKind, Callback};
use crate::errors::error;
use crate::event::{Event, id_text};
use crate::graph::{GraphBase, State, me};
use crate::route::RouteBase;

pub(crate) use direct::SpareTick;
pub(crate) use done::define_done;
pub(crate) use leases::Leases;
pub(crate) use step::StepBase;
pub(crate) use tick::TickBase;

impl GraphBase {
    /// Call `work` while no turn runs, no timer fires and no tick is settled. Events that are published meanwhile wait.
    pub(crate) fn between_turns<T>(
        &self,
        py: Python<'_>,
        work: impl FnOnce() -> PyResult<T>,
    ) -> PyResult<T> {
        if in_turn(self) {
            let what = "this cannot be done inside an observer or an inline actor, because the turn is not complete";
            return Err(error(
                py,
                "WiringError",
                what,
                "do it outside of them",
                ("item", "turn"),
            ));
        }
        self.begin(py)?;
        let (thread, mut taken) = (me(), false);
        while !taken {
            self.run(py)?;
            self.wait_until(py, None, |state| {
                taken = state.owner == 0 && state.engine.idle();
                if taken {
                    (state.owner, state.paused) = (thread, true);
                }
                taken || state.owner == 0
            })?;
        }
        let result = work();
        let mut state = self.state();
        state.paused = false;
        self.changed.notify_all();
        self.turn(py, state, None)?;
        result
    }

    /// Lock the state as soon as no other thread is in `between_turns`.
    pub(crate) fn unpaused(&self, py: Python<'_>) -> PyResult<MutexGuard<'_, State>> {
        loop {
            let state = self.state();
            if !state.paused || state.owner == me() {
                return Ok(state);
            }
            drop(state);
            self.wait_until(py, None, |state| !state.paused)?;
        }
    }

    /// Tell the network of an actor that one of its stages has failed.
    pub(crate) fn tell_failure(&self, py: Python<'_>, id: u32, why: &str) -> PyResult<()> {
        let state = self.state();
        let (callback, event) = (
            state.callback(id),
            state.engine.node(id).map(|node| node.entered),
        );
        drop(state);
        if let Some(Callback::Node(functions)) = callback.as_deref()
            && let Some(failed) = functions.hook(CallKind::Failed)
        {
            let event = event.filter(|id| *id != EventId::default());
            failed.call1(py, (why, event.as_ref().map(id_text)))?;
        }
        Ok(())
    }
}

/// Call a function while no turn runs, no timer fires and no tick is settled, and return its result.
#[pyfunction]
pub(crate) fn between_turns<'py>(
    graph: &GraphBase,
    work: &Bound<'py, PyAny>,
) -> PyResult<Bound<'py, PyAny>> {
    graph.between_turns(work.py(), || work.call0())
}

/// Whether this thread runs the turn, so that it may not wait.
#[pyfunction]
pub(crate) fn in_turn(graph: &GraphBase) -> bool {
    graph.state().owner == me()
}

/// Whether the graph is closed.
#[pyfunction]
pub(crate) fn is_closed(graph: &GraphBase) -> bool {
    graph.state().engine.is_closed()
}

/// Return how many events wait in an operator. At least 1 if it has work.
#[pyfunction]
pub(crate) fn waiting_in(graph: &GraphBase, id: u32) -> u64 {
    let engine = &graph.state().engine;
    let inputs = engine.node(id).into_iter().flat_map(|node| &node.inputs);
    let edges = inputs.filter_map(|input| engine.edge(input.0));
    let pending: u64 = edges.map(|edge| edge.ledger().total().pending).sum();
    let kept = engine.node(id).map_or(0, meshfold_core::node::Node::kept);
    pending.max(engine.is_busy(id).into()) + kept as u64
}

/// Repeat or discard the dead letters of a template. Return their number.
#[pyfunction]
pub(crate) fn redrive_operator(
    py: Python<'_>,
    graph: &GraphBase,
    id: u32,
    discard: bool,
) -> PyResult<usize> {
    graph.between_turns(py, || {
        let now = graph.clock.now(py)?;
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        Ok(engine.redrive(id, discard))
    })
}

/// Tell an operator that its network drains. Return whether that has caused work.
#[pyfunction]
pub(crate) fn drain_operator(py: Python<'_>, graph: &GraphBase, id: u32) -> PyResult<bool> {
    graph.between_turns(py, || {
        let now = graph.clock.now(py)?;
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        engine.drain(id);
        Ok(!engine.idle() || engine.is_busy(id))
    })
}

/// Wait until no turn runs and none of the operators has work, for at most `timeout` seconds. Return whether it is so.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn wait_idle(
    py: Python<'_>,
    graph: &GraphBase,
    ids: Vec<u32>,
    timeout: f64,
) -> PyResult<bool> {
    let mut idle = false;
    graph.run(py)?;
    graph.wait_until(py, Some(timeout), |state| {
        idle = state.owner == 0
            && state.engine.idle()
            && !ids.iter().any(|id| state.engine.is_busy(*id));
        idle
    })?;
    Ok(idle)
}

/// Wait until no turn runs and none of the actors is working, for at most `timeout` seconds. Return those that may
/// still be working, and how many ticks all of them have begun.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn wait_for_ticks(
    py: Python<'_>,
    graph: &GraphBase,
    ids: Vec<u32>,
    timeout: f64,
) -> PyResult<(Vec<u32>, u64)> {
    let mut working = Vec::new();
    let mut ticks = 0;
    graph.run(py)?;
    graph.wait_until(py, Some(timeout), |state| {
        let is_in_turn = state.owner != 0 || !state.engine.idle();
        working.clear();
        ticks = 0;
        for id in &ids {
            if let Some(inbox) = state.engine.inbox(*id) {
                ticks += inbox.ticks_begun();
                if is_in_turn || inbox.is_working() {
                    working.push(*id);
                }
            }
        }
        working.is_empty()
    })?;
    Ok((working, ticks))
}

/// Wait until there is room for an event on a route, for at most `timeout` seconds.
#[pyfunction]
pub(crate) fn wait_room(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    bytes: usize,
    timeout: f64,
) -> PyResult<()> {
    let index = graph.index(r.py(), r)?;
    graph.wait_until(r.py(), Some(timeout), |state| {
        state.engine.admits(index, bytes)
    })
}

/// Return the event that `pack_event` has packed, or None if the bytes are not one.
#[pyfunction]
pub(crate) fn unpack_event(r: Py<RouteBase>, data: &[u8]) -> Option<Event> {
    meshfold_stores::record::decode(data).map(|event| Event::new(Arc::new(event), r))
}
