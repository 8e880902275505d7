//! The references of a graph to Python objects, for the garbage collector.
//!
//! An object that owns a graph and observes it with its own method forms a reference cycle, which only the collector
//! can free. The collector may run while another thread holds the engine's lock. So the references are stored here a
//! second time, behind a lock that is taken only with the interpreter lock, and never while Python code may run.

use std::sync::{Arc, Mutex, TryLockError};

use meshfold_core::ids::IdMap;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;

use crate::callbacks::Callback;
use crate::graph::{GraphBase, State, locked};
use crate::route::RouteBase;

/// The Python objects that edges, nodes and routes need. The collector must count each reference once, so they are
/// shared with the engine.
#[derive(Default)]
pub(crate) struct Held {
    callbacks: Mutex<IdMap<Arc<Callback>>>,
    routes: Mutex<Vec<Arc<Py<RouteBase>>>>,
    /// Objects that Python keeps with an edge or a node until it is detached.
    notes: Mutex<IdMap<Py<PyAny>>>,
}

impl Held {
    /// Remove the callback of an edge. Drop the result where no lock is held.
    #[must_use]
    pub(crate) fn without(&self, id: u32) -> Option<Arc<Callback>> {
        locked(&self.callbacks).remove(&id)
    }

    #[must_use]
    pub(crate) fn take(&self) -> (IdMap<Arc<Callback>>, IdMap<Py<PyAny>>) {
        let callbacks = std::mem::take(&mut *locked(&self.callbacks));
        (callbacks, std::mem::take(&mut *locked(&self.notes)))
    }

    /// Keep an object with an edge. Returns the previous one: drop it where no lock is held.
    #[must_use]
    pub(crate) fn note(&self, id: u32, note: Py<PyAny>) -> Option<Py<PyAny>> {
        locked(&self.notes).insert(id, note)
    }

    #[must_use]
    pub(crate) fn without_note(&self, id: u32) -> Option<Py<PyAny>> {
        locked(&self.notes).remove(&id)
    }

    pub(crate) fn note_of(&self, py: Python<'_>, id: u32) -> Option<Py<PyAny>> {
        locked(&self.notes).get(&id).map(|note| note.clone_ref(py))
    }

    pub(crate) fn notes(&self, py: Python<'_>) -> Vec<(u32, Py<PyAny>)> {
        let notes = locked(&self.notes);
        notes
            .iter()
            .map(|(id, note)| (*id, note.clone_ref(py)))
            .collect()
    }

    /// Replace the route at an index.
    #[must_use]
    pub(crate) fn route(
        &self,
        index: usize,
        route: &Arc<Py<RouteBase>>,
    ) -> Option<Arc<Py<RouteBase>>> {
        let mut routes = locked(&self.routes);
        if index == routes.len() {
            routes.push(route.clone());
            return None;
        }
        Some(std::mem::replace(&mut routes[index], route.clone()))
    }

    pub(crate) fn traverse(&self, visit: &PyVisit<'_>) -> Result<(), PyTraverseError> {
        show(&self.callbacks, |callbacks| {
            callbacks
                .values()
                .try_for_each(|callback| callback.traverse(visit))
        })?;
        show(&self.routes, |routes| {
            routes.iter().try_for_each(|route| visit.call(&**route))
        })?;
        show(&self.notes, |notes| {
            notes.values().try_for_each(|note| visit.call(note))
        })
    }
}

/// Show the content of a lock to the collector. Only this thread can hold the lock now. If it does, the content is
/// skipped, and the collector treats the objects as referenced from outside.
pub(crate) fn show<T>(
    of: &Mutex<T>,
    look: impl FnOnce(&T) -> Result<(), PyTraverseError>,
) -> Result<(), PyTraverseError> {
    match of.try_lock() {
        Ok(there) => look(&there),
        Err(TryLockError::Poisoned(there)) => look(&there.into_inner()),
        Err(TryLockError::WouldBlock) => Ok(()),
    }
}

impl GraphBase {
    /// Give a callback to the engine, and show it to the collector. Returns the previous one: drop it where no lock is
    /// held.
    pub(crate) fn set_callback(
        &self,
        state: &mut State,
        id: u32,
        callback: Callback,
    ) -> Option<Arc<Callback>> {
        let callback = Arc::new(callback);
        locked(&self.held.callbacks).insert(id, callback.clone());
        state.callbacks.insert(id, callback)
    }

    /// Detach edges and nodes, drop what they need, and wake everybody who waits for their events.
    pub(crate) fn take_off(&self, py: Python<'_>, ids: &[u32]) -> PyResult<()> {
        let mut callbacks = Vec::new();
        let mut state = self.state();
        for id in ids {
            callbacks.extend(state.callbacks.remove(id));
            state.threads.forget(*id);
            for edge in &state.engine.detach(*id) {
                state.forget_readers(edge.route);
            }
        }
        drop(state);
        let listed: Vec<_> = ids.iter().map(|id| self.held.without(*id)).collect();
        let notes: Vec<_> = ids.iter().map(|id| self.held.without_note(*id)).collect();
        let mut interrupted = None;
        for callback in &callbacks {
            if let Callback::Wake(Some(wake)) | Callback::Mail(wake, _) = &**callback {
                self.note(py, 0, wake.call0(py).map(|_| ()), &mut interrupted);
            }
        }
        drop((callbacks, listed, notes));
        self.deferred_drops.empty();
        self.changed.notify_all();
        self.let_on(py)?;
        interrupted.map_or(Ok(()), Err)
    }
}
