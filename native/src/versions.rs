//! Finds the place of a route in a graph, and handles routes that arrive with another version of their schema.
//!
//! An address has one schema in a graph at a time. Values of an older schema that the current one accepts are converted
//! when they are published. A newer schema that accepts the current one replaces it, as long as nothing reads or writes
//! the route. All other schemas are refused.

use std::sync::atomic::Ordering;
use std::sync::{Arc, MutexGuard};

use meshfold_core::engine::has_placeholders;
use meshfold_core::payload::Payload;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

use crate::errors::error;
use crate::graph::{GraphBase, NUMBERS, State};
use crate::mailbox::lane_of;
use crate::route::RouteBase;

/// How often to try a schema change while others publish on the route.
const ADOPTIONS_MAX: usize = 100;

/// The parts of a Python schema that are needed here.
struct Version<'py> {
    schema: Bound<'py, PyAny>,
    id: Vec<u8>,
}

impl<'py> Version<'py> {
    fn of(py: Python<'py>, route: &RouteBase) -> PyResult<Self> {
        let schema = route.schema.bind(py).clone();
        let id = schema.getattr("id")?.extract()?;
        Ok(Self { schema, id })
    }

    fn accepts(&self, other: &Self) -> PyResult<bool> {
        let ways = self.schema.getattr("upcasters")?;
        ways.contains(PyBytes::new(self.schema.py(), &other.id))
    }

    fn upcast(&self, from: &Self, data: &[u8]) -> PyResult<Payload> {
        let py = self.schema.py();
        let args = (PyBytes::new(py, &from.id), PyBytes::new(py, data));
        let data = self.schema.call_method1("upcast", args)?;
        Ok(Payload::copy(data.cast::<PyBytes>()?.as_bytes()))
    }

    fn name(&self) -> PyResult<String> {
        let version: u32 = self.schema.getattr("version")?.extract()?;
        Ok(format!(
            "{} v{version}",
            self.schema.getattr("name")?.str()?
        ))
    }
}

impl GraphBase {
    /// Return the index of a route, which must have the schema that the graph uses. A newer schema replaces the current
    /// one.
    pub(crate) fn index(&self, py: Python<'_>, route: &Bound<'_, RouteBase>) -> PyResult<usize> {
        if let Some(index) = self.known(route.get()) {
            return Ok(index);
        }
        self.check_fork(py)?;
        let number = self.number.load(Ordering::Acquire);
        let (index, known) = self.place(py, route)?;
        if let Some(known) = known {
            let (ours, there) = (Version::of(py, route.get())?, Version::of(py, known.get())?);
            if ours.id != there.id {
                if !ours.accepts(&there)? {
                    return Err(refused(
                        py,
                        route.get(),
                        &ours,
                        &there,
                        "does not accept it",
                    )?);
                }
                self.adopt(py, route, index, &ours, &there)?;
                return Ok(index);
            }
        }
        route.get().remember(number, index);
        Ok(index)
    }

    fn check_fork(&self, py: Python<'_>) -> PyResult<()> {
        if !self.forked.load(Ordering::Acquire) {
            return Ok(());
        }
        Err(error(
            py,
            "WiringError",
            "the node of this graph was opened before this process was forked, and does not run here",
            "open the node after the fork, or start processes with the spawn method",
            ("item", "fork"),
        ))
    }

    /// The index of a route that this graph used last, without further checks.
    pub(crate) fn known(&self, route: &RouteBase) -> Option<usize> {
        route.place(self.number.load(Ordering::Acquire))
    }

    /// Return the index and the route for publishing. If the graph has a newer schema that accepts this one,
    /// `rewritten` is called with a function that converts a payload.
    pub(crate) fn admit(
        &self,
        py: Python<'_>,
        route: &Bound<'_, RouteBase>,
        rewritten: impl FnOnce(&dyn Fn(&Payload) -> PyResult<Payload>) -> PyResult<()>,
    ) -> PyResult<(usize, Py<RouteBase>)> {
        if let Some(index) = self.known(route.get()) {
            return Ok((index, route.clone().unbind()));
        }
        self.check_fork(py)?;
        if let (index, Some(known)) = self.place(py, route)? {
            let (ours, there) = (Version::of(py, route.get())?, Version::of(py, known.get())?);
            if ours.id != there.id && there.accepts(&ours)? {
                rewritten(&|payload| there.upcast(&ours, payload))?;
                return Ok((index, known));
            }
        }
        Ok((self.index(py, route)?, route.clone().unbind()))
    }

