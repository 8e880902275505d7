//! What a repair does with the stages that have running state. See `meshfold_core::operator::running`.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::collections::{BTreeSet, HashMap};

use meshfold_core::key::FullKey;
use meshfold_core::operator::invalid::{FinalTimes, StagePlace};
use pyo3::prelude::*;

use crate::event_time::act;
use crate::graph::GraphBase;
use crate::repairs::{Keys, Times, scope_of, times_of};

/// The fields of `Head`.
type HeadRow = (Option<String>, i64, i64, i64, u32, bool);
/// By full key: the times of its first and last item.
type TailTimes = HashMap<Option<String>, (i64, i64)>;
/// A stage of a graph.
type Located<'py> = (PyRef<'py, GraphBase>, StagePlace);

fn full_keys(keys: Vec<Option<String>>) -> impl Iterator<Item = FullKey> {
    keys.into_iter().map(|key| key.map(Into::into))
}

/// Say that no repair can read the input which was stored up to a time, and whether an edit is the reason.
#[pyfunction]
#[pyo3(signature = (graph, stored_ns, *, is_edit))]
pub(crate) fn set_repair_edge(graph: &GraphBase, stored_ns: i64, is_edit: bool) {
    graph.state().engine.set_repair_edge(stored_ns, is_edit);
}

/// Return whether several writers have sent a stage items of one key at about the same time. None before its first item.
#[pyfunction]
pub(crate) fn has_mixed_writers(graph: &GraphBase, stage: StagePlace) -> Option<bool> {
    graph.state().engine.has_mixed_writers(stage)
}

/// Begin the repair of some keys. Returns the fields of `Listed`, and what is final.
#[pyfunction]
pub(crate) fn begin_tail(
    graph: &GraphBase,
    stage: StagePlace,
    keys: Keys,
) -> PyResult<(Vec<HeadRow>, i64, i64, Times)> {
    let (listed, complete) = graph.state().engine.begin_tail(stage, &scope_of(&keys)?);
    let rows = listed.heads.into_iter().map(|it| {
        let key = it.key.as_deref().map(Into::into);
        (
            key,
            it.times.0,
            it.times.1,
            it.fired,
            it.items,
            it.is_repairable,
        )
    });
    Ok((
        rows.collect(),
        listed.others,
        listed.others_fired,
        times_of(complete),
    ))
}

/// End that repair.
#[pyfunction]
pub(crate) fn end_tail(graph: &GraphBase, stage: StagePlace) {
    graph.state().engine.end_tail(stage);
}

/// In a batch run, have a stage ignore the items and the timers after these times.
#[pyfunction]
pub(crate) fn cut_running(graph: &GraphBase, stage: StagePlace, items: Times, timers: Times) {
    let [items, timers] = [items, timers].map(|(others, keys)| {
        let keys = keys.into_iter().map(|(key, ns)| (key.map(Into::into), ns));
        let keys = keys.collect();
        FinalTimes { others, keys }
    });
    graph.state().engine.cut_running(stage, items, timers);
}

/// Give the stage of a batch run the items of some keys that the live one has had since `begin_tail`. None if it cannot.
#[pyfunction]
pub(crate) fn feed_tail(
    py: Python<'_>,
    run: Located<'_>,
    live: Located<'_>,
    keys: Vec<Option<String>>,
) -> PyResult<Option<TailTimes>> {
    let ((run, stage), (live, live_stage)) = (run, live);
    let keys: BTreeSet<_> = full_keys(keys).collect();
    let times = act(py, &run, |engine| {
        let live = (&mut live.state().engine, live_stage);
        engine.feed_tail(stage, live, &keys)
    })?;
    act(py, &run, |engine| engine.end_timers(stage))?;
    let as_text = |(key, times): (FullKey, _)| (key.as_deref().map(Into::into), times);
    Ok(times.map(|times| times.into_iter().map(as_text).collect()))
}

/// Replace the states of some keys in the live graph by those of a batch run.
#[pyfunction]
pub(crate) fn copy_keys(
    py: Python<'_>,
    run: Located<'_>,
    live: Located<'_>,
    keys: Vec<Option<String>>,
) -> PyResult<()> {
    let ((run, stage), (live, live_stage)) = (run, live);
    let keys: Vec<_> = full_keys(keys).collect();
    act(py, &live, |engine| {
        engine.copy_keys(live_stage, (&mut run.state().engine, stage), &keys);
    })
}

/// Tell a stage, and the later ones, that the state of some keys lacks input between two times.
#[pyfunction]
pub(crate) fn taint_running(
    py: Python<'_>,
    graph: &GraphBase,
    stage: StagePlace,
    keys: Keys,
    times: (i64, i64),
) -> PyResult<()> {
    let scope = scope_of(&keys)?;
    act(py, graph, |engine| {
        engine.taint_running(stage, scope, times);
    })
}
