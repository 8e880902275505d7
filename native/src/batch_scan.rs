//! Summarizes and filters the metadata section of a batch, without creating its events.

use std::borrow::Cow;
use std::collections::HashMap;

use meshfold_core::batch::scan;
use pyo3::prelude::*;

use crate::event_lists::invalid;

/// Return the first, last, lowest and highest event time.
#[pyfunction]
pub(crate) fn batch_times(py: Python<'_>, meta: &[u8]) -> PyResult<(i64, i64, i64, i64)> {
    let (mut first, mut last, mut min, mut max) = (None, 0, i64::MAX, i64::MIN);
    scan::each(meta, |row| {
        first.get_or_insert(row.time);
        (last, min, max) = (row.time, min.min(row.time), max.max(row.time));
    })
    .map_err(|_| invalid(py))?;
    Ok((first.unwrap_or(last), last, min, max))
}

/// Return at most `count` sorted intervals that contain all event times. They are divided at the largest gaps between
/// these, and only at gaps above `gap_ns`.
#[pyfunction]
pub(crate) fn batch_intervals(
    py: Python<'_>,
    meta: &[u8],
    gap_ns: u64,
    count: usize,
) -> PyResult<Vec<(i64, i64)>> {
    let mut times = Vec::new();
    scan::each(meta, |row| times.push(row.time)).map_err(|_| invalid(py))?;
    times.sort_unstable();
    let gap_before = |at: &usize| times[*at].abs_diff(times[at - 1]);
    let mut cuts: Vec<_> = (1..times.len())
        .filter(|at| gap_before(at) > gap_ns)
        .collect();
    cuts.sort_unstable_by_key(|at| (std::cmp::Reverse(gap_before(at)), *at));
    cuts.truncate(count.saturating_sub(1));
    cuts.extend([0, times.len()]);
    cuts.sort_unstable();
    let interval = |cut: &[usize]| (times[cut[0]], times[cut[1] - 1]);
    Ok(cuts.windows(2).map(interval).collect())
}

/// Return the lowest and the highest of the event times from `since_ns` on, and whether they ascend. None without any.
#[pyfunction]
pub(crate) fn batch_order(
    py: Python<'_>,
    meta: &[u8],
    since_ns: i64,
) -> PyResult<Option<(i64, i64, bool)>> {
    let (mut min, mut max, mut is_sorted) = (i64::MAX, i64::MIN, true);
    scan::each(meta, |row| {
        if row.time >= since_ns {
            is_sorted &= row.time >= max;
            (min, max) = (min.min(row.time), max.max(row.time));
        }
    })
    .map_err(|_| invalid(py))?;
    Ok((min <= max).then_some((min, max, is_sorted)))
}

/// Return the distinct full keys in order of appearance, and the index of the last event of each.
#[pyfunction]
#[allow(clippy::type_complexity, reason = "plain data for one batch")]
pub(crate) fn batch_keys<'a>(
    py: Python<'_>,
    meta: &'a [u8],
) -> PyResult<(Vec<Option<Cow<'a, str>>>, Vec<usize>)> {
    let (mut keys, mut indices) = (Vec::new(), Vec::new());
    let (mut slots, mut slot) = (HashMap::<Option<Cow<'a, str>>, usize>::new(), 0);
    scan::each(meta, |row| {
        // Keys usually repeat in the same order, which needs no hashing.
        slot = if slot + 1 < keys.len() { slot + 1 } else { 0 };
        if keys.get(slot) != Some(&row.key) {
            slot = *slots.entry(row.key).or_insert_with_key(|key| {
                keys.push(key.clone());
                indices.push(0);
                keys.len() - 1
            });
        }
        indices[slot] = row.index;
    })
    .map_err(|_| invalid(py))?;
    Ok((keys, indices))
}

/// The conditions of `filter_batch`: `since`, `until` and `key`.
#[derive(FromPyObject)]
pub(crate) struct Selection(Option<i128>, Option<i128>, Option<String>);

impl Selection {
    fn has(&self, row: &scan::Row<'_>) -> bool {
        let Self(since, until, key) = self;
        let times = since.unwrap_or(i128::MIN)..until.unwrap_or(i128::MAX);
        times.contains(&row.time.into())
            && (key.is_none() || key.as_deref() == meshfold_core::key::split(row.key.as_deref()).1)
    }

    /// Return whether a metadata section is valid, and has no selected event.
    pub(crate) fn omits(&self, meta: &[u8]) -> bool {
        let mut is_selected = false;
        scan::each(meta, |row| is_selected = is_selected || self.has(&row)).is_ok() && !is_selected
    }
}

/// Return the indices of the events with a time in [`since`, `until`) and with `key`, on any device. None is no condition.
#[pyfunction]
pub(crate) fn filter_batch(
    py: Python<'_>,
    meta: &[u8],
    since: Option<i128>,
    until: Option<i128>,
    key: Option<String>,
) -> PyResult<Vec<usize>> {
    let selection = Selection(since, until, key);
    let mut indices = Vec::new();
    scan::each(meta, |row| {
        indices.extend(selection.has(&row).then_some(row.index));
    })
    .map_err(|_| invalid(py))?;
    Ok(indices)
}

/// Return the indices of the sampled events.
#[pyfunction]
pub(crate) fn sampled_in_batch(py: Python<'_>, meta: &[u8]) -> PyResult<Vec<usize>> {
    let mut indices = Vec::new();
    scan::each(meta, |row| indices.extend(row.sampled.then_some(row.index)))
        .map_err(|_| invalid(py))?;
    Ok(indices)
}
