//! Filters, renumbers and taints the encoded results of a pipeline that replays its inputs.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use meshfold_core::event::{Event, ParentRange, Tag};
use meshfold_core::registry::STATE_PARTIAL;
use meshfold_core::{batch, taint};
use pyo3::prelude::*;

use crate::convert::taint_bits;
use crate::event_lists::invalid;

/// Consecutive events that are published: the first and the last number in the graph, and the first published number.
type Run = (u64, u64, u64);

fn decode(py: Python<'_>, meta: &[u8], payload: Option<&[u8]>) -> PyResult<Vec<Event>> {
    let none = Tag::default();
    batch::decode(meta, payload, none, none, none).map_err(|_| invalid(py))
}

/// Return the published number of `first`, if the events up to `last` are in one of the sorted runs.
fn published(runs: Option<&Vec<Run>>, first: u64, last: u64) -> Option<u64> {
    let runs = runs?;
    let &(from, _, number) = runs.get(runs.partition_point(|run| run.1 < last))?;
    Some(number + first.checked_sub(from)?)
}

/// Return the first and the last number of each run of events whose time is at least `since_ns`, and before `until_ns`.
///
/// * `omitted`: the numbers of events that are in no run
#[pyfunction]
#[pyo3(signature = (meta, since_ns, until_ns = None, omitted = HashSet::new()))]
pub(crate) fn runs_since(
    py: Python<'_>,
    meta: &[u8],
    since_ns: i64,
    until_ns: Option<i64>,
    omitted: HashSet<u64>,
) -> PyResult<Vec<(u64, u64)>> {
    let (mut runs, mut is_in_run) = (Vec::<(u64, u64)>::new(), false);
    for event in decode(py, meta, None)? {
        let is_in_range = event.time >= since_ns && until_ns.is_none_or(|until| event.time < until);
        let passes = is_in_range && !omitted.contains(&event.seq);
        match runs.last_mut() {
            Some(run) if passes && is_in_run => run.1 = event.seq,
            _ => runs.extend(passes.then_some((event.seq, event.seq))),
        }
        is_in_run = passes;
    }
    Ok(runs)
}

/// Return the two sections of a batch with only the events in the runs of its route, under their published numbers.
///
/// Parents in `runs` that have the first of the `incarnations` get the second, and their published numbers.
#[pyfunction]
pub(crate) fn renumber_batch(
    py: Python<'_>,
    meta: &[u8],
    payload: &[u8],
    route: Tag,
    incarnations: (Tag, Tag),
    runs: BTreeMap<Tag, Vec<Run>>,
) -> PyResult<(Vec<u8>, Vec<u8>)> {
    let translate = |parent: &ParentRange| match published(
        runs.get(&parent.route),
        parent.first,
        parent.last,
    ) {
        Some(first) if parent.incarnation == incarnations.0 => ParentRange {
            incarnation: incarnations.1,
            first,
            last: first + (parent.last - parent.first),
            ..*parent
        },
        _ => *parent,
    };
    let renumber = |mut event: Event| {
        event.seq = published(runs.get(&route), event.seq, event.seq)?;
        // No span was recorded under its new id.
        event.sampled = false;
        let parents: Vec<_> = event.parents.iter().map(translate).collect();
        event.extra_mut().parents = parents.into();
        Some(Arc::new(event))
    };
    let events = decode(py, meta, Some(payload))?.into_iter();
    Ok(batch::encode(
        &events.filter_map(renumber).collect::<Vec<_>>(),
        batch::level_of(meta),
    ))
}

/// Return the index of the first event of a batch that is tainted `STATE_PARTIAL`, and whose time is at most `until_ns`.
#[pyfunction]
pub(crate) fn first_partial(py: Python<'_>, meta: &[u8], until_ns: i64) -> PyResult<Option<usize>> {
    let mut first = None;
    let visit = |row: batch::scan::Row<'_>| {
        if row.taints & STATE_PARTIAL != 0 && row.time <= until_ns {
            first.get_or_insert(row.index);
        }
    };
    batch::scan::each(meta, visit).map_err(|_| invalid(py))?;
    Ok(first)
}

/// Add taints to the events in the metadata section of a batch whose time is at most `until_ns`.
#[pyfunction]
pub(crate) fn taint_batch(
    meta: &[u8],
    taints: &Bound<'_, PyAny>,
    until_ns: i64,
) -> PyResult<Vec<u8>> {
    let bits = taint_bits(taints.py(), taints)?;
    let add_taints = |event: &mut Event| {
        if event.time <= until_ns {
            event.taints = taint::join(event.taints, bits);
        }
    };
    batch::edit_meta(meta, add_taints).map_err(|_| invalid(taints.py()))
}

/// Make some events of a metadata section provisional, and taint others `STATE_PARTIAL`. Both are given by number.
#[pyfunction]
pub(crate) fn hold_back_batch(
    py: Python<'_>,
    meta: &[u8],
    provisional: HashSet<u64>,
    partial: HashSet<u64>,
) -> PyResult<Vec<u8>> {
    let hold_back = |event: &mut Event| {
        if provisional.contains(&event.seq) {
            event.extra_mut().is_provisional = true;
        } else if partial.contains(&event.seq) {
            event.taints = taint::join(event.taints, STATE_PARTIAL);
        }
    };
    batch::edit_meta(meta, hold_back).map_err(|_| invalid(py))
}

/// Turn some additions of a metadata section, by number, into the final updates of provisional results.
#[pyfunction]
pub(crate) fn finalize_batch(
    py: Python<'_>,
    meta: &[u8],
    provisional: BTreeMap<u64, PyRef<'_, crate::event::Event>>,
    keeps_origins: bool,
) -> PyResult<Vec<u8>> {
    let finalize = |event: &mut Event| {
        if let Some(stored) = provisional.get(&event.seq) {
            let extra = event.extra_mut();
            extra.revision = None;
            if keeps_origins {
                extra.origin = stored.inner.origin.clone();
            }
            extra.result = stored.inner.result;
        }
    };
    batch::edit_meta(meta, finalize).map_err(|_| invalid(py))
}
