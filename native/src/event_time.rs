//! What the stages on event time learn besides their events, and what they report.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::num::NonZeroU16;

use meshfold_core::batch;
use meshfold_core::engine::Engine;
use meshfold_core::event::{Event as Inner, Tag};
use meshfold_core::origin::{ANY_SOURCE, BOUNDED, BY_DEVICE, BY_KEY, EXPLICIT, NONE, OriginId};
use meshfold_core::progress::{News, Progress, Report};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyDict;

use crate::errors::error;
use crate::event::Event;
use crate::event_lists::invalid;
use crate::graph::GraphBase;
use crate::reports::Gap;
use crate::route::RouteBase;

/// Act on the engine between turns, at the present time.
pub(crate) fn act<T>(
    py: Python<'_>,
    graph: &GraphBase,
    on: impl FnOnce(&mut Engine) -> T,
) -> PyResult<T> {
    graph.between_turns(py, || {
        let now = graph.clock.now(py)?;
        let engine = &mut graph.state().engine;
        engine.read_clocks(now);
        Ok(on(engine))
    })
}

/// Return the report that all origins of a producer on a route have ended, and which producers continue its work.
#[pyfunction]
#[pyo3(signature = (successors = Vec::new()))]
pub(crate) fn end_report(successors: Vec<Tag>) -> Vec<u8> {
    Report::of_handover(&successors).encode()
}

/// Return a report of the progress that the events of a batch imply, for a reader that does not get them all.
#[pyfunction]
pub(crate) fn events_report(events: Vec<PyRef<'_, Event>>, stored_ns: i64) -> Vec<u8> {
    Report::of_events(events.iter().map(|event| &event.inner), stored_ns).encode()
}

/// Return the metadata section of a batch whose events have these origins.
///
/// * `kind`: what is an origin: the `writer`, each `device`, each full `key`, or `none`
/// * `published_ns`, `bounded`: see `Origin::published` and `BOUNDED`
/// * `names`: the name of each event's origin, or 0 where `kind` applies
/// * `explicit`: the numbers of the events that do not advance their origins. They need format level 5
#[pyfunction]
#[pyo3(signature = (meta, kind, *, source = 0, published_ns = 0, bounded = false, names = None, explicit = None))]
#[expect(clippy::too_many_arguments, reason = "they are keywords in Python")]
pub(crate) fn set_batch_origins(
    py: Python<'_>,
    meta: &[u8],
    kind: &str,
    source: u64,
    published_ns: i64,
    bounded: bool,
    names: Option<Vec<u64>>,
    explicit: Option<std::collections::HashSet<u64>>,
) -> PyResult<Vec<u8>> {
    let flag = match kind {
        "writer" => 0,
        "device" => BY_DEVICE,
        "key" => BY_KEY,
        "none" => NONE,
        _ => return Err(PyValueError::new_err("kind is writer, device, key or none")),
    };
    let (expected, mut count) = (names.as_ref().map(Vec::len), 0);
    let mut names = names.into_iter().flatten();
    let set_origin = |event: &mut Inner| {
        count += 1;
        let has_device = meshfold_core::key::device(event.key.as_deref()).is_some();
        let is_explicit = explicit.as_ref().is_some_and(|it| it.contains(&event.seq));
        let origin = &mut event.extra_mut().origin;
        // The result of an operator has the origin of its input.
        if origin.id == OriginId::default() {
            (origin.id.source, origin.id.name) = (source, names.next().unwrap_or(0));
        }
        origin.flags &= !BY_DEVICE;
        origin.flags |= if flag == BY_DEVICE && !has_device {
            0
        } else {
            flag
        };
        origin.flags |= if bounded { BOUNDED } else { 0 };
        origin.flags |= if is_explicit { EXPLICIT } else { 0 };
        origin.published = published_ns;
    };
    let meta = batch::edit_meta(meta, set_origin).map_err(|_| invalid(py))?;
    if source == ANY_SOURCE || expected.is_some_and(|named| named != count) {
        return Err(PyValueError::new_err(
            "the source is reserved, or the names do not match the events",
        ));
    }
    Ok(meta)
}

/// Return whether the graph has published events with times of their own on a route since the last call.
#[pyfunction]
pub(crate) fn take_given_times(graph: &GraphBase, r: &Bound<'_, RouteBase>) -> PyResult<bool> {
    let route = graph.index(r.py(), r)?;
    Ok(graph.state().engine.take_given_times(route))
}

/// Whether `push_progress` has an effect for a route.
#[pyfunction]
pub(crate) fn wants_progress(graph: &GraphBase, r: &Bound<'_, RouteBase>) -> PyResult<bool> {
    let route = graph.index(r.py(), r)?;
    Ok(graph.state().engine.wants_progress(route))
}

