//! What a repair needs of the live graph, of its stages, and of the graph in which it recomputes results.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::collections::{HashMap, HashSet};
use std::sync::Mutex;

use meshfold_core::batch;
use meshfold_core::event::Tag;
use meshfold_core::gap::Scope;
use meshfold_core::operator::batch_run::BATCH_PRODUCER;
use meshfold_core::operator::invalid::FinalTimes;
use meshfold_core::operator::reach::{Bounds, Memory, Order, Reach};
use meshfold_core::operator::traits::Traits;
use meshfold_core::origin::{DERIVED, OriginId, STAND_IN, STORE, SUCCESSOR};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

use crate::event::Event;
use crate::event_lists::invalid;
use crate::event_time::act;
use crate::graph::{GraphBase, locked};
use crate::reports::Gap;
use crate::route::RouteBase;

/// `key` with a full key, `device` with its name, or `all`.
pub(crate) type Keys = (String, Option<String>);
/// `FinalTimes`: that of the keys which are not listed, and by full key.
pub(crate) type Times = (i64, HashMap<Option<String>, i64>);

pub(crate) fn times_of(times: FinalTimes) -> Times {
    let listed = times.keys.into_iter();
    let listed = listed.map(|(key, time)| (key.as_deref().map(Into::into), time));
    (times.others, listed.collect())
}

pub(crate) fn scope_of(keys: &Keys) -> PyResult<Scope> {
    match (keys.0.as_str(), keys.1.as_deref()) {
        ("key", key) => Ok(Scope::Key(key.map(Into::into))),
        ("device", Some(device)) => Ok(Scope::Device(device.into())),
        ("all", _) => Ok(Scope::All),
        _ => Err(PyValueError::new_err(
            "the scope is key, all, or device with a name",
        )),
    }
}

fn keys_of(scope: &Scope) -> Keys {
    match scope {
        Scope::Key(key) => ("key".into(), key.as_deref().map(Into::into)),
        Scope::Device(device) => ("device".into(), Some(device.to_string())),
        Scope::Writer | Scope::All => ("all".into(), None),
    }
}

/// Repair these outputs from now on. Their late items are invalidations instead of gaps.
#[pyfunction]
pub(crate) fn set_repaired_outputs(
    py: Python<'_>,
    graph: &GraphBase,
    routes: Vec<Bound<'_, RouteBase>>,
) -> PyResult<()> {
    let routes = routes.iter().map(|route| graph.index(py, route));
    let routes = routes.collect::<PyResult<_>>()?;
    graph.state().engine.set_repaired_outputs(routes);
    Ok(())
}

/// Return the invalidations since the last call, each with the tag of its output and the producer that has caused it.
#[pyfunction]
pub(crate) fn take_invalid(graph: &GraphBase) -> Vec<(Tag, Tag, Gap)> {
    let all = graph.state().engine.take_invalid().into_iter();
    all.map(|(tag, gap)| (tag, gap.root, Gap(gap))).collect()
}

/// Return up to which time the results of some keys are final: for those that are not listed, and by full key.
#[pyfunction]
pub(crate) fn final_times(
    graph: &GraphBase,
    output: &Bound<'_, RouteBase>,
    keys: Keys,
) -> PyResult<Times> {
    let (route, scope) = (graph.index(output.py(), output)?, scope_of(&keys)?);
    Ok(times_of(graph.state().engine.final_times(route, &scope)))
}

/// Return a number for each origin that a result names, and whether it has waited for further ones that have ended.
#[pyfunction]
pub(crate) fn result_origins(result: &Event) -> (Vec<u64>, bool) {
    let origin = &result.inner.origin;
    if !origin.has(DERIVED) || origin.has(STAND_IN) {
        return (Vec::new(), true);
    }
    // Whether it has also waited for unread events depends on when it was computed.
    let routes = result.inner.parents.iter().map(|parent| parent.route);
    let unread = routes.map(|route| OriginId::remote(route, STORE, 0).in_output().source);
    let unread: HashSet<_> = unread.collect();
    let writers = origin.ids().filter(|id| !unread.contains(&id.source));
    let numbers = writers.map(|id| id.source ^ id.name);
    (numbers.collect(), origin.has(SUCCESSOR))
}

/// Let the windows of an output begin after these times of their full keys. Returns those that are within a window.
#[pyfunction]
pub(crate) fn cut_windows(
    graph: &GraphBase,
    output: &Bound<'_, RouteBase>,
    cuts: HashMap<Option<String>, i64>,
) -> PyResult<HashMap<Option<String>, i64>> {
    let route = graph.index(output.py(), output)?;
    let cuts = cuts.into_iter().map(|(key, ns)| (key.map(Into::into), ns));
    let kept = graph.state().engine.cut_windows(route, &cuts.collect());
    let kept = kept.into_iter();
    Ok(kept
        .map(|(key, ns)| (key.as_deref().map(Into::into), ns))
        .collect())
}

