//! Reads the time and key columns of a batch without allocating, and decodes only the selected events.
//!
//! Fields that are skipped are not validated, so a scan accepts some batches that `decode` rejects.

use std::borrow::Cow;

use super::{
    BatchError, CORRECTION, HAS_ALL, HAS_CAUSALITY, HAS_CLOCK, HAS_CORRELATION, HAS_EPOCH,
    HAS_GUARDS, HAS_KEY, HAS_LABELS, HAS_LOGICAL, HAS_OPERATOR, HAS_ORIGIN, HAS_PARENTS, HAS_QOS,
    HAS_READING, HAS_REF, HAS_RESULT, HAS_TAINTS, HAS_TRACE, HAS_TRACE_STATE, HAS_WINDOW,
    REPLACEMENT, Reader, SAMPLED, Times, decode_event, payloads, unzigzag,
};
use crate::event::{Event, Tag};
use crate::payload::Payload;

/// The producer, incarnation and route of an event id.
const SOURCE_BYTES: usize = 24;

/// One event of a metadata section.
pub struct Row<'a> {
    /// Its position in the batch.
    pub index: usize,
    /// Its event time, ns.
    pub time: i64,
    /// Its key.
    pub key: Option<Cow<'a, str>>,
    /// Whether its trace is recorded.
    pub sampled: bool,
    /// Its taints.
    pub taints: u64,
    has: u64,
    seq: u64,
    record: &'a [u8],
    previous: Times,
}

impl Row<'_> {
    /// See `Event::is_correction`.
    pub fn is_correction(&self) -> bool {
        self.has & CORRECTION != 0
    }
}

/// Call `visit` for each event of a metadata section. There is at least one.
pub fn each<'a>(meta: &'a [u8], mut visit: impl FnMut(Row<'a>)) -> Result<(), BatchError> {
    let mut m = Reader::new(meta)?;
    let mut times = Times::default();
    for (index, seq) in m.numbers()?.enumerate() {
        let (record, previous) = (m.rest, times);
        let has = m.uint()?;
        times.device = times.device.wrapping_add(unzigzag(m.uint()?));
        times.ingest = times.ingest.wrapping_add(unzigzag(m.uint()?));
        if has & HAS_ORIGIN == 0 {
            times.published = 0;
        }
        let mut taints = 0;
        let key = match has {
            0 => None,
            HAS_KEY => Some(m.borrowed_text()?),
            _ => key_among_fields(&mut m, has, &mut times.published, &mut taints)?,
        };
        visit(Row {
            index,
            time: times.device,
            key,
            sampled: has & SAMPLED != 0,
            taints,
            has,
            seq,
            record,
            previous,
        });
    }
    m.end()
}

/// Decode the events at `indices`, which are ascending. `source` has the route, producer and incarnation.
pub fn decode_at(
    meta: &[u8],
    payload: Option<&[u8]>,
    source: (Tag, Tag, Tag),
    indices: &[usize],
) -> Result<Vec<Event>, BatchError> {
    let mut values = payload.map(payloads);
    let mut rows = Vec::with_capacity(indices.len());
    each(meta, |row| {
        let value = values.as_mut().map_or(Some(None), Iterator::next);
        if indices.get(rows.len()) == Some(&row.index) {
            rows.push((row, value));
        }
    })?;
    if rows.len() < indices.len() {
        return Err(BatchError("number of events"));
    }
    let (route, producer, incarnation) = source;
    let decode = |(row, value): (Row, Option<Option<&[u8]>>)| {
        let payload = value.ok_or(BatchError("payloads"))?.map(Payload::copy);
        let mut event = Event {
            route,
            producer,
            incarnation,
            seq: row.seq,
            ..Event::default()
        };
        decode_event(&mut Reader { rest: row.record }, &mut event, row.previous)?;
        event.payload = payload.filter(|_| !event.is_withdrawal());
        Ok(event)
    };
    rows.into_iter().map(decode).collect()
}

/// Read past the optional fields of a record, and return its key.
fn key_among_fields<'a>(
    m: &mut Reader<'a>,
    has: u64,
    published: &mut i64,
    taints: &mut u64,
) -> Result<Option<Cow<'a, str>>, BatchError> {
    if has & !HAS_ALL != 0 {
        return Err(BatchError("unknown field"));
    }
    let present = |fields: u64| u64::from((has & fields).count_ones());
    for _ in 0..present(HAS_LOGICAL | HAS_EPOCH | HAS_QOS) {
        m.uint()?;
    }
    if has & HAS_CAUSALITY != 0 {
        m.take(SOURCE_BYTES)?;
        m.uint()?;
    }
    skip_texts(m, present(HAS_CLOCK))?;
    let key = (has & HAS_KEY != 0)
        .then(|| m.borrowed_text())
        .transpose()?;
    skip_texts(m, present(HAS_CORRELATION | HAS_OPERATOR | HAS_REF))?;
    for _ in 0..present(HAS_GUARDS | HAS_LABELS) {
        let count = m.uint()?;
        skip_texts(m, count)?;
    }
    if has & HAS_PARENTS != 0 {
        skip_parents(m)?;
    }
    if has & HAS_TAINTS != 0 {
        *taints = m.uint()?;
    }
    if has & HAS_TRACE != 0 {
        m.take(16)?;
    }
    if has & HAS_ORIGIN != 0 {
        let (_flags, _epoch) = (m.uint()?, m.uint()?);
        *published = published.wrapping_add(unzigzag(m.uint()?));
        for _ in 0..m.uint()? {
            let (_source, _name) = (m.uint()?, m.uint()?);
        }
    }
    m.take(8 * present(HAS_RESULT) as usize)?;
    skip_texts(m, present(HAS_TRACE_STATE))?;
    if has & HAS_WINDOW != 0 {
        m.uint()?;
    }
    m.take(8 * present(HAS_READING) as usize)?;
    if has & REPLACEMENT != 0 {
        m.version()?;
    }
    Ok(key)
}

fn skip_texts(m: &mut Reader, count: u64) -> Result<(), BatchError> {
    for _ in 0..count {
        let size = m.uint()?;
        m.take(size as usize)?;
    }
    Ok(())
}

fn skip_parents(m: &mut Reader) -> Result<(), BatchError> {
    for _ in 0..m.uint()? {
        m.take(SOURCE_BYTES)?;
        m.uint()?;
        if m.uint()? > 0 {
            m.uint()?;
        }
    }
    Ok(())
}
