//! The rows of `meshfold_mesh.durable.reading_table`, and the path of a source's new readings through them.
//!
//! ```text
//! reading: identity 16 | value 8 | slot 2 | time 8           the identity begins with `Extra::reading`
//! row:     slot 2 | producer 8 | incarnation 8 | number 8 | time 8 | version 8 | values, 8 each; or nothing
//! chunk:   for each row: identity 16 | length 2 | row
//! ```
//! Integers are big-endian.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::sync::Arc;

use meshfold_core::engine::Input;
use meshfold_core::event::Event;
use meshfold_core::hash::digest;
use pyo3::exceptions::PyValueError;
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::{PyBytes, PyInt, PyList, PyString};

use crate::codec::encode;
use crate::graph::GraphBase;
use crate::keys::full_key;
use crate::route::RouteBase;
use crate::turn::Full;

/// Keys share this many bounds of forgotten times.
const SLOTS: u32 = 16_384;
/// The slot of a reading whose time does not identify it, so that no bounds are kept for it.
const NO_SLOT: u16 = u16::MAX;

type Identity = [u8; 16];
type Encoded = [u8; 34];
/// A reading with its value, key and time.
type NewReading<'py> = (
    Encoded,
    Bound<'py, PyAny>,
    Option<Bound<'py, PyString>>,
    Option<i64>,
);

fn bytes_at<const N: usize>(bytes: &[u8], at: usize) -> Option<[u8; N]> {
    bytes.get(at..)?.first_chunk().copied()
}

/// Keys that share a slot only cause more searches, so FNV-1a is enough.
fn slot_of(parts: [&[u8]; 2]) -> u16 {
    let step = |hash: u32, byte: &u8| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193);
    (parts.into_iter().flatten().fold(0x811c_9dc5, step) % SLOTS) as u16
}

/// Return the digest by which a table recognizes a value.
#[pyfunction]
pub(crate) fn value_digest(payload: &[u8]) -> [u8; 8] {
    digest(&[payload]).to_be_bytes()
}

/// Return a reading in the layout of this module. `scope` is an `IdScope`, and `time` needs a time.
#[pyfunction]
pub(crate) fn encode_reading(
    id: &[u8],
    device: Option<&str>,
    key: Option<&str>,
    time: Option<i64>,
    payload: &[u8],
    scope: &str,
) -> Encoded {
    let length = |text: Option<&str>| {
        text.map_or(u32::MAX, |text| text.len() as u32)
            .to_be_bytes()
    };
    let lengths = [length(device), length(key)];
    let (device, key) = (
        device.unwrap_or_default().as_bytes(),
        key.unwrap_or_default().as_bytes(),
    );
    let (value, time) = (value_digest(payload), time.unwrap_or(0).to_be_bytes());
    let (further, slot) = match scope {
        "time" => (time, slot_of([device, key])),
        "value" => (value, NO_SLOT),
        _ => (*b"a record", NO_SLOT),
    };
    let mut reading = [0; 34];
    reading[..8].copy_from_slice(&digest(&[lengths.as_flattened(), device, key, id]).to_be_bytes());
    reading[8..16].copy_from_slice(&further);
    reading[16..24].copy_from_slice(&value);
    reading[24..26].copy_from_slice(&slot.to_be_bytes());
    reading[26..].copy_from_slice(&time);
    reading
}

/// The rows by their identities, in chunks that are saved and removed as a whole.
#[pyclass(module = "meshfold_native")]
#[derive(Default)]
pub(crate) struct ReadingRows {
    /// Each with the number of its last chunk.
    rows: HashMap<Identity, (u64, Box<[u8]>)>,
    /// The number and the identities of each saved chunk, oldest first.
    chunks: VecDeque<(u64, Vec<Identity>)>,
    /// The identities of the next chunk, and its number.
    changed: Vec<Identity>,
    next: u64,
    /// The identities in all saved chunks.
    saved: usize,
    /// By slot: the bounds of the times of the readings that were removed.
    #[pyo3(get)]
    forgotten: BTreeMap<u16, (i64, i64)>,
}