    /// The index of the address, and the route object that the graph already has for it, if that is another one.
    fn place(
        &self,
        py: Python<'_>,
        route: &Bound<'_, RouteBase>,
    ) -> PyResult<(usize, Option<Py<RouteBase>>)> {
        let mut state = self.state();
        let known = state.engine.index(route.get().tag);
        let matches = if known.is_none_or(|index| state.forgotten.contains(&index)) {
            state.matches_of(route.get())
        } else {
            Vec::new()
        };
        let mut others = matches.iter().map(|(index, _)| &state.routes[*index]);
        if let Some(other) = others.find(|other| other.get().schema_id != route.get().schema_id) {
            let other = other.clone_ref(py);
            drop(state);
            return Err(unlike_match(py, route.get(), other.get()));
        }
        let index = state.engine.route(route.get().tag, route.get().codec);
        if index == state.routes.len() {
            let text = &route.get().text;
            state.engine.set_lane(index, lane_of(text));
            state.engine.name_route(index, text);
            if route.get().home != route.get().tag && !has_placeholders(text) {
                state.engine.set_home(index, route.get().home);
            }
            if text.split('.').nth(1) == Some("ephemeral") {
                state.engine.undeclared(index);
            }
            let route = Arc::new(route.clone().unbind());
            let _ = self.held.route(index, &route);
            state.routes.push(route);
            state.connect_matches(index, matches);
            return Ok((index, None));
        }
        if state.forgotten.remove(&index) && state.engine.unused(index) {
            state.engine.set_codec(index, route.get().codec);
            state.connect_matches(index, matches);
            self.replace_route(state, index, route);
            return Ok((index, None));
        }
        let known = state.routes[index].clone_ref(py);
        drop(state);
        Ok((index, Some(known).filter(|known| !known.is(route))))
    }

    fn replace_route(
        &self,
        mut state: MutexGuard<'_, State>,
        index: usize,
        route: &Bound<'_, RouteBase>,
    ) {
        let route = Arc::new(route.clone().unbind());
        let old = std::mem::replace(&mut state.routes[index], route.clone());
        drop(state);
        drop((old, self.held.route(index, &route)));
    }

    /// Routes cache their place together with the number of the graph. A new number makes them look it up again.
    fn renumber(&self) {
        let number = NUMBERS.fetch_add(1, Ordering::Relaxed);
        self.number.store(number, Ordering::Release);
    }

    /// Switch an address from an older schema to that of `route`, and convert all retained events.
    fn adopt(
        &self,
        py: Python<'_>,
        route: &Bound<'_, RouteBase>,
        index: usize,
        ours: &Version<'_>,
        there: &Version<'_>,
    ) -> PyResult<()> {
        for _ in 0..ADOPTIONS_MAX {
            let state = self.state();
            let (free, held) = (state.engine.unbound(index), state.engine.held(index));
            drop(state);
            if !free {
                let why = "cannot replace it while the graph reads or writes the route";
                return Err(refused(py, route.get(), ours, there, why)?);
            }
            let up = |payload: &Payload| ours.upcast(there, payload);
            let payloads: PyResult<Vec<_>> = held
                .iter()
                .map(|event| event.payload.as_ref().map(up).transpose())
                .collect();
            let payloads = payloads?;
            let mut state = self.state();
            if state
                .engine
                .adopt(index, route.get().codec, &held, payloads)
            {
                self.replace_route(state, index, route);
                self.renumber();
                return Ok(());
            }
        }
        let why = "cannot replace it while others publish on the route";
        Err(refused(py, route.get(), ours, there, why)?)
    }
}

/// Forget routes and their schemas, except those that have had an event or have something attached.
#[pyfunction]
pub(crate) fn forget_routes(graph: &GraphBase, routes: Vec<Bound<'_, RouteBase>>) {
    let tags: Vec<_> = routes.into_iter().map(|route| route.get().tag).collect();
    let State {
        engine,
        forgotten,
        patterns,
        ..
    } = &mut *graph.state();
    let known = tags.into_iter().filter_map(|tag| engine.index(tag));
    forgotten.extend(known.filter(|index| engine.unused(*index)));
    patterns.retain(|index| !forgotten.contains(index));
    graph.renumber();
}

fn unlike_match(py: Python<'_>, route: &RouteBase, other: &RouteBase) -> PyErr {
    let what = format!(
        "{} and {} have different schemas, but one has the events of the other",
        route.text, other.text
    );
    let fix = "make the single route with `of` from the one with placeholders";
    error(py, "SchemaMismatch", &what, fix, ("route", &route.text))
}

fn refused(
    py: Python<'_>,
    route: &RouteBase,
    ours: &Version<'_>,
    there: &Version<'_>,
    why: &str,
) -> PyResult<PyErr> {
    let (name, found) = (ours.name()?, there.name()?);
    let what = format!(
        "{} has the schema {found} in this graph; {name} {why}",
        route.text
    );
    let fix =
        "use one schema for a route, or register the older one: schema.accepts(Older, mapper)";
    Ok(error(
        py,
        "SchemaMismatch",
        &what,
        fix,
        ("route", &route.text),
    ))
}
