//! Publishes one value: encode, number, deliver.
//!
//! If no other thread runs a turn and only direct observers read the route, they are called at once. That takes the
//! lock once before and once after the calls, and all observers and the caller share one Python object. All other
//! events go through a turn.

use std::sync::{Arc, MutexGuard};

use meshfold_core::engine::{Intake, Path};
use meshfold_core::payload::Payload;
use meshfold_core::value::Codec;
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyString};

use crate::callbacks::Callback;
use crate::codec::encode;
use crate::envelope::{self, Given, is_empty};
use crate::event::Event;
use crate::graph::{GraphBase, State, me};
use crate::observers::call_observer;
use crate::route::RouteBase;
use crate::spare::Taken;
use crate::turn::Full;

impl GraphBase {
    /// Publish one value. `owner` is true if the owner of the route publishes it.
    pub(crate) fn publish_one(
        &self,
        r: &Bound<'_, RouteBase>,
        value: &Bound<'_, PyAny>,
        full: Full,
        given: Given<'_, '_>,
        owner: bool,
    ) -> PyResult<Py<Event>> {
        let py = r.py();
        let route = r.get();
        let payload = encode(route, value)?;
        let now = self.clock.now(py)?;
        // An immutable value need not be decoded again.
        let keep = same_object(route.codec, value).then(|| value.clone().unbind());
        if is_empty(given)
            && !owner
            && let Some(index) = self.known(route)
        {
            let mut state = self.state();
            let path = match state.owner {
                0 => state.engine.path_of(index, Intake::Value, now.steady),
                _ => Path::Queue,
            };
            if path == Path::Direct
                || (path == Path::Turn && state.engine.reserve(index, payload.len(), now.steady))
            {
                let home = r.clone().unbind();
                if path == Path::Direct {
                    let inner = state.engine.publish_direct(index, payload, now);
                    let inner = Arc::unwrap_or_clone(inner);
                    let taken = state.spare.take(py, Event::with_value(inner, home, keep));
                    return self.hand_out(py, state, index, taken);
                }
                let inner = state.engine.publish_plain(index, payload, now);
                let taken = state.spare.take(py, Event::with_value(inner, home, keep));
                self.turn(py, state, None)?;
                return self.object_of(py, taken);
            }
        }
        let mut input = envelope::input(py, given, now)?;
        let mut payload = payload;
        let (index, home) = self.admit(py, r, |upcast| {
            payload = upcast(&payload)?;
            Ok(())
        })?;
        (input.payload, input.owner) = (Some(payload), owner);
        let keep = keep.filter(|_| home.is(r));
        let mut made = None;
        self.submit(py, &route.text, full, |engine| {
            engine.read_clocks(now);
            made = Some(engine.publish_taking(index, &mut input)?);
            Ok(())
        })?;
        let made =
            made.ok_or_else(|| pyo3::exceptions::PyRuntimeError::new_err("not published"))?;
        let made = Arc::unwrap_or_clone(made);
        Py::new(py, Event::with_value(made, home, keep))
    }

    /// Return the object that holds an event, or create one that the next event can reuse.
    fn object_of(&self, py: Python<'_>, taken: Taken) -> PyResult<Py<Event>> {
        let event = match taken {
            Taken::Object(object, _before) => return Ok(object),
            Taken::Nothing(event) => event,
        };
        let small = event.inner.payload.as_ref().is_some_and(Payload::is_inline);
        let object = Py::new(py, event)?;
        if small {
            let before = self.state().spare.keep(py, &object);
            drop(before);
        }
        Ok(object)
    }

    /// Call the direct observers of a route with an event. This thread owns the turn meanwhile, and then runs what the
    /// observers caused.
    fn hand_out(
        &self,
        py: Python<'_>,
        mut state: MutexGuard<'_, State>,
        route: usize,
        taken: Taken,
    ) -> PyResult<Py<Event>> {
        if state.engine.edges_of(route).is_empty() {
            state.engine.tracer.finish();
            drop(state);
            return self.object_of(py, taken);
        }
        let readers = state.readers(route);
        state.owner = me();
        drop(state);
        let event = self.object_of(py, taken)?;
        let mut interrupted = None;
        for (edge, callback) in &*readers {
            if let Callback::Observe(callback) = &**callback
                && let Err(failure) = call_observer(callback, event.bind(py))
            {
                self.note(py, *edge, Err(failure), &mut interrupted);
            }
        }
        if event.get().inner.sampled {
            self.tick_spans(py);
        }
        let mut state = self.state();
        state.engine.tracer.finish();
        if state.engine.idle() && !state.sleepers && interrupted.is_none() && !self.waits() {
            state.owner = 0;
            return Ok(event);
        }
        self.turn(py, state, interrupted)?;
        Ok(event)
    }
}

/// Whether the event may return the published object itself, because decoding would give an equal one.
fn same_object(codec: Codec, value: &Bound<'_, PyAny>) -> bool {
    match codec {
        Codec::Float => value.is_exact_instance_of::<PyFloat>(),
        Codec::Int => value.is_exact_instance_of::<PyInt>(),
        Codec::Bool => value.is_exact_instance_of::<PyBool>(),
        Codec::Str => value.is_exact_instance_of::<PyString>(),
        Codec::Bytes => value.is_exact_instance_of::<PyBytes>(),
        Codec::Json | Codec::Foreign => false,
    }
}