/// Apply revisions of a route to the lookups whose table it is.
#[pyfunction]
pub(crate) fn correct_table(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    events: Vec<PyRef<'_, Event>>,
) -> PyResult<()> {
    let route = graph.index(r.py(), r)?;
    let events: Vec<_> = events.iter().map(|event| event.inner.clone()).collect();
    act(r.py(), graph, |engine| {
        engine.correct_table(route, &events.iter().collect::<Vec<_>>());
    })
}

/// Make this a graph that recomputes the results up to a time. Returns the producer and the route tag of its one origin.
#[pyfunction]
pub(crate) fn begin_batch_run(py: Python<'_>, graph: &GraphBase, until_ns: i64) -> PyResult<Tag> {
    act(py, graph, |engine| engine.begin_batch_run(until_ns))?;
    Ok(BATCH_PRODUCER)
}

/// The fields of `Observed`.
type ObservedRow = (Option<String>, usize, Vec<i64>, i64);

/// Return what a stage has seen in a batch run.
#[pyfunction]
pub(crate) fn observed_items(graph: &GraphBase, operator: u32, stage: usize) -> Vec<ObservedRow> {
    let all = graph.state().engine.observed((operator, stage)).into_iter();
    all.map(|it| {
        (
            it.key.as_deref().map(Into::into),
            it.count,
            it.times,
            it.last,
        )
    })
    .collect()
}

/// The former and the new full key of items.
type KeyPair = (Option<String>, Option<String>);

/// See `KeyWriters::keys_of`.
#[pyfunction]
pub(crate) fn regrouped_keys(
    graph: &GraphBase,
    place: (u32, usize),
    keys: Keys,
    producer: Option<Tag>,
    times: (i64, i64),
) -> PyResult<Option<Vec<KeyPair>>> {
    let (scope, mut state) = (scope_of(&keys)?, graph.state());
    let found =
        (state.engine.key_writers(place)).and_then(|it| it.keys_of(&scope, producer, times));
    let text = |key: Option<std::sync::Arc<str>>| key.as_deref().map(String::from);
    Ok(found.map(|all| {
        all.into_iter()
            .map(|(former, key)| (text(former), text(key)))
            .collect()
    }))
}

/// Give a `key_by` of a batch run what that of the live graph knows of its writers.
#[pyfunction]
pub(crate) fn inherit_key_writers(
    graph: &GraphBase,
    place: (u32, usize),
    live: &GraphBase,
    live_place: (u32, usize),
) {
    let formers = (live.state().engine.key_writers(live_place)).map(|it| it.formers());
    if let Some(own) = graph.state().engine.key_writers(place) {
        own.inherit(formers.unwrap_or_default());
    }
}

/// See `Operator::findings`.
#[pyfunction]
pub(crate) fn findings_of(graph: &GraphBase, place: (u32, usize)) -> PyResult<Vec<u8>> {
    (graph.state().engine.findings(place)).map_err(|error| PyValueError::new_err(error.0))
}

/// See `Operator::expect_findings`.
#[pyfunction]
pub(crate) fn expect_findings(graph: &GraphBase, place: (u32, usize)) {
    graph.state().engine.expect_findings(place);
}

/// See `Operator::take_findings`.
#[pyfunction]
pub(crate) fn take_findings(
    py: Python<'_>,
    graph: &GraphBase,
    place: (u32, usize),
    findings: &[u8],
) -> PyResult<bool> {
    act(py, graph, |engine| engine.take_findings(place, findings))?
        .map_err(|error| PyValueError::new_err(error.0))
}

/// Apply `Announcer::withhold` to the results in a metadata section. Those that are held back are given by number.
#[pyfunction]
pub(crate) fn withhold_times(
    graph: &GraphBase,
    output: &Bound<'_, RouteBase>,
    meta: &[u8],
    held_back: HashSet<u64>,
) -> PyResult<Vec<u8>> {
    let (route, mut state) = (graph.index(output.py(), output)?, graph.state());
    let Some(announcer) = state.engine.announcer_of(route) else {
        return Ok(meta.to_vec());
    };
    let edited = batch::edit_meta(meta, |it| {
        announcer.withhold(it, held_back.contains(&it.seq));
    });
    edited.map_err(|_| invalid(output.py()))
}

