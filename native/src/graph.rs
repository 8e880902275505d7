//! The base class of `Graph`: the engine behind a lock.

use std::collections::{BTreeSet, VecDeque};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError, Weak};

use meshfold_core::engine::{Engine, Kind};
use meshfold_core::event::{Event as Inner, Tag};
use meshfold_core::ids::IdMap;
use pyo3::exceptions::PyValueError;
use pyo3::gc::{PyTraverseError, PyVisit};
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyDict};

use crate::actors::SpareTick;
use crate::alarm::Wakeup;
use crate::callbacks::Callback;
use crate::clock::Clock;
use crate::deadlock::Threads;
use crate::event::Event;
use crate::fork::process;
use crate::held::{Held, show};
use crate::host::Changed;
use crate::route::RouteBase;
use crate::spare::Spare;
use crate::turn::{Full, closed};
use crate::values::DeferredDrops;

/// Number of failures that `failures()` keeps. All of them are counted.
pub(crate) const FAILURES_MAX: usize = 256;
/// Edges, each with its callback.
pub(crate) type Readers = Arc<[(u32, Arc<Callback>)]>;

pub(crate) struct State {
    pub(crate) engine: Engine,
    /// The routes, by their index in the engine.
    pub(crate) routes: Vec<Arc<Py<RouteBase>>>,
    /// The indices of routes that were forgotten. The next route with the same address takes the place.
    pub(crate) forgotten: BTreeSet<usize>,
    /// The indices of the routes with placeholders.
    pub(crate) patterns: Vec<usize>,
    /// The thread that runs the turn, as numbered by `me`. 0 if no turn is running.
    pub(crate) owner: u64,
    /// Whether the owner is in `between_turns`.
    pub(crate) paused: bool,
    /// The callbacks of edges and nodes.
    pub(crate) callbacks: IdMap<Arc<Callback>>,
    pub(crate) readers: Vec<Option<Readers>>,
    /// Whether a thread has begun to wait for `changed` since the last turn signalled it.
    pub(crate) sleepers: bool,
    pub(crate) exceptions: crate::savepoint::Exceptions,
    /// The number of turns that have ended.
    pub(crate) turns: u64,
    pub(crate) threads: Threads,
    /// The process in which the current incarnation started.
    pub(crate) process: u64,
    pub(crate) spare: Spare,
    pub(crate) spare_tick: SpareTick,
}

impl State {
    /// The direct observers of a route, cached until an edge of the route is attached or detached.
    pub(crate) fn readers(&mut self, route: usize) -> Readers {
        if self.readers.len() <= route {
            self.readers.resize(self.routes.len().max(route + 1), None);
        }
        let callbacks = &self.callbacks;
        let edges = self.engine.edges_of(route).iter();
        let found = || {
            edges
                .filter_map(|id| Some((*id, callbacks.get(id)?.clone())))
                .collect()
        };
        self.readers[route].get_or_insert_with(found).clone()
    }

    pub(crate) fn forget_readers(&mut self, route: usize) {
        if let Some(known) = self.readers.get_mut(route) {
            *known = None;
        }
    }

    /// The route of an event.
    pub(crate) fn route_of(&self, py: Python<'_>, event: &Inner) -> Option<Py<RouteBase>> {
        let index = self.engine.index(event.local_route())?;
        Some(self.routes[index].clone_ref(py))
    }

    pub(crate) fn callback(&self, id: u32) -> Option<Arc<Callback>> {
        self.callbacks.get(&id).cloned()
    }
}

/// The base class of `meshfold.core.Graph`. It owns the engine.
#[pyclass(subclass, frozen, module = "meshfold_native")]
pub(crate) struct GraphBase {
    /// Identifies the graph in the caches of routes. Never 0. It changes when a route switches to another schema.
    pub(crate) number: AtomicU32,
    state: Mutex<State>,
    /// True in a forked child whose parent connected the graph to the mesh. Using a route then raises an error.
    pub(crate) forked: AtomicBool,
    /// Signalled when a turn ends or an event arrives in a queue. Waiting threads then check their condition again.
    pub(crate) changed: Changed,
    pub(crate) held: Held,
    pub(crate) failures: Mutex<(u64, VecDeque<(String, String)>)>,
    /// Whether `rooms` has entries.
    pub(crate) waiting: AtomicBool,
    pub(crate) rooms: Mutex<Vec<Py<PyAny>>>,
    pub(crate) deferred_drops: DeferredDrops,
    pub(crate) wakeup: Arc<Wakeup>,
    pub(crate) alarmed: AtomicBool,
    /// Called once, when the first operator waits for time.
    pub(crate) starter: Mutex<Option<Py<PyAny>>>,
    /// Returns the context manager for a span around a function. See `trace_start`.
    pub(crate) open_span: Mutex<Option<Py<PyAny>>>,
    /// See `set_fetcher`. A weak reference is in no cycle, so the garbage collector need not see it.
    pub(crate) fetcher: OnceLock<Py<PyAny>>,
    pub(crate) clock: Clock,
    pub(crate) producer: Tag,
    pub(crate) incarnation: AtomicU64,
}

