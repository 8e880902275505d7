//! The envelopes and payloads of events as the buffers of Arrow columns.

use meshfold_core::event::Event as Inner;
use meshfold_core::key;
use meshfold_core::registry::{STATE_EARLY, STATE_PARTIAL};
use pyo3::exceptions::PyOverflowError;
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::event::{Event, id_text};

/// A column of strings: the bitmap of those that are not null, their 32-bit offsets, and their bytes.
#[derive(IntoPyObject)]
pub(crate) struct Texts(Vec<u8>, Vec<u8>, Vec<u8>);

impl Texts {
    fn new(rows: usize) -> Self {
        let mut offsets = Vec::with_capacity(4 * (rows + 1));
        offsets.extend(0i32.to_ne_bytes());
        Self(vec![0; rows.div_ceil(8)], offsets, Vec::new())
    }

    fn push(&mut self, text: Option<&str>) -> PyResult<()> {
        let Self(valid, offsets, bytes) = self;
        let row = offsets.len() / 4 - 1;
        if let Some(text) = text {
            valid[row / 8] |= 1 << (row % 8);
            bytes.extend_from_slice(text.as_bytes());
        }
        let end = i32::try_from(bytes.len());
        let end = end.map_err(|_| PyOverflowError::new_err("a column has more than 2 GiB"))?;
        offsets.extend(end.to_ne_bytes());
        Ok(())
    }
}

/// Return the times of events as 64-bit integers, and their devices, keys and ids.
#[pyfunction]
pub(crate) fn envelope_columns(
    events: &Bound<'_, PyList>,
) -> PyResult<(Vec<u8>, Texts, Texts, Texts)> {
    let rows = events.len();
    let mut times = Vec::with_capacity(8 * rows);
    let [mut devices, mut keys, mut ids] = [rows; 3].map(Texts::new);
    for event in events {
        let event = &event.cast::<Event>()?.get().inner;
        times.extend(event.time.to_ne_bytes());
        devices.push(key::device(event.key.as_deref()))?;
        keys.push(key::split(event.key.as_deref()).1)?;
        ids.push(Some(&id_text(&event.id())))?;
    }
    Ok((times, devices, keys, ids))
}

/// Return the JSON payloads of events, each between a prefix and a suffix. None if one of them has no payload.
#[pyfunction]
pub(crate) fn joined_payloads(
    events: &Bound<'_, PyList>,
    prefix: &[u8],
    suffix: &[u8],
) -> PyResult<Option<Vec<u8>>> {
    let mut joined = Vec::new();
    for event in events {
        let Some(payload) = &event.cast::<Event>()?.get().inner.payload else {
            return Ok(None);
        };
        for part in [prefix, &payload[..], suffix] {
            joined.extend_from_slice(part);
        }
    }
    Ok(Some(joined))
}

/// Rank an event by the columns that it needs: those of provisional results, of windows, or of any derived event.
fn needed_columns(event: &Inner) -> u8 {
    if event.result != 0 {
        return 3;
    }
    if event.window_end().is_some() {
        return 2;
    }
    let is_marked = event.taints & (STATE_PARTIAL | STATE_EARLY) != 0;
    u8::from(is_marked || event.operator.is_some() || !event.parents.is_empty())
}

/// Return the first of the events that need the most columns in a table, and whether it is derived from others.
#[pyfunction]
pub(crate) fn widest_event<'py>(
    events: &Bound<'py, PyAny>,
) -> PyResult<(Option<Bound<'py, Event>>, bool)> {
    let (mut widest, mut most) = (None, None);
    for event in events.try_iter()? {
        let event = event?.cast_into::<Event>()?;
        let needed = Some(needed_columns(&event.get().inner));
        if needed > most {
            (widest, most) = (Some(event), needed);
        }
    }
    Ok((widest, most > Some(0)))
}