/// Return those of the events of a batch run for which a stage has failed since the last call, with the reasons.
#[pyfunction]
pub(crate) fn take_batch_failures<'py>(
    graph: &GraphBase,
    events: Vec<Bound<'py, Event>>,
) -> Vec<(Bound<'py, Event>, String)> {
    let failures = graph.state().engine.take_batch_failures().into_iter();
    let mut failures: HashMap<_, _> = failures.rev().collect();
    let events = events.into_iter();
    let with_reason = |event: Bound<'py, Event>| {
        let why = failures.remove(&event.get().inner.id())?;
        Some((event, why))
    };
    events.filter_map(with_reason).collect()
}

/// The reach of an installed stage. See `meshfold_core::operator::reach`.
#[pyclass(frozen, module = "meshfold_native")]
#[allow(clippy::struct_excessive_bools, reason = "they are independent")]
pub(crate) struct StageReach {
    traits: Mutex<Traits>,
    #[pyo3(get)]
    kind: &'static str,
    #[pyo3(get)]
    memory: &'static str,
    #[pyo3(get)]
    memory_ns: i64,
    #[pyo3(get)]
    order: &'static str,
    #[pyo3(get)]
    needs_order: bool,
    #[pyo3(get)]
    running: usize,
    #[pyo3(get)]
    retimes: bool,
    #[pyo3(get)]
    has_side_results: bool,
    #[pyo3(get)]
    looks_up_own_key: bool,
    #[pyo3(get)]
    tracks_writers: bool,
    /// The names of the ports that have data.
    #[pyo3(get)]
    ports: Vec<&'static str>,
}

impl StageReach {
    fn with_bounds<T>(&self, apply: impl FnOnce(&Bounds) -> T) -> Option<T> {
        match &locked(&self.traits).reach {
            Reach::Bounded(bounds) => Some(apply(bounds)),
            Reach::Unbounded | Reach::Closed => None,
        }
    }
}

#[pymethods]
impl StageReach {
    #[new]
    fn new(graph: &GraphBase, operator: u32, stage: usize) -> PyResult<Self> {
        let traits = graph.state().engine.traits_of((operator, stage)).cloned();
        let traits = traits.ok_or_else(|| PyValueError::new_err("there is no such stage"))?;
        let (kind, bounds) = match &traits.reach {
            Reach::Unbounded => ("unbounded", None),
            Reach::Closed => ("closed", None),
            Reach::Bounded(bounds) => ("bounded", Some(bounds)),
        };
        let own = bounds.map_or(Memory::Nothing, |it| it.memory);
        let (memory, memory_ns) = match own {
            Memory::Nothing => ("nothing", 0),
            Memory::All => ("all", 0),
            Memory::UntilPause { ns } => ("pause", ns),
            Memory::Neighbours {
                has_values,
                silence,
            } => (if has_values { "values" } else { "presence" }, silence),
            Memory::Versions { waits, .. } => (if waits { "all_versions" } else { "versions" }, 0),
        };
        let ports = traits.ports.iter().copied();
        Ok(Self {
            kind,
            memory,
            memory_ns,
            order: match bounds.map_or(Order::Any, |it| it.order) {
                Order::Kept => "kept",
                Order::ByKey => "by_key",
                Order::Any => "any",
            },
            needs_order: bounds.is_some_and(|it| it.needs_order),
            running: bounds.map_or(0, |it| it.running),
            retimes: traits.retimes(),
            tracks_writers: traits.tracks_writers,
            has_side_results: traits.has_side_results,
            looks_up_own_key: matches!(own, Memory::Versions { by_own_key, .. } if by_own_key),
            ports: (ports.take(bounds.map_or(usize::MAX, |it| it.ports))).collect(),
            traits: Mutex::new(traits),
        })
    }

    fn affects(&self, since_ns: i64, until_ns: i64) -> (i64, i64) {
        let bounded = self.with_bounds(|it| it.affects(since_ns, until_ns));
        let lookahead = locked(&self.traits).lookahead();
        bounded.unwrap_or((since_ns.saturating_sub(lookahead), i64::MAX))
    }

    fn needs(&self, since_ns: i64, until_ns: i64) -> (i64, i64) {
        let bounded = self.with_bounds(|it| it.needs(since_ns, until_ns));
        bounded.unwrap_or((i64::MIN, until_ns))
    }

    fn keys_behind(&self, port: usize, keys: Keys) -> PyResult<Keys> {
        let scope = locked(&self.traits).keys_behind(port, &scope_of(&keys)?);
        Ok(keys_of(&scope))
    }

    fn keys_before(&self, port: usize, keys: Keys) -> PyResult<Keys> {
        let scope = locked(&self.traits).keys_before(port, &scope_of(&keys)?);
        Ok(keys_of(&scope))
    }
}