impl ReadingRows {
    fn insert(&mut self, identity: Identity, row: Box<[u8]>) {
        let before = self.rows.insert(identity, (self.next, row));
        if before.is_none_or(|(chunk, _)| chunk != self.next) {
            self.changed.push(identity);
        }
    }

    fn end_chunk(&mut self) {
        self.saved += self.changed.len();
        self.chunks
            .push_back((self.next, std::mem::take(&mut self.changed)));
        self.next += 1;
    }

    fn insert_first(&mut self, reading: &Encoded, event: &Event) {
        let parts: [&[u8]; 7] = [
            &reading[24..26],
            &event.producer,
            &event.incarnation,
            &event.seq.to_be_bytes(),
            &event.time.to_be_bytes(),
            &[0; 8],
            &reading[16..24],
        ];
        self.insert(
            bytes_at(reading, 0).unwrap_or_default(),
            parts.concat().into(),
        );
    }

    /// Return a `Reading` in the layout of this module, unless it needs more than a first version's row.
    fn new_reading(
        &self,
        route: &RouteBase,
        item: &Bound<'_, PyAny>,
        scope: &str,
    ) -> Option<Encoded> {
        let py = item.py();
        let get = |name| item.getattr(name).ok();
        let (id, time) = (get(intern!(py, "id"))?, get(intern!(py, "time"))?);
        let is_usual = get(intern!(py, "quality"))?.eq(intern!(py, "good")).ok()?
            && get(intern!(py, "traceparent"))?.is_none()
            && (time.is_none() || time.is_exact_instance_of::<PyInt>());
        let number;
        let id = if id.is_exact_instance_of::<PyInt>() {
            number = id.extract::<i64>().ok()?.to_string();
            &number
        } else {
            id.cast_exact::<PyString>().ok()?.to_str().ok()?
        };
        let time = time.extract::<Option<i64>>().ok().filter(|_| is_usual)?;
        let scope = if scope == "time" && time.is_none() {
            "value"
        } else {
            scope
        };
        let key = get(intern!(py, "key"))?;
        let payload = encode(route, &get(intern!(py, "value"))?).ok()?;
        let reading = encode_reading(
            id.as_bytes(),
            None,
            key.extract().ok()?,
            time,
            &payload,
            scope,
        );
        let is_known = self.rows.contains_key(&reading[..16])
            || self.may_have_forgotten(
                u16::from_be_bytes(bytes_at(&reading, 24)?),
                time.unwrap_or(0),
            );
        (!is_known).then_some(reading)
    }
}

#[pymethods]
impl ReadingRows {
    /// Load chunks with their numbers, oldest first.
    #[new]
    fn new(
        chunks: Vec<(u64, PyBackedBytes)>,
        forgotten: BTreeMap<u16, (i64, i64)>,
    ) -> PyResult<Self> {
        let mut table = Self {
            forgotten,
            ..Self::default()
        };
        for (number, chunk) in &chunks {
            table.next = *number;
            let mut rest: &[u8] = chunk;
            while !rest.is_empty() {
                let length =
                    bytes_at(rest, 16).map(|length| usize::from(u16::from_be_bytes(length)));
                let (row, later) =
                    (length.and_then(|length| rest.split_at_checked(18 + length)))
                        .ok_or_else(|| PyValueError::new_err("a chunk of readings is damaged"))?;
                table.insert(bytes_at(row, 0).unwrap_or_default(), row[18..].into());
                rest = later;
            }
            table.end_chunk();
        }
        Ok(table)
    }

    fn get(&self, identity: &[u8]) -> Option<&[u8]> {
        self.rows.get(identity).map(|(_, row)| &**row)
    }

    fn put(&mut self, identity: Identity, row: &[u8]) {
        self.insert(identity, row.into());
    }

    fn may_have_forgotten(&self, slot: u16, time: i64) -> bool {
        self.forgotten
            .get(&slot)
            .is_some_and(|(first, last)| (*first..=*last).contains(&time))
    }