/// The next number for `GraphBase::number`, unique in this process.
pub(crate) static NUMBERS: AtomicU32 = AtomicU32::new(1);

static THREADS: AtomicU64 = AtomicU64::new(1);

thread_local! {
    static ME: (u64, Arc<()>) = (number(), Arc::default());
}

/// Return a new, unique number for a thread or a task. Never 0.
pub(crate) fn number() -> u64 {
    THREADS.fetch_add(1, Ordering::Relaxed)
}

/// Return the number of the current thread. Never 0. Unlike `std::thread::current`, this does not touch a reference
/// count.
pub(crate) fn me() -> u64 {
    ME.with(|me| me.0)
}

/// Return a reference that ends with the current thread.
pub(crate) fn life() -> Weak<()> {
    ME.with(|me| Arc::downgrade(&me.1))
}

pub(crate) fn locked<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    // No code panics while it holds one of these locks. If it did, the data would still be valid, because every call
    // leaves it complete.
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl GraphBase {
    /// Lock the state, to read or change the graph.
    #[inline]
    pub(crate) fn state(&self) -> MutexGuard<'_, State> {
        let mut state = locked(&self.state);
        if state.process != process() {
            self.begin_anew(&mut state);
        }
        state
    }

    /// Return the time of the steady clock in ns. Deadlines use this clock.
    pub(crate) fn now(&self, py: Python<'_>) -> PyResult<i64> {
        Ok(self.clock.now(py)?.steady)
    }

    pub(crate) fn event(&self, py: Python<'_>, inner: Arc<Inner>) -> PyResult<Event> {
        let route = self.state().route_of(py, &inner);
        let route = route.ok_or_else(|| PyValueError::new_err("event of an unknown route"))?;
        Ok(Event::new(inner, route))
    }

    /// The route at an index of the engine.
    pub(crate) fn route_at(&self, py: Python<'_>, index: u32) -> Option<Py<RouteBase>> {
        let state = self.state();
        state
            .routes
            .get(index as usize)
            .map(|route| route.clone_ref(py))
    }

    #[allow(clippy::too_many_arguments, reason = "plain data for one edge")]
    pub(crate) fn attach_edge(
        &self,
        py: Python<'_>,
        route: usize,
        name: String,
        label: &str,
        kind: Kind,
        (replay, provisional): (bool, bool),
        callback: Option<Callback>,
    ) -> PyResult<u32> {
        let mut state = self.state();
        if state.engine.is_closed() {
            drop(state);
            return Err(closed(py, &name));
        }
        let id = (state.engine).attach_reader(route, name, label, kind, (replay, provisional));
        if let Some(callback) = callback {
            self.set_callback(&mut state, id, callback);
        }
        state.forget_readers(route);
        Ok(id)
    }
}

#[pymethods]
impl GraphBase {
    #[new]
    #[pyo3(signature = (producer, incarnation, clock, host))]
    fn new(
        py: Python<'_>,
        producer: Tag,
        incarnation: Tag,
        clock: Option<Py<PyAny>>,
        host: Option<Py<PyAny>>,
    ) -> PyResult<Self> {
        Ok(Self {
            number: AtomicU32::new(NUMBERS.fetch_add(1, Ordering::Relaxed)),
            state: Mutex::new(State {
                engine: Engine::new(producer, incarnation),
                routes: Vec::new(),
                forgotten: BTreeSet::new(),
                patterns: Vec::new(),
                owner: 0,
                paused: false,
                callbacks: IdMap::default(),
                readers: Vec::new(),
                sleepers: false,
                exceptions: crate::savepoint::Exceptions::new(),
                turns: 0,
                threads: Threads::default(),
                process: process(),
                spare: Spare::default(),
                spare_tick: SpareTick::default(),
            }),
            forked: AtomicBool::new(false),
            changed: Changed::of(host),
            held: Held::default(),
            failures: Mutex::default(),
            waiting: AtomicBool::new(false),
            rooms: Mutex::default(),
            deferred_drops: DeferredDrops::default(),
            wakeup: Arc::default(),
            alarmed: AtomicBool::new(false),
            open_span: Mutex::default(),
            fetcher: OnceLock::new(),
            starter: Mutex::default(),
            clock: Clock::of(py, clock)?,
            producer,
            incarnation: AtomicU64::new(u64::from_ne_bytes(incarnation)),
        })
    }

    fn __traverse__(&self, visit: PyVisit<'_>) -> Result<(), PyTraverseError> {
        self.held.traverse(&visit)?;
        self.deferred_drops.traverse(&visit)?;
        show(&self.state, |state| state.spare.traverse(&visit))?;
        show(&self.rooms, |calls| {
            calls.iter().try_for_each(|call| visit.call(call))
        })?;
        show(&self.starter, |start| visit.call(start))?;
        show(&self.open_span, |open| visit.call(open))?;
        visit.call(self.changed.host())?;
        match &self.clock {
            Clock::Given(clock, _) => visit.call(clock),
            Clock::System(..) => Ok(()),
        }
    }