/// Deliver a progress report of a producer to the readers of a route. If `r` has placeholders, `route_tag` and `device`
/// are those of the match.
#[pyfunction]
#[pyo3(signature = (graph, r, data, producer, route_tag, device = None))]
pub(crate) fn push_progress(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    data: &[u8],
    producer: Tag,
    route_tag: Tag,
    device: Option<&str>,
) -> PyResult<()> {
    let py = r.py();
    let route = graph.index(py, r)?;
    let all = Report::decode(data, (route_tag, producer), device).ok_or_else(|| {
        let what = "the bytes are not a valid progress report";
        error(py, "DecodeError", what, "", ("reason", "batch"))
    })?;
    act(py, graph, |engine| engine.push_progress(route, &all))
}

/// Deliver a gap of a rebuilt state to the readers of a route, or only to one operator. Its keys get the `device`.
///
/// * `source`: its writer, in this graph
#[pyfunction]
pub(crate) fn push_rebuild_gap(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    operator: Option<u32>,
    gap: &Gap,
    source: u64,
    device: Option<&str>,
) -> PyResult<()> {
    let py = r.py();
    let route = graph.index(py, r)?;
    let mut news = News::Gap(gap.0.clone());
    if let Some(device) = device {
        news.set_device(device);
    }
    let origin = OriginId {
        source,
        ..OriginId::default()
    };
    let progress = Progress {
        origin,
        epoch: 0,
        news,
    };
    act(py, graph, |engine| {
        engine.push_rebuild_gap(route, operator, &progress);
    })
}

/// Tell the readers of a live route that a producer's events before the number `seq` have not all arrived.
#[pyfunction]
pub(crate) fn push_live_loss(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    producer: Tag,
    route_tag: Tag,
    seq: u64,
) -> PyResult<()> {
    let route = graph.index(r.py(), r)?;
    let writer = OriginId::remote(route_tag, producer, 0).writer();
    act(r.py(), graph, |engine| {
        engine.push_live_loss(route, writer.with_source(ANY_SOURCE), seq);
    })
}

/// Set `Announcer::rebuilt_since`.
#[pyfunction]
pub(crate) fn set_rebuilt_since(graph: &GraphBase, number: u32, since_ns: Option<i64>) {
    if let Some((announcer, _)) = graph.state().engine.announcer(number) {
        announcer.rebuilt_since = since_ns;
    }
}

/// Return a progress report of a producer whose events from `since_ns` on are superseded.
#[pyfunction]
pub(crate) fn limit_report(
    py: Python<'_>,
    data: &[u8],
    since_ns: i64,
    stored_ns: i64,
) -> PyResult<Vec<u8>> {
    Report::limit(data, since_ns, stored_ns).ok_or_else(|| invalid(py))
}

/// Say when the next events and reports were stored. None: they are live.
#[pyfunction]
pub(crate) fn set_storage_time(
    py: Python<'_>,
    graph: &GraphBase,
    time_ns: Option<i64>,
) -> PyResult<()> {
    act(py, graph, |engine| engine.set_storage_time(time_ns))
}

/// Like `set_storage_time`, for events that come without their progress reports.
#[pyfunction]
pub(crate) fn set_replay_time(
    py: Python<'_>,
    graph: &GraphBase,
    time_ns: Option<i64>,
) -> PyResult<()> {
    act(py, graph, |engine| engine.set_replay_time(time_ns))
}

/// Install the operator that collects the progress of a route's origins for its reports, and return its number.
///
/// * `stages`: a hash of what the names of the origins depend on. With another one, it does not get the saved state
/// * `epoch`: see `Origin::epoch`
#[pyfunction]
pub(crate) fn install_announcer(
    graph: &GraphBase,
    r: Bound<'_, RouteBase>,
    stages: u32,
    epoch: NonZeroU16,
) -> PyResult<u32> {
    let (py, name) = (r.py(), format!("announcer {stages} of {}", r.get().text));
    let spec = serde_json::json!({
        "name": name,
        "label": "announcer",
        "stages": [{"kind": "announcer"}],
        "inputs": [{"route": 0}],
    });
    let route = graph.index(py, &r)?;
    let number = graph.install_node(py, &spec.to_string(), &[r], Vec::new(), None)?;
    graph.state().engine.set_epoch(route, epoch.get());
    Ok(number)
}

/// Return how long after its previous report the next one of an announcer is due, ns. None if it has nothing to report.
#[pyfunction]
pub(crate) fn progress_interval(graph: &GraphBase, number: u32) -> Option<i64> {
    graph.state().engine.announcer(number)?.0.interval()
}

