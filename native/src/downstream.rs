//! What a source needs to know if it must not lose events: which queues it feeds, how far they have come, and whether
//! an observer or the function of an operator has raised.

use std::collections::{BTreeMap, HashMap};

use meshfold_core::event::{EventId, Tag};
use pyo3::prelude::*;

use crate::callbacks::{CallKind, Callback};
use crate::graph::GraphBase;
use crate::route::RouteBase;

/// The exceptions of observers that are called in the turn.
#[derive(Default)]
pub(crate) struct Raised {
    count: u64,
    /// The newest for each route: its number, the name of the observer, and the error.
    newest: HashMap<usize, (u64, String, String)>,
    /// For each watched (route, producer, incarnation): the first failure that each of its events has caused.
    watched: HashMap<(Tag, Tag, Tag), BTreeMap<u64, String>>,
}

impl GraphBase {
    /// Record that an event has made an operator fail, if its source is watched. An actor has a policy of its own.
    #[cold]
    pub(crate) fn operator_failed(&self, id: u32, why: &str, origin: Option<&EventId>) {
        let Some(origin) = origin else {
            return;
        };
        let mut state = self.state();
        let callback = state.callback(id);
        let is_actor = matches!(callback.as_deref(), Some(Callback::Node(functions)) if functions.hook(CallKind::Failed).is_some());
        let name = state.engine.name(id);
        let source = (origin.route, origin.producer, origin.incarnation);
        if !is_actor && let Some(failed) = state.raised.watched.get_mut(&source) {
            failed
                .entry(origin.seq)
                .or_insert_with(|| format!("{name}: {why}"));
        }
        drop(state);
    }

    /// Record that the observer of an edge has raised an exception for an event of this route.
    #[cold]
    pub(crate) fn direct_observer_raised(&self, edge: u32, route: Tag, error: &PyErr) {
        let state = self.state();
        let name = state.engine.name(edge);
        // On a route with placeholders, the event is of another route than the observer.
        let observed = state.engine.edge(edge).map(|edge| edge.route);
        let route = observed.or_else(|| state.engine.index(route));
        drop(state);
        self.observer_raised(route.as_slice(), &name, error);
    }

    /// Record that an observer of these routes has raised an exception.
    pub(crate) fn observer_raised(&self, routes: &[usize], name: &str, error: &PyErr) {
        let error = error.to_string();
        let raised = &mut self.state().raised;
        raised.count += 1;
        for route in routes {
            let entry = (raised.count, name.to_owned(), error.clone());
            raised.newest.insert(*route, entry);
        }
    }
}

/// Return how often observers that are called in the turn have raised an exception.
#[pyfunction]
pub(crate) fn raised_count(graph: &GraphBase) -> u64 {
    graph.state().raised.count
}

/// Return (name, error) of an observer downstream of a route that has raised since `raised_count` returned `count`.
/// Return None if there is none.
#[pyfunction]
pub(crate) fn raised_since(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
    count: u64,
) -> PyResult<Option<(String, String)>> {
    let index = graph.index(py, r)?;
    let state = graph.state();
    if state.raised.count == count {
        return Ok(None);
    }
    let routes = state.engine.downstream(index).routes;
    let mut newest = routes.iter().filter_map(|at| state.raised.newest.get(at));
    let since = newest.find(|(number, ..)| *number > count);
    Ok(since.map(|(_, name, error)| (name.clone(), error.clone())))
}

/// Return the notes of the queues and operators downstream of a route.
#[pyfunction]
pub(crate) fn notes_downstream(
    graph: &GraphBase,
    py: Python<'_>,
    r: &Bound<'_, RouteBase>,
) -> PyResult<Vec<Py<PyAny>>> {
    let index = graph.index(py, r)?;
    let readers = graph.state().engine.downstream(index).readers;
    let notes = readers.iter().filter_map(|id| graph.held.note_of(py, *id));
    Ok(notes.collect())
}

/// Return the number of the turn that is running. Return None if the graph has processed all its events.
#[pyfunction]
pub(crate) fn running_turn(graph: &GraphBase) -> Option<u64> {
    let state = graph.state();
    let done = state.owner == 0 && (state.engine.idle() || state.engine.is_closed());
    (!done).then_some(state.turns)
}

/// Begin (true) or stop (false) to keep the events that arrive in a queue, whatever its capacity. Calls can be nested.
#[pyfunction]
pub(crate) fn keep_arrivals(graph: &GraphBase, edge: u32, on: bool) {
    if let Some(ring) = graph.state().engine.ring(edge) {
        ring.keep_arrivals(on);
    }
}

/// Return the events of a queue as (taken so far, waiting, waiting and kept). Return None if it is closed.
#[pyfunction]
pub(crate) fn queue_levels(graph: &GraphBase, edge: u32) -> Option<(u64, usize, usize)> {
    let mut state = graph.state();
    let ring = state.engine.ring(edge)?;
    Some((ring.taken(), ring.len(), ring.kept()))
}

/// Begin to record which events of one incarnation of a producer make an operator fail. `take_failed` ends that.
#[pyfunction]
pub(crate) fn watch_failed(graph: &GraphBase, route: Tag, producer: Tag, incarnation: Tag) {
    let watched = &mut graph.state().raised.watched;
    watched.entry((route, producer, incarnation)).or_default();
}

/// Return what was recorded since `watch_failed`: for each event number, the operator and its error.
#[pyfunction]
pub(crate) fn take_failed(
    graph: &GraphBase,
    route: Tag,
    producer: Tag,
    incarnation: Tag,
) -> BTreeMap<u64, String> {
    let watched = &mut graph.state().raised.watched;
    let failed = watched.remove(&(route, producer, incarnation));
    failed.unwrap_or_default()
}

/// Whether an operator has work that it will do without further events. It runs nothing and never waits.
#[pyfunction]
pub(crate) fn is_busy(graph: &GraphBase, id: u32) -> bool {
    graph.state().engine.is_busy(id)
}