    /// Return the number and the bytes of a chunk with the changed rows, if there are any.
    fn take_chunk(&mut self) -> Option<(u64, Vec<u8>)> {
        let mut chunk = Vec::with_capacity(68 * self.changed.len());
        for identity in &self.changed {
            let (_, row) = self.rows.get(identity)?;
            chunk.extend_from_slice(identity);
            chunk.extend_from_slice(&(row.len() as u16).to_be_bytes());
            chunk.extend_from_slice(row);
        }
        (!chunk.is_empty()).then(|| {
            self.end_chunk();
            (self.next - 1, chunk)
        })
    }

    /// If the chunks after the oldest have `rows_max` rows, remove as many as leave `rows_min`, and return their numbers.
    fn trim(&mut self, rows_min: usize, rows_max: usize) -> Vec<u64> {
        let mut removed = Vec::new();
        let mut limit = rows_max;
        while let Some((number, identities)) = self
            .chunks
            .pop_front_if(|(_, own)| self.saved - own.len() >= limit)
        {
            limit = rows_min;
            self.saved -= identities.len();
            removed.push(number);
            for identity in identities {
                if let std::collections::hash_map::Entry::Occupied(entry) =
                    self.rows.entry(identity)
                    && entry.get().0 == number
                    && let (_, row) = entry.remove()
                    && let Some(slot) = bytes_at(&row, 0)
                        .map(u16::from_be_bytes)
                        .filter(|slot| *slot != NO_SLOT)
                    && let Some(time) = bytes_at(&row, 26).map(i64::from_be_bytes)
                {
                    let bounds = self.forgotten.entry(slot).or_insert((time, time));
                    *bounds = (bounds.0.min(time), bounds.1.max(time));
                }
            }
        }
        removed
    }

    /// Return the readings of a source in the layout of this module, if all are good and certainly new.
    fn new_readings<'py>(
        &self,
        r: &RouteBase,
        readings: &Bound<'py, PyList>,
        scope: &str,
    ) -> Option<Vec<Bound<'py, PyBytes>>> {
        let mut identities = HashSet::with_capacity(readings.len());
        let encoded = |item: Bound<'py, PyAny>| {
            let reading = self.new_reading(r, &item, scope)?;
            let is_first = identities.insert(bytes_at::<16>(&reading, 0));
            is_first.then(|| PyBytes::new(item.py(), &reading))
        };
        readings.iter().map(encoded).collect()
    }

    /// Publish such readings as far as there is room, and add their rows.
    fn publish_new(
        this: &Bound<'_, Self>,
        graph: &GraphBase,
        r: &Bound<'_, RouteBase>,
        readings: Vec<NewReading<'_>>,
    ) -> PyResult<()> {
        let py = r.py();
        let (index, now) = (graph.index(py, r)?, graph.clock.now(py)?);
        let mut fields = Vec::with_capacity(readings.len());
        for (_, value, key, _) in &readings {
            let key = key
                .as_ref()
                .map(|key| key.to_str().map(Arc::from))
                .transpose()?;
            fields.push((Some(encode(r.get(), value)?), full_key(py, None, key)?));
        }
        let mut events = Vec::with_capacity(readings.len());
        let outcome = graph.submit(py, &r.get().text, Full::Raise, |engine| {
            engine.read_clocks(now);
            for ((reading, _, _, time), (payload, key)) in readings.iter().zip(&mut fields) {
                let mut input = Input {
                    payload: payload.take(),
                    key: key.take(),
                    time: time.unwrap_or(now.wall),
                    is_dated: time.is_some(),
                    ingest: now.steady,
                    reading: u64::from_be_bytes(bytes_at(reading, 0).unwrap_or_default()),
                    ..Input::default()
                };
                match engine.publish_taking(index, &mut input) {
                    Ok(event) => events.push(event),
                    // The caller publishes that one on its own, and then waits or gets the error.
                    Err(_) => break,
                }
            }
            Ok(())
        });
        let mut table = this.borrow_mut();
        for ((reading, ..), event) in readings.iter().zip(&events) {
            table.insert_first(reading, event);
        }
        outcome
    }
}
