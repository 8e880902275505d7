//! Publishes one value: encode, number, deliver.
//!
//! If no other thread runs a turn and only direct observers read the route, they are called at once. That takes the
//! lock once before and once after the calls, and all observers and the caller share one Python object. All other
//! events go through a turn.

use std::slice;
use std::sync::{Arc, MutexGuard};

use meshfold_core::engine::{Intake, Outcome, Path};
use meshfold_core::event::Event as Inner;
use meshfold_core::payload::Payload;
use meshfold_core::value::{Codec, Value};
use pyo3::prelude::*;
use pyo3::types::{PyBool, PyBytes, PyFloat, PyInt, PyString};

use crate::call::call;
use crate::callbacks::{Callback, outcome_of};
use crate::codec::encode;
use crate::envelope::{self, Given, is_empty};
use crate::event::Event;
use crate::graph::{GraphBase, State, me};
use crate::observers::call_observer;
use crate::route::RouteBase;
use crate::spare::Taken;
use crate::turn::Full;
use crate::values::take;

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
            let mut state = self.unsettled();
            if state.owner == 0
                && keep.is_some()
                && let Some(waits) = state.engine.defer(index, &payload, now)
            {
                let inner = Inner {
                    route: route.tag,
                    producer: self.producer,
                    incarnation: self.life(),
                    seq: waits.seq,
                    seq_link: 0,
                    time: now.wall,
                    ingest: now.steady,
                    taints: waits.taints,
                    sampled: false,
                    payload: Some(payload),
                    extra: None,
                };
                let event = Event::with_value(inner, r.clone().unbind(), keep);
                let taken = state.spare.take(py, event);
                if waits.observed {
                    return self.hand_out(py, state, index, taken, true);
                }
                if let Some(function) = waits.function {
                    self.call_before(py, state, function, value)?;
                } else {
                    drop(state);
                }
                return self.object_of(py, taken);
            }
            let mut state = self.settled(state);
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
                    return self.hand_out(py, state, index, taken, false);
                }
                let inner = state.engine.publish_plain(index, payload, now);
                let waits = !state.tells && state.engine.allow_deferring(index);
                let taken = state.spare.take(py, Event::with_value(inner, home, keep));
                self.turn(py, state, None)?;
                // If the turn called a function, that may have settled the route. So ask again.
                if let Some(mut state) = waits.then(|| self.unsettled())
                    && state.owner == 0
                    && state.engine.idle()
                {
                    state.engine.allow_deferring(index);
                }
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
            let before = self.unsettled().spare.keep(py, &object);
            drop(before);
        }
        Ok(object)
    }

    /// Call the only function, or chain of functions, that a deferred event leads to. This thread owns the turn meanwhile.
    fn call_before<'a>(
        &'a self,
        py: Python<'_>,
        mut state: MutexGuard<'a, State>,
        (node, function): (u32, usize),
        value: &Bound<'_, PyAny>,
    ) -> PyResult<()> {
        state.owner = me();
        let mut interrupted = None;
        let (mut state, outcome) = if state.engine.defers_chain() {
            self.call_chain(state, node, value.clone(), &mut interrupted)
        } else {
            let result = self.call_stage(state, (node, function), value);
            let outcome = outcome_of(py, result, &mut interrupted);
            (self.unsettled(), outcome)
        };
        if let Some((call, outcome)) = state.engine.called(outcome) {
            state.engine.resume(call, outcome);
            return self.turn(py, state, interrupted);
        }
        state.owner = 0;
        drop(state);
        self.deferred_drops.empty();
        interrupted.map_or(Ok(()), Err)
    }

    /// Release the lock, and call the functions of a stage with a value and the other side of its join.
    fn call_stage(
        &self,
        state: MutexGuard<'_, State>,
        (node, function): (u32, usize),
        value: &Bound<'_, PyAny>,
    ) -> PyResult<Outcome> {
        let (py, callback) = (value.py(), state.callback(node));
        let beside = state.engine.beside().cloned();
        drop(state);
        let Some(Callback::Node(functions)) = callback.as_deref() else {
            return Ok(Outcome::Discard);
        };
        match beside {
            None => functions.call(py, self, function, slice::from_ref(value)),
            Some(beside) => functions.call(
                py,
                self,
                function,
                &[value.clone(), self.given(py, &beside)?],
            ),
        }
    }

    /// Call the actors of a chain, each without the lock. Return the lock, and the outcome of the last one called.
    #[inline]
    fn call_chain<'a>(
        &'a self,
        mut state: MutexGuard<'a, State>,
        mut node: u32,
        mut value: Bound<'_, PyAny>,
        interrupted: &mut Option<PyErr>,
    ) -> (MutexGuard<'a, State>, Outcome) {
        let (py, mut converted) = (value.py(), None);
        loop {
            let map = state.callbacks.get(&node).and_then(|known| known.map(0));
            let map = map.map(|map| map.bind(py).clone());
            drop(state);
            let given = converted.map_or(Ok(value), |other| self.given(py, &other));
            let made = map.map(|map| call(py, map.as_unbound(), &[given?]));
            let outcome;
            (outcome, value) = match made {
                Some(Ok(made)) => match take(&made, &self.deferred_drops) {
                    number @ (Value::Float(_) | Value::Int(_)) => (Outcome::Value(number), made),
                    // Freeing any other object may run Python code, so it must not live until the lock is taken.
                    other => (Outcome::Value(other), py.None().into_bound(py)),
                },
                Some(Err(error)) => (
                    outcome_of(py, Err(error), interrupted),
                    py.None().into_bound(py),
                ),
                None => (Outcome::Discard, py.None().into_bound(py)),
            };
            state = self.unsettled();
            match state.engine.pass_on(&outcome) {
                Some(next) => (node, converted) = next,
                None => return (state, outcome),
            }
        }
    }

    /// Call the direct observers of a route with an event. This thread owns the turn meanwhile, and then runs what the
    /// observers caused. `waits` is true if the event itself is deferred.
    fn hand_out(
        &self,
        py: Python<'_>,
        mut state: MutexGuard<'_, State>,
        route: usize,
        taken: Taken,
        waits: bool,
    ) -> PyResult<Py<Event>> {
        if state.engine.edges_of(route).is_empty() {
            state.engine.tracer.finish();
            if !state.tells {
                state.engine.allow_deferring(route);
            }
            drop(state);
            return self.object_of(py, taken);
        }
        let readers = state.readers(route);
        state.owner = me();
        state.engine.expect_looks();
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
        // Only sampled events need the time. If the clock fails, the span loses its duration, but the event is
        // delivered.
        let sampled = event.get().inner.sampled;
        let now = sampled.then(|| self.now(py).ok()).flatten();
        let mut state = self.unsettled();
        if let Some(now) = now {
            state.engine.tracer.tick(now);
        }
        state.engine.tracer.finish();
        if state.engine.idle() && !state.sleepers && interrupted.is_none() && !self.waits() {
            state.owner = 0;
            if !waits && !state.tells && !state.engine.looked() {
                state.engine.allow_deferring(route);
            }
            return Ok(event);
        }
        self.turn(py, self.settled(state), interrupted)?;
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