/// Return the reports of an announcer that come before the events since the last call, and those that come after them.
///
/// * `devices`: by tag, the device of each match of an input with placeholders
/// * `is_held`: see `Announcer::take_without_progress`
#[pyfunction]
#[pyo3(signature = (graph, number, siblings, resets=false, devices=None, is_held=false))]
pub(crate) fn take_progress(
    graph: &GraphBase,
    number: u32,
    siblings: Vec<Tag>,
    resets: bool,
    devices: Option<&Bound<'_, PyDict>>,
    is_held: bool,
) -> (Vec<Vec<u8>>, Vec<Vec<u8>>) {
    let device_of = |route: Tag| {
        let device = devices?.get_item(route).ok()??;
        Some(device.extract::<String>().ok()?.into())
    };
    let mut state = graph.state();
    let announcer = state.engine.announcer(number);
    let reports = announcer.map(|(announcer, epoch)| {
        if is_held {
            announcer.take_without_progress(epoch, &device_of)
        } else {
            announcer.take(epoch, &siblings, resets, &device_of)
        }
    });
    reports.unwrap_or_default().into()
}

/// The route tag, the producer, the producer at the start of the chain, the key, the time of the last advance, whether it has
/// published, the age, and whether it holds back keys that it has never written.
type WaitingRow = (Tag, Tag, Tag, Option<String>, i64, bool, Option<i64>, bool);

/// Return the origins that results have waited for since more than `idle`.
#[pyfunction]
pub(crate) fn waiting_origins(graph: &GraphBase, now_ns: i64) -> Vec<WaitingRow> {
    let waiting = graph.state().engine.waiting_for(now_ns).into_iter();
    let rows = waiting.map(|one| {
        let key = one.key.as_deref().map(str::to_owned);
        (
            one.id.route,
            one.id.producer,
            one.root,
            key,
            one.since,
            one.has_published,
            one.age,
            one.holds_others,
        )
    });
    rows.collect()
}

/// Return the gaps that have entered a graph or were found in it since the last call, with their route tags and producers.
#[pyfunction]
pub(crate) fn take_gaps(graph: &GraphBase) -> Vec<(Tag, Tag, Gap)> {
    let gaps = graph.state().engine.take_gaps().into_iter();
    let rows = gaps.map(|(writer, mut gap)| {
        // Ids are unique only within a source.
        gap.id ^= writer.source;
        (writer.route, writer.producer, Gap(gap))
    });
    rows.collect()
}

/// Give the lookups in a route stored versions of their table, ahead of a replay. Returns whether there are any lookups.
#[pyfunction]
pub(crate) fn preload_table(
    graph: &GraphBase,
    r: &Bound<'_, RouteBase>,
    events: Vec<PyRef<'_, Event>>,
) -> PyResult<bool> {
    let route = graph.index(r.py(), r)?;
    let events: Vec<_> = events.iter().map(|event| &event.inner).collect();
    Ok(graph.state().engine.preload_table(route, &events))
}

/// Let the gaps that end up to a time taint no further state.
#[pyfunction]
pub(crate) fn accept_gaps(graph: &GraphBase, until_ns: i64) {
    graph.state().engine.accept_gaps(until_ns);
}

/// Have the stage on event time with the largest state give up a part of it. Returns false if none can.
#[pyfunction]
pub(crate) fn shed_state(py: Python<'_>, graph: &GraphBase) -> PyResult<bool> {
    act(py, graph, Engine::shed)
}

/// Return the producer, the route tag and the kind of each fault that operators have seen after a steady time.
#[pyfunction]
pub(crate) fn producer_faults(graph: &GraphBase, since_ns: i64) -> Vec<(Tag, Tag, &'static str)> {
    let state = graph.state();
    let faults = state.engine.producer_faults().since(since_ns);
    faults
        .map(|(producer, route, fault)| (producer, route, fault.name()))
        .collect()
}

/// How often `end_input` empties a template that others wait for. In a cycle, it may never be empty.
const END_ROUNDS_MAX: usize = 1 << 20;

/// Tell each stage that its input has ended, after the stages before it have emitted what they held. `wait` returns
/// when the actors have processed that.
#[pyfunction]
pub(crate) fn end_input(
    py: Python<'_>,
    graph: &GraphBase,
    wait: &Bound<'_, PyAny>,
) -> PyResult<()> {
    let stages = graph.between_turns(py, || Ok(graph.state().engine.stages_from_upstream()))?;
    wait.call0()?;
    for (id, stage) in stages {
        let results = || Ok(graph.state().engine.results_before_room(id, stage));
        for _ in 0..END_ROUNDS_MAX {
            let before = graph.between_turns(py, results)?;
            act(py, graph, |engine| engine.end_input(id, stage))?;
            wait.call0()?;
            if before.is_none() || graph.between_turns(py, results)? == before {
                break;
            }
        }
    }
    Ok(())
}