    /// Called by the garbage collector when only reference cycles keep the graph alive.
    fn __clear__(&self) {
        let listed = self.held.take();
        let mut state = self.state();
        let callbacks = std::mem::take(&mut state.callbacks);
        state.readers.clear();
        let spare = std::mem::take(&mut state.spare);
        drop(state);
        drop((listed, callbacks, spare));
        self.deferred_drops.clear();
        drop(std::mem::take(&mut *locked(&self.rooms)));
        drop(locked(&self.starter).take());
        self.set_open_span(None);
    }

    /// The 8 bytes that identify this graph in the ids of its events.
    #[getter]
    fn producer(&self) -> &[u8] {
        &self.producer
    }

    /// The 8 bytes that identify the current incarnation of the graph in the ids of its events.
    #[getter]
    fn incarnation<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        drop(self.state());
        PyBytes::new(py, &self.life())
    }

    /// Publish a value on a route and return its event.
    ///
    /// When this returns, the event has its number and is retained, and all observers without a queue have been called.
    /// Every reader gets the values of a route in the order they were published. If a reader with the overflow rule
    /// `block` is full, this waits until there is room. Inside an observer it raises `WouldBlock` instead.
    ///
    /// >>> event = graph.publish(celsius, 21.5, key="north")
    /// >>> event.value, event.seq, event.key
    /// (21.5, 1, 'north')
    ///
    /// :param r: the route; its schema defines which values are valid
    /// :param envelope: optional fields of the event: `time` (ns), `key`, `parents`, `taints` and the other fields of
    ///     `Envelope`
    /// :raises `EncodeError`: if the value does not fit the schema; nothing was published
    /// :raises `QueueFull`: if a reader with the overflow rule `reject` is full; nothing was published
    /// :raises `WouldBlock`: if this would have to wait inside an observer
    /// :raises `WiringError`: if only the owner of the route may publish on it, or the graph is closed
    #[pyo3(signature = (r, value, **envelope), text_signature = "($self, r, value, **envelope)")]
    fn publish(
        &self,
        r: &Bound<'_, RouteBase>,
        value: &Bound<'_, PyAny>,
        envelope: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<Py<Event>> {
        self.publish_one(r, value, Full::Wait, envelope, false)
    }

    /// Publish a value like `publish`, but never wait.
    ///
    /// :raises `WouldBlock`: if there is no room; nothing was published
    #[pyo3(signature = (r, value, **envelope), text_signature = "($self, r, value, **envelope)")]
    fn try_publish(
        &self,
        r: &Bound<'_, RouteBase>,
        value: &Bound<'_, PyAny>,
        envelope: Option<&Bound<'_, PyDict>>,
    ) -> PyResult<Py<Event>> {
        self.publish_one(r, value, Full::Raise, envelope, false)
    }

    /// Return the newest retained event of a route, or None if there is none.
    ///
    /// >>> graph.latest(celsius) is None
    /// True
    fn latest(&self, py: Python<'_>, r: &Bound<'_, RouteBase>) -> PyResult<Option<Event>> {
        let index = self.index(py, r)?;
        let mut state = self.state();
        if state.engine.begins() {
            drop(state);
            self.begin(py)?;
            state = self.state();
        }
        let found = state.engine.latest(index).cloned();
        drop(state);
        Ok(found.map(|inner| self.retained_event(r, inner)))
    }

    /// Run the operators whose deadline has passed. Call this after you move a clock that you gave to the graph.
    ///
    /// Returns the time of the next deadline in ns of that clock, or None if no operator waits for time.
    fn advance(&self, py: Python<'_>) -> PyResult<Option<i64>> {
        let now = self.clock.now(py)?;
        let mut state = self.unpaused(py)?;
        state.engine.read_clocks(now);
        state.engine.advance(now.steady);
        let callbacks = state.let_go(&self.held);
        drop(state);
        drop(callbacks);
        self.run(py)?;
        let deadline = self.state().engine.deadline();
        self.ring_at(py, deadline.unwrap_or(i64::MAX))?;
        Ok(deadline)
    }

    /// Detach everything and refuse new events. Idempotent.
    fn close(&self, py: Python<'_>) -> PyResult<()> {
        let mut state = self.state();
        state.engine.close();
        let edges: Vec<u32> = state.engine.edges().iter().map(|(id, _)| *id).collect();
        let nodes = state.engine.describe().into_iter().map(|node| node.id);
        let all: Vec<u32> = nodes.chain(edges).collect();
        // Those of an interrupted step. Their tracebacks refer to this graph, and the collector does not see them.
        let exceptions = std::mem::take(&mut state.exceptions);
        drop(state);
        drop(exceptions);
        self.wakeup.close();
        self.take_off(py, &all)
    }
}
