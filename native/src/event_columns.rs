//! The envelopes and payloads of events as the buffers of Arrow columns.

use meshfold_core::event::Event as Inner;
use meshfold_core::key;
use meshfold_core::registry::{STATE_EARLY, STATE_PARTIAL};
use pyo3::exceptions::PyOverflowError;
use pyo3::prelude::*;
use pyo3::types::PyList;

use crate::event::{Event, id_bytes};
use crate::flat_records::{self, Cell, FlatField, Kind};

/// An Arrow column: the bitmap of the rows that are not null, the 32-bit offsets of strings, and the values.
#[derive(IntoPyObject)]
pub(crate) struct Column(Vec<u8>, Vec<u8>, Vec<u8>);

impl Column {
    fn new(kind: Kind, rows: usize) -> Self {
        let bitmap = vec![0; rows.div_ceil(8)];
        match kind {
            Kind::Boolean => Self(bitmap.clone(), Vec::new(), bitmap),
            Kind::Integer | Kind::Number => Self(bitmap, Vec::new(), vec![0; 8 * rows]),
            Kind::String => Self(bitmap, vec![0; 4 * (rows + 1)], Vec::new()),
        }
    }

    /// Set the next row to a string, or to null.
    fn push_text(&mut self, row: usize, text: Option<&[u8]>) -> PyResult<()> {
        let Self(valid, offsets, values) = self;
        if let Some(text) = text {
            valid[row / 8] |= 1 << (row % 8);
            values.extend_from_slice(text);
        }
        if !offsets.is_empty() {
            let end = i32::try_from(values.len());
            let end = end.map_err(|_| PyOverflowError::new_err("a column has more than 2 GiB"))?;
            offsets[4 * (row + 1)..][..4].copy_from_slice(&end.to_ne_bytes());
        }
        Ok(())
    }

    /// Set the next row to a cell of the column's type.
    fn push(&mut self, row: usize, cell: &Cell<'_>) -> PyResult<()> {
        match cell {
            Cell::Missing | Cell::Null => return self.push_text(row, None),
            Cell::Text(text) => return self.push_text(row, Some(text.as_bytes())),
            Cell::Bool(flag) => self.2[row / 8] |= u8::from(*flag) << (row % 8),
            Cell::Int(int) => self.2[8 * row..][..8].copy_from_slice(&int.to_ne_bytes()),
            Cell::Float(float) => self.2[8 * row..][..8].copy_from_slice(&float.to_ne_bytes()),
        }
        self.0[row / 8] |= 1 << (row % 8);
        Ok(())
    }
}

/// Return the times of events as 64-bit integers, and their devices, keys and ids.
#[pyfunction]
pub(crate) fn envelope_columns(
    events: &Bound<'_, PyList>,
) -> PyResult<(Vec<u8>, Column, Column, Column)> {
    let rows = events.len();
    let mut times = Vec::with_capacity(8 * rows);
    let [mut devices, mut keys, mut ids] = [rows; 3].map(|rows| Column::new(Kind::String, rows));
    for (row, event) in events.iter().enumerate() {
        let event = &event.cast::<Event>()?.get().inner;
        times.extend(event.time.to_ne_bytes());
        let key = event.key.as_deref();
        devices.push_text(row, key::device(key).map(str::as_bytes))?;
        keys.push_text(row, key::split(key).1.map(str::as_bytes))?;
        ids.push_text(row, Some(&id_bytes(&event.id())))?;
    }
    Ok((times, devices, keys, ids))
}

/// Return a column for each field of JSON payloads. None unless all are objects that have only these fields.
#[pyfunction]
#[allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]
pub(crate) fn field_columns(
    events: Vec<Bound<'_, Event>>,
    fields: Vec<FlatField>,
) -> PyResult<Option<Vec<Column>>> {
    let new = |field: &FlatField| Column::new(field.1, events.len());
    let mut columns: Vec<_> = fields.iter().map(new).collect();
    let mut cells = Vec::new();
    for (row, event) in events.iter().enumerate() {
        let payload = event.get().inner.payload.as_deref();
        let Some(()) = payload.and_then(|data| flat_records::read(&fields, data, &mut cells))
        else {
            return Ok(None);
        };
        for (column, cell) in columns.iter_mut().zip(&cells) {
            column.push(row, cell)?;
        }
    }
    Ok(Some(columns))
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
