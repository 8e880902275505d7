//! The base class of `ActorStep`: the ports and the state of one installed actor, and its link to its inbox in
//! the engine.

use std::mem::{replace, take};
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex};

use meshfold_core::engine::Engine;
use meshfold_core::operator::Operator;
use meshfold_core::operator::inbox::{Cause, Emit, Phase, Verdict};
use meshfold_core::payload::Payload;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyString};

use super::TickBase;
use super::packing::{pack, unpack};
use crate::graph::{GraphBase, State, locked};
use crate::held::show;
use crate::route::RouteBase;

/// How many values an actor may send before it is installed.
const EARLY_MAX: usize = 1024;

/// A port as the actor has declared it, with its route.
pub(super) struct Port {
    declared: Py<PyAny>,
    pub(super) name: String,
    /// The name as the object that keyword arguments and literals are.
    interned: Py<PyString>,
    pub(super) route: Py<RouteBase>,
    pub(super) collapse: bool,
}

type PortRow = (Py<PyAny>, String, Py<RouteBase>, bool);
/// A result as Python sees it: (output, encoded value, key).
type ResultRow<'py> = (usize, Bound<'py, PyBytes>, Option<String>);

fn result_of((output, data, key): ResultRow<'_>) -> Emit {
    Emit {
        output,
        payload: Payload::copy(data.as_bytes()),
        key: meshfold_core::key::join(None, key.map(Arc::from)),
        further: None,
    }
}

/// Find a port, which is given as its object or its name.
#[inline]
fn find(ports: &[Port], port: &Bound<'_, PyAny>) -> Option<usize> {
    ports
        .iter()
        .position(|known| known.declared.is(port) || known.interned.is(port))
        .or_else(|| {
            let name = port.cast::<PyString>().ok()?.to_str().ok()?;
            ports.iter().position(|known| known.name == name)
        })
}

/// The base class of `meshfold_actors.runtime.step.ActorStep`.
#[pyclass(subclass, frozen, module = "meshfold_native")]
pub(crate) struct StepBase {
    /// None in a worker process.
    graph: Option<Py<GraphBase>>,
    /// 0 until the operator is installed.
    node: AtomicU32,
    /// The values that were sent before that.
    early: Mutex<Vec<Emit>>,
    tick_class: Py<PyAny>,
    /// The method that gets the ticks that run in the turn of their events.
    pub(super) run: Py<PyAny>,
    pub(super) inputs: Vec<Port>,
    pub(super) outputs: Vec<Port>,
    memory: Mutex<Py<PyAny>>,
}

impl StepBase {
    pub(super) fn input(&self, port: &Bound<'_, PyAny>) -> Option<usize> {
        find(&self.inputs, port)
    }

    pub(super) fn output(&self, port: &Bound<'_, PyAny>) -> Option<usize> {
        find(&self.outputs, port)
    }

    fn graph(&self) -> PyResult<&GraphBase> {
        let graph = self.graph.as_ref().map(Py::get);
        graph.ok_or_else(|| PyValueError::new_err("this step has no graph"))
    }

    /// Return the spare object of a tick, or a new one.
    #[inline]
    pub(super) fn blank<'py>(
        &self,
        py: Python<'py>,
        spare: Option<Bound<'py, TickBase>>,
    ) -> PyResult<Bound<'py, TickBase>> {
        spare.map_or_else(|| Ok(self.tick_class.bind(py).call0()?.cast_into()?), Ok)
    }

    fn tick<'py>(slf: &Bound<'py, Self>, mut fields: TickBase) -> PyResult<Bound<'py, TickBase>> {
        let tick = slf.get().blank(slf.py(), None)?;
        fields.step = Some(slf.clone().unbind());
        *tick.borrow_mut() = fields;
        Ok(tick)
    }

    /// Lease the next tick, and write it into `tick`.
    fn fill(&self, engine: &mut Engine, tick: &mut TickBase) -> Option<()> {
        let entry = engine.inbox(self.number())?.lease()?;
        (tick.cause, tick.failures, tick.lease) = (entry.cause, entry.failures, entry.lease);
        (tick.inputs, tick.over) = (entry.inputs.clone(), false);
        tick.refused = engine.refused_outputs(self.number(), tick.inputs.taints());
        Some(())
    }

    /// Lease the next tick. It reuses a committed tick of this step, if there is one, and an empty list of results.
    #[inline]
    pub(super) fn lease_into<'py>(
        slf: &Bound<'py, Self>,
        spare: Option<Bound<'py, TickBase>>,
        results: Vec<Emit>,
    ) -> PyResult<Option<(Bound<'py, TickBase>, Cause)>> {
        let tick = spare.map_or_else(|| Self::first_tick(slf), Ok)?;
        let mut fields = tick.try_borrow_mut()?;
        fields.results = results;
        let leased = slf
            .get()
            .fill(&mut slf.get().graph()?.state().engine, &mut fields);
        Ok(leased.map(|()| (tick, fields.cause)))
    }

    /// Do what `commit` does, with the parts of a tick. `results` is empty afterwards.
    pub(super) fn complete(
        &self,
        py: Python<'_>,
        lease: u64,
        results: &mut Vec<Emit>,
        mut memory: Option<Py<PyAny>>,
        timer: Option<i64>,
    ) -> PyResult<bool> {
        self.with_state(py, |state, id, now| {
            let (free, engine) = (state.owner == 0, &mut state.engine);
            if memory.is_some() {
                engine.note_actor_state(id);
            }
            if lease == 0 {
                for result in results.drain(..) {
                    engine.send(id, 0, result);
                }
                engine.attend(id);
            } else if !engine.complete(id, lease, results, free) {
                return false;
            }
            if let Some(after) = timer
                && let Some(inbox) = engine.inbox(id)
            {
                inbox.set_timer(now, (after >= 0).then_some(after));
                engine.attend(id);
            }
            if let Some(memory) = &mut memory {
                std::mem::swap(memory, &mut locked(&self.memory));
            }
            true
        })
    }

    fn send_credit(&self, engine: &mut Engine, lease: u64, output: usize) -> Option<usize> {
        match self.number() {
            0 => Some(EARLY_MAX - locked(&self.early).len()),
            id => engine.send_credit(id, lease, output),
        }
    }

    /// Change the actor's part of the engine, and run what follows from it.
    fn change<T>(
        &self,
        py: Python<'_>,
        change: impl FnOnce(&mut Engine, u32, i64) -> T,
    ) -> PyResult<T> {
        self.with_state(py, |state, id, now| {
            let result = change(&mut state.engine, id, now);
            state.engine.attend(id);
            result
        })
    }

    /// Call a function with the state, the number of the operator and the steady time. Then run the turn.
    fn with_state<T>(
        &self,
        py: Python<'_>,
        change: impl FnOnce(&mut State, u32, i64) -> T,
    ) -> PyResult<T> {
        let graph = self.graph()?;
        let now = graph.clock.now(py)?;
        let mut state = graph.unpaused(py)?;
        state.engine.read_clocks(now);
        let result = change(&mut state, self.number(), now.steady);
        if state.owner == 0 {
            graph.turn(py, state, None)?;
        }
        Ok(result)
    }
}

#[pymethods]
impl StepBase {
    #[new]
    fn new(
        py: Python<'_>,
        graph: Option<Py<GraphBase>>,
        tick_class: Py<PyAny>,
        run: Py<PyAny>,
        inputs: Vec<PortRow>,
        outputs: Vec<PortRow>,
    ) -> Self {
        let port = |(declared, name, route, collapse): PortRow| Port {
            declared,
            interned: PyString::intern(py, &name).unbind(),
            name,
            route,
            collapse,
        };
        Self {
            graph,
            node: AtomicU32::new(0),
            early: Mutex::default(),
            tick_class,
            run,
            inputs: inputs.into_iter().map(port).collect(),
            outputs: outputs.into_iter().map(port).collect(),
            memory: Mutex::new(py.None()),
        }
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        visit.call(&self.graph)?;
        visit.call(&self.tick_class)?;
        visit.call(&self.run)?;
        for port in self.inputs.iter().chain(&self.outputs) {
            visit.call(&port.declared)?;
            visit.call(&port.route)?;
        }
        show(&self.memory, |memory| visit.call(memory))
    }

    /// The number of the operator.
    #[getter]
    fn number(&self) -> u32 {
        self.node.load(Ordering::Relaxed)
    }

    #[setter]
    fn set_number(&self, number: u32) {
        self.node.store(number, Ordering::Relaxed);
    }

    /// The state and the pools after the last complete tick.
    #[getter]
    fn memory(&self, py: Python<'_>) -> Py<PyAny> {
        locked(&self.memory).clone_ref(py)
    }

    #[setter]
    pub(super) fn set_memory(&self, memory: Py<PyAny>) {
        let before = replace(&mut *locked(&self.memory), memory);
        drop(before);
    }

    /// Whether the graph records spans around functions.
    #[getter]
    fn is_traced(&self) -> PyResult<bool> {
        Ok(locked(&self.graph()?.open_span).is_some())
    }

    /// Return the context manager for the span of a tick. None if it is not recorded.
    fn span<'py>(&self, tick: &Bound<'py, TickBase>) -> PyResult<Option<Bound<'py, PyAny>>> {
        let Some(item) = tick.try_borrow()?.inputs.sampled().cloned() else {
            return Ok(None);
        };
        let this = tick.try_borrow()?;
        // A tick without a lease is retried together with its step, whose span has the number.
        let attempt = if this.lease == 0 {
            0
        } else {
            this.failures + 1
        };
        drop(this);
        self.graph()?
            .stage_span(tick.py(), (self.number(), 0), &item, |record| {
                record.stage = record.operator.as_ref().map(|name| format!("tick {name}"));
                record.attempt = attempt;
            })
    }

    /// Return a tick for the method `start`.
    fn first_tick<'py>(slf: &Bound<'py, Self>) -> PyResult<Bound<'py, TickBase>> {
        Self::tick(slf, TickBase::default())
    }

    /// Lease up to `most` ticks at once. If there are fewer, the operator's function `wake` is called when there may be more.
    fn lease<'py>(slf: &Bound<'py, Self>, most: usize) -> PyResult<Vec<Bound<'py, TickBase>>> {
        let mut state = slf.get().graph()?.state();
        let next = || {
            let mut fields = TickBase::default();
            slf.get()
                .fill(&mut state.engine, &mut fields)
                .map(|()| fields)
        };
        let leased: Vec<_> = std::iter::from_fn(next).take(most).collect();
        drop(state);
        leased
            .into_iter()
            .map(|fields| Self::tick(slf, fields))
            .collect()
    }

    /// Complete a tick: keep its state, queue its results and acknowledge its events, all at once. `timer` sets the
    /// timer to so many ns, or clears it if it is negative. Return false, and do nothing, if its lease has ended.
    #[pyo3(signature = (tick, timer = None))]
    fn commit(&self, tick: &Bound<'_, TickBase>, timer: Option<i64>) -> PyResult<bool> {
        let mut this = tick.borrow_mut();
        let (lease, mut results, memory) =
            (this.lease, take(&mut this.results), this.memory.take());
        drop(this);
        self.complete(tick.py(), lease, &mut results, memory, timer)
    }

    /// Commit leased ticks in their order, with one lock and one wake-up of their readers.
    fn commit_all(&self, py: Python<'_>, ticks: Vec<PyRefMut<'_, TickBase>>) -> PyResult<()> {
        let mut parts: Vec<_> = ticks
            .into_iter()
            .map(|mut tick| (tick.lease, take(&mut tick.results), tick.memory.take()))
            .collect();
        self.change(py, |engine, id, _| {
            for (lease, results, memory) in &mut parts {
                if memory.is_some() {
                    engine.note_actor_state(id);
                }
                if engine.complete(id, *lease, results, false)
                    && let Some(memory) = memory
                {
                    std::mem::swap(memory, &mut locked(&self.memory));
                }
            }
        })
    }

    /// End the lease of a tick without its results. The verdict is `skip`, `dead` (with a letter to send), `retry`
    /// (after `pause` ns), `stop` or `return`.
    #[pyo3(signature = (tick, verdict, pause = 0, letter = None))]
    fn reject(
        &self,
        tick: &Bound<'_, TickBase>,
        verdict: &str,
        pause: i64,
        letter: Option<ResultRow<'_>>,
    ) -> PyResult<()> {
        let (lease, results) = (
            tick.borrow().lease,
            letter.map(result_of).into_iter().collect(),
        );
        self.change(tick.py(), |engine, id, now| {
            let verdict = match verdict {
                "skip" => Verdict::Done,
                "dead" => Verdict::Dead,
                "retry" => Verdict::Retry(now.saturating_add(pause)),
                "stop" => Verdict::Stop,
                _ => Verdict::Return,
            };
            if let Some(inbox) = engine.inbox(id) {
                inbox.settle(lease, verdict, results, now);
            }
        })
    }

    /// Count a failure of the actor.
    fn count_failure(&self, py: Python<'_>, why: &str) -> PyResult<()> {
        self.graph()?.state().engine.count_failure(self.number());
        self.graph()?.keep_failure(py, self.number(), why);
        Ok(())
    }

    /// Check and encode a value like `emit`. Return the number of the output and the bytes.
    fn encode<'py>(
        slf: &Bound<'py, Self>,
        tick: &Bound<'py, TickBase>,
        port: &Bound<'py, PyAny>,
        value: &Bound<'py, PyAny>,
    ) -> PyResult<(usize, Bound<'py, PyBytes>)> {
        let limits = tick.try_borrow()?.limits();
        let result = limits.encode(slf, port, value)?;
        Ok((result.output, PyBytes::new(slf.py(), &result.payload)))
    }

    /// Send a value if there is credit, and return whether there was. None: the lease or the actor has ended.
    fn offer(&self, tick: &Bound<'_, TickBase>, result: ResultRow<'_>) -> PyResult<Option<bool>> {
        let (lease, result) = (tick.borrow().lease, result_of(result));
        self.change(tick.py(), |engine, id, _| {
            let fits = self.send_credit(engine, lease, result.output)? > 0;
            if fits && id == 0 {
                locked(&self.early).push(result);
            } else if fits {
                engine.send(id, lease, result);
            }
            Some(fits)
        })
    }

    /// Queue the values that were sent before the operator was installed. Call it before the next turn.
    fn send_early(&self, py: Python<'_>) -> PyResult<()> {
        let mut results = take(&mut *locked(&self.early));
        self.complete(py, 0, &mut results, None, None).map(drop)
    }

    /// Return the credit of an output. Wait at most `timeout` seconds while it is 0. None: see `offer`.
    fn credit(
        &self,
        tick: &Bound<'_, TickBase>,
        output: usize,
        timeout: f64,
    ) -> PyResult<Option<usize>> {
        let (lease, mut credit) = (tick.borrow().lease, None);
        self.graph()?
            .wait_until(tick.py(), Some(timeout), |state| {
                credit = self.send_credit(&mut state.engine, lease, output);
                credit != Some(0)
            })?;
        Ok(credit)
    }

    /// Give the inbox an order, and return a number where the order has one.
    #[pyo3(signature = (order, number = 0))]
    fn control(&self, py: Python<'_>, order: &str, number: u64) -> PyResult<u64> {
        self.change(py, |engine, id, _| {
            let Some(inbox) = engine.inbox(id) else {
                return Ok(0);
            };
            match order {
                "wake" => inbox.asleep = true,
                "drain" => inbox.phase = Phase::Draining,
                "stop" => inbox.phase = Phase::Stopping,
                "resume" => inbox.stopped = false,
                "confirm" => inbox.confirm(number),
                "repeated" => inbox.mark_repeated(),
                "failing" => return Ok(inbox.failing() as u64),
                "redrive" | "discard" => return Ok(inbox.redrive(order == "discard") as u64),
                _ => return Err(PyValueError::new_err("unknown order")),
            }
            Ok(0)
        })?
    }

    /// Return the gauges of the inbox, and as `unconfirmed` the number to confirm when it is stored.
    fn gauges(&self) -> PyResult<std::collections::HashMap<&'static str, u64>> {
        let mut state = self.graph()?.state();
        let inbox = state.engine.inbox(self.number());
        let metrics = inbox
            .map(|inbox| [inbox.gauges(), vec![("unconfirmed", inbox.unconfirmed())]].concat());
        Ok(metrics.into_iter().flatten().collect())
    }

    /// Write the inputs of a tick, for a worker process, into the buffer that `room(size)` returns.
    #[staticmethod]
    fn pack(tick: &TickBase, room: &Bound<'_, PyAny>) -> PyResult<()> {
        pack(
            &(tick.cause, &tick.inputs, tick.refused, tick.failures),
            room,
        )
    }

    /// Return the tick that `pack` has packed.
    fn unpack<'py>(
        slf: &Bound<'py, Self>,
        data: &Bound<'_, PyAny>,
    ) -> PyResult<Bound<'py, TickBase>> {
        let (cause, inputs, refused, failures) = unpack(data)?;
        Self::tick(
            slf,
            TickBase {
                cause,
                inputs,
                refused,
                failures,
                ..TickBase::default()
            },
        )
    }

    /// Write the results of a tick as `pack` does. Return its state and pools if it has used them.
    #[staticmethod]
    fn pack_results(tick: &TickBase, room: &Bound<'_, PyAny>) -> PyResult<Option<Py<PyAny>>> {
        pack(&tick.results, room)?;
        Ok((tick.memory.as_ref()).map(|memory| memory.clone_ref(room.py())))
    }

    /// Give a tick what `pack_results` has written and returned in a worker process.
    #[staticmethod]
    fn unpack_results(
        tick: &mut TickBase,
        data: &Bound<'_, PyAny>,
        memory: Option<Py<PyAny>>,
    ) -> PyResult<()> {
        tick.results = unpack(data)?;
        tick.memory = memory;
        Ok(())
    }
}
