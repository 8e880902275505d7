//! MB1, the batch format: events of one route and incarnation with consecutive numbers, as two byte strings.
//!
//! The metadata section holds all envelope fields, and the payload section the encoded values. So each can be encrypted
//! with its own key. Integers are LEB128 in their shortest form, and signed ones are zig-zag encoded first. Every valid
//! batch has exactly one encoding, and all other bytes are refused, except that a text is shortened to its limit. The
//! encoder keeps every field within its limit. `docs/reference/batch-format.md` has the complete specification.

use crate::event::revision::{Revision, Version};
use crate::event::{Event, EventId, Extra, PARENT_RANGES_MAX, ParentRange, Tag};
use crate::format_level::FormatLevel;
use crate::origin::{
    ANY_SOURCE, BY_DEVICE, BY_KEY, DERIVED, EXPLICIT, FLAGS, ORDERED, Origin, OriginId, STAND_IN,
    SUCCESSOR, WRITERS_MAX,
};
use crate::payload::Payload;
use crate::rows::Events;
use crate::taint;
use crate::text::fitted;
use crate::trace_context::{TraceContext, valid_state};
use std::borrow::Cow;
use std::ops::Range;
use std::sync::Arc;

pub mod scan;

/// First byte of both sections.
pub const VERSION: u8 = 1;
/// Maximum number of events in a batch.
pub const BATCH_EVENTS_MAX: usize = 65_535;
/// Maximum number of guards, and of labels, of an event.
pub const TEXTS_MAX: usize = 64;

const HAS_LOGICAL: u64 = 1;
const HAS_EPOCH: u64 = 2;
const HAS_QOS: u64 = 4;
const HAS_CAUSALITY: u64 = 8;
const HAS_CLOCK: u64 = 16;
const HAS_KEY: u64 = 32;
const HAS_CORRELATION: u64 = 64;
const HAS_OPERATOR: u64 = 128;
const HAS_REF: u64 = 256;
const HAS_GUARDS: u64 = 512;
const HAS_LABELS: u64 = 1024;
const HAS_PARENTS: u64 = 2048;
const HAS_TAINTS: u64 = 4096;
const HAS_TRACE: u64 = 8192;
const SAMPLED: u64 = 16_384;
const HAS_ORIGIN: u64 = 32_768;
const HAS_RESULT: u64 = 65_536;
const PROVISIONAL: u64 = 131_072;
const HAS_TRACE_STATE: u64 = 262_144;
const UNPROVEN: u64 = 524_288;
const HAS_WINDOW: u64 = 1_048_576;
const HAS_READING: u64 = 2_097_152;
/// Two bits say which kind of correction an event is.
const CORRECTION: u64 = WITHDRAWAL;
const OVERLAP: u64 = 4_194_304;
const REPLACEMENT: u64 = 8_388_608;
const WITHDRAWAL: u64 = OVERLAP | REPLACEMENT;
const ADDITION: u64 = 16_777_216;
const HAS_ALL: u64 = 33_554_431;
/// The fields of `Extra` that come before the taints.
const HAS_EXTRA: u64 = HAS_TAINTS - 1;

/// The reason why bytes are not a valid batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchError(pub &'static str);

/// The versions of the format, oldest first, each with the level that has introduced it.
const VERSIONS: &[(u8, FormatLevel)] = &[(VERSION, FormatLevel::FIRST)];

fn version_at(level: FormatLevel) -> u8 {
    let newest = VERSIONS.iter().rfind(|(_, since)| *since <= level);
    newest.map_or(VERSION, |(version, _)| *version)
}

/// Return the level at which to encode a changed copy of a valid section, so that the copy has the same version and
/// loses no field. That is the last level of this version.
pub fn level_of(section: &[u8]) -> FormatLevel {
    let next = VERSIONS
        .iter()
        .find(|(version, _)| Some(version) > section.first());
    next.map_or(FormatLevel::UNRESTRICTED, |(_, since)| {
        FormatLevel(since.0 - 1)
    })
}

/// Encode both sections. The events must have the same route, producer and incarnation, and consecutive numbers.
pub fn encode(events: &[Arc<Event>], level: FormatLevel) -> (Vec<u8>, Vec<u8>) {
    let mut payload = vec![0; payload_bytes(events)];
    encode_payload(events, &mut payload, level);
    (encode_meta(events, level), payload)
}

/// Return the number of events.
pub fn count(parts: &[impl Events]) -> usize {
    parts.iter().map(Events::count).sum()
}

/// Encode the metadata section.
pub fn encode_meta(parts: &[impl Events], level: FormatLevel) -> Vec<u8> {
    let mut meta = Vec::with_capacity(32 + count(parts) * 24);
    meta.push(version_at(level));
    put(&mut meta, count(parts) as u64);
    put(&mut meta, parts.first().map_or(0, Events::first_seq));
    let mut previous = Times::default();
    for part in parts {
        part.each(|event, _| {
            encode_event(&mut meta, event, previous, level);
            previous = Times::of(event);
        });
    }
    meta
}

/// Return a metadata section with each event changed. It holds only one event at a time, whose tags are zero.
pub fn edit_meta(meta: &[u8], mut edit: impl FnMut(&mut Event)) -> Result<Vec<u8>, BatchError> {
    let mut m = Reader::new(meta)?;
    let numbers = m.numbers()?;
    let mut out = Vec::with_capacity(2 * meta.len());
    out.extend_from_slice(&meta[..meta.len() - m.rest.len()]);
    let (mut read, mut written) = (Times::default(), Times::default());
    let mut extra = None;
    for seq in numbers {
        let mut event = Event {
            seq,
            extra,
            ..Event::default()
        };
        *event.extra_mut() = Extra::default();
        decode_event(&mut m, &mut event, read)?;
        read = Times::of(&event);
        edit(&mut event);
        encode_event(&mut out, &event, written, level_of(meta));
        written = Times::of(&event);
        extra = event.extra;
    }
    m.end()?;
    Ok(out)
}

/// Return the size of the payload section.
pub fn payload_bytes(parts: &[impl Events]) -> usize {
    let mut size = 1 + width(count(parts));
    for part in parts {
        part.each(|_, value| {
            size += value.map_or(1, |bytes| width(bytes.len() + 1) + bytes.len());
        });
    }
    size
}

/// Write the payload section into a buffer of `payload_bytes` bytes.
pub fn encode_payload(parts: &[impl Events], out: &mut [u8], level: FormatLevel) {
    out[0] = version_at(level);
    let mut at = 1;
    let mut write = |number: usize, bytes: &[u8]| {
        leb128(number as u64, |byte| {
            out[at] = byte;
            at += 1;
        });
        out[at..at + bytes.len()].copy_from_slice(bytes);
        at += bytes.len();
    };
    write(count(parts), &[]);
    for part in parts {
        part.each(|_, value| match value {
            Some(bytes) => write(bytes.len() + 1, bytes),
            None => write(0, &[]),
        });
    }
}

/// The times of an event. Each is encoded as the difference from that of the previous event.
#[derive(Clone, Copy, Default)]
struct Times {
    device: i64,
    ingest: i64,
    published: i64,
}

impl Times {
    fn of(event: &Event) -> Self {
        Self {
            device: event.time,
            ingest: event.ingest,
            published: event.origin.published,
        }
    }
}

fn encode_event(out: &mut Vec<u8>, e: &Event, previous: Times, level: FormatLevel) {
    if e.extra.is_none() && e.taints == 0 && !e.sampled {
        // Most events have no more fields.
        put(out, 0);
        put(out, zigzag(e.time.wrapping_sub(previous.device)));
        put(out, zigzag(e.ingest.wrapping_sub(previous.ingest)));
        return;
    }
    let extra: &Extra = e;
    let trace = extra.trace.filter(|trace| *trace != e.usual_trace());
    let origin = (!extra.origin.is_default()).then(|| extra.origin.in_batch());
    let origin = origin.filter(|origin| !origin.is_default());
    let window_start = e.window_start();
    let bit = |bit: u64, is_present: bool| if is_present { bit } else { 0 };
    let has = bit(HAS_LOGICAL, extra.logical != 0)
        | bit(HAS_EPOCH, extra.epoch != 0)
        | bit(HAS_QOS, extra.qos != 0)
        | bit(HAS_CAUSALITY, extra.causality.is_some_and(|id| id.seq != 0))
        | bit(HAS_CLOCK, extra.clock.is_some())
        | bit(HAS_KEY, extra.key.is_some())
        | bit(HAS_CORRELATION, extra.correlation.is_some())
        | bit(HAS_OPERATOR, extra.operator.is_some())
        | bit(HAS_REF, extra.payload_ref.is_some())
        | bit(HAS_GUARDS, !extra.guards.is_empty())
        | bit(HAS_LABELS, !extra.labels.is_empty())
        | bit(HAS_PARENTS, parents_of(extra).next().is_some())
        | bit(HAS_TAINTS, e.taints != 0)
        | bit(HAS_TRACE, trace.is_some())
        | bit(SAMPLED, e.sampled)
        | bit(HAS_ORIGIN, origin.is_some())
        | bit(HAS_RESULT, extra.result != 0)
        | bit(PROVISIONAL, extra.result != 0 && extra.is_provisional)
        | bit(HAS_TRACE_STATE, e.trace_state().is_some())
        | bit(UNPROVEN, extra.is_unproven)
        | bit(HAS_WINDOW, window_start.is_some())
        | bit(
            HAS_READING,
            extra.reading != 0 && level >= FormatLevel::CORRECTIONS,
        )
        | revision_bits(extra, level);
    put(out, has);
    put(out, zigzag(e.time.wrapping_sub(previous.device)));
    put(out, zigzag(e.ingest.wrapping_sub(previous.ingest)));
    match (has & HAS_EXTRA, &extra.key) {
        (0, _) => {}
        (HAS_KEY, Some(key)) => put_text(out, key),
        _ => encode_extra(out, extra, has),
    }
    if e.taints != 0 {
        put(out, e.taints);
    }
    if let Some(trace) = &trace {
        out.extend_from_slice(trace);
    }
    if let Some(origin) = &origin {
        encode_origin(out, origin, previous.published);
    }
    if extra.result != 0 {
        out.extend_from_slice(&extra.result.to_be_bytes());
    }
    if let Some(state) = e.trace_state() {
        put_text(out, state);
    }
    if let Some(start) = window_start {
        put(out, e.time.abs_diff(start));
    }
    if has & HAS_READING != 0 {
        out.extend_from_slice(&extra.reading.to_be_bytes());
    }
    if let Some(version) = e.version() {
        put_id(out, &version.first);
        put(out, version.stamp);
    }
}

/// A correction is written at any level: a graph below level 5 has none, and a copy must not lose one.
fn revision_bits(e: &Extra, level: FormatLevel) -> u64 {
    match e.revision.as_deref() {
        Some(Revision::Addition) if level >= FormatLevel::CORRECTIONS => ADDITION,
        None | Some(Revision::Addition) => 0,
        Some(Revision::Overlap) => OVERLAP,
        Some(Revision::Replacement(_)) => REPLACEMENT,
        Some(Revision::Withdrawal(_)) => WITHDRAWAL,
    }
}

fn put_id(out: &mut Vec<u8>, id: &EventId) {
    for tag in [id.producer, id.incarnation, id.route] {
        out.extend_from_slice(&tag);
    }
    put(out, id.seq);
}

fn encode_extra(out: &mut Vec<u8>, e: &Extra, has: u64) {
    if has & (HAS_LOGICAL | HAS_EPOCH | HAS_QOS) != 0 {
        for value in [e.logical, e.epoch, u64::from(e.qos)] {
            if value != 0 {
                put(out, value);
            }
        }
    }
    if let Some(id) = e.causality.as_ref().filter(|id| id.seq != 0) {
        put_id(out, id);
    }
    for text in [
        &e.clock,
        &e.key,
        &e.correlation,
        &e.operator,
        &e.payload_ref,
    ]
    .into_iter()
    .flatten()
    {
        put_text(out, text);
    }
    for list in [&e.guards, &e.labels] {
        if !list.is_empty() {
            put(out, list.len().min(TEXTS_MAX) as u64);
            for text in list.iter().take(TEXTS_MAX) {
                put_text(out, text);
            }
        }
    }
    if has & HAS_PARENTS != 0 {
        put(out, parents_of(e).count() as u64);
        for range in parents_of(e) {
            for tag in [range.producer, range.incarnation, range.route] {
                out.extend_from_slice(&tag);
            }
            put(out, range.first);
            put(out, range.count() - 1);
            if range.last > range.first {
                put(out, range.step);
            }
        }
    }
}

/// Iterate over the parents that a batch can state. No event has the number 0.
fn parents_of(e: &Extra) -> impl Iterator<Item = &ParentRange> {
    let real = e.parents.iter().filter(|range| range.first != 0);
    real.take(PARENT_RANGES_MAX)
}

fn encode_origin(out: &mut Vec<u8>, origin: &Origin, published_before: i64) {
    put(out, origin.flags.into());
    put(out, origin.epoch.into());
    put(out, zigzag(origin.published.wrapping_sub(published_before)));
    let is_named = origin.id != OriginId::default() || origin.others.is_some();
    let ids = || origin.ids().take(if is_named { WRITERS_MAX } else { 0 });
    put(out, ids().count() as u64);
    for id in ids() {
        put(out, id.source);
        put(out, id.name);
    }
}

fn decode_origin(m: &mut Reader, published_before: i64) -> Result<Origin, BatchError> {
    const WRONG: BatchError = BatchError("origin");
    let flags = u16::try_from(m.uint()?).map_err(|_| WRONG)?;
    let epoch = u16::try_from(m.uint()?).map_err(|_| WRONG)?;
    let published = published_before.wrapping_add(unzigzag(m.uint()?));
    let count = m.uint()?;
    let is_explicit_result = flags & (EXPLICIT | DERIVED) == EXPLICIT | DERIVED;
    let needs_reports =
        is_explicit_result || flags & (ORDERED | SUCCESSOR | STAND_IN) != 0 || count > 1;
    if flags > FLAGS || count > WRITERS_MAX as u64 || (needs_reports && epoch == 0) {
        return Err(WRONG);
    }
    let mut ids = (0..count).map(|_| match (m.uint()?, m.uint()?) {
        (ANY_SOURCE, _) => Err(WRONG),
        (source, name) => Ok(OriginId {
            source,
            ..OriginId::local(name)
        }),
    });
    let origin = Origin {
        id: ids.next().transpose()?.unwrap_or_default(),
        others: (count > 1).then(|| ids.collect()).transpose()?,
        flags,
        epoch,
        published,
    };
    let is_named_twice = origin.has(BY_KEY | BY_DEVICE) && origin.id.name != 0;
    if origin.is_default() || is_named_twice || (count == 1 && origin.id == OriginId::default()) {
        return Err(WRONG);
    }
    Ok(origin)
}

/// A batch whose events have only values and times, and all the same taints.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Columns {
    /// Number of the first event. The others follow without gaps.
    pub first: u64,
    /// Device times, ns.
    pub times: Vec<i64>,
    /// The taints of each event.
    pub taints: u64,
    /// Start and length of each value in the payload section.
    pub values: Vec<(usize, usize)>,
}

/// Decode a batch as columns. Returns None if it has other fields or is not valid. Use `decode` then.
pub fn columns(meta: &[u8], payload: &[u8]) -> Option<Columns> {
    let (mut m, mut p) = (Reader::new(meta).ok()?, Reader::new(payload).ok()?);
    let count = m.uint().ok()?;
    if count == 0 || count > BATCH_EVENTS_MAX as u64 || p.uint().ok()? != count {
        return None;
    }
    let first = m.uint().ok()?;
    if first == 0 || first.checked_add(count).is_none() {
        return None;
    }
    // Each event has at least three bytes of metadata. So a short batch cannot reserve much memory.
    let most = (count as usize).min(meta.len() / 3 + 1);
    let (mut times, mut values) = (Vec::with_capacity(most), Vec::with_capacity(most));
    let (mut time, mut taints) = (0i64, None);
    for _ in 0..count {
        let has = m.uint().ok()?;
        if has & !HAS_TAINTS != 0 {
            return None;
        }
        time = time.wrapping_add(unzigzag(m.uint().ok()?));
        m.uint().ok()?;
        let own = if has == 0 { 0 } else { m.nonzero().ok()? };
        if *taints.get_or_insert(own) != own {
            return None;
        }
        times.push(time);
        let size = p.uint().ok()?.checked_sub(1)? as usize;
        values.push((payload.len() - p.rest.len(), size));
        p.take(size).ok()?;
    }
    m.end().ok()?;
    p.end().ok()?;
    let taints = taints.filter(|taints| taint::normalize(*taints) == *taints)?;
    Some(Columns {
        first,
        times,
        taints,
        values,
    })
}

/// Decode a batch of the given route, producer and incarnation. Without `payload`, the events have only metadata.
pub fn decode(
    meta: &[u8],
    payload: Option<&[u8]>,
    route: Tag,
    producer: Tag,
    incarnation: Tag,
) -> Result<Vec<Event>, BatchError> {
    let mut m = Reader::new(meta)?;
    let mut p = payload.map(Reader::new).transpose()?;
    let count = m.uint()? as usize;
    if count == 0 || count > BATCH_EVENTS_MAX {
        return Err(BatchError("number of events"));
    }
    if let Some(p) = &mut p
        && p.uint()? as usize != count
    {
        return Err(BatchError("the sections belong to different batches"));
    }
    let first = m.uint()?;
    if first == 0 || first.checked_add(count as u64).is_none() {
        return Err(BatchError("sequence number"));
    }
    let mut events = Vec::with_capacity(count.min(meta.len() / 3 + 1));
    let mut previous = Times::default();
    for index in 0..count as u64 {
        let mut event = Event {
            route,
            producer,
            incarnation,
            seq: first + index,
            ..Event::default()
        };
        decode_event(&mut m, &mut event, previous)?;
        previous = Times::of(&event);
        if let Some(p) = &mut p {
            let size = p.uint()?;
            if size > 0 {
                if event.is_withdrawal() {
                    return Err(BatchError("a withdrawal with a payload"));
                }
                event.payload = Some(Payload::copy(p.take((size - 1) as usize)?));
            }
        }
        events.push(event);
    }
    m.end()?;
    if let Some(p) = p {
        p.end()?;
    }
    Ok(events)
}

/// Iterate over the payloads of a payload section. It stops at a malformed one, which `decode` rejects.
pub fn payloads(section: &[u8]) -> impl Iterator<Item = Option<&[u8]>> {
    let mut reader = Reader::new(section).ok();
    let count = reader.as_mut().and_then(|reader| reader.uint().ok());
    let next = move || {
        let reader = reader.as_mut()?;
        match reader.uint().ok()? {
            0 => Some(None),
            size => reader.take((size - 1) as usize).ok().map(Some),
        }
    };
    std::iter::from_fn(next).take(BATCH_EVENTS_MAX.min(count.unwrap_or(0) as usize))
}

fn decode_event(m: &mut Reader, e: &mut Event, previous: Times) -> Result<(), BatchError> {
    let has = m.uint()?;
    if has & !HAS_ALL != 0 {
        return Err(BatchError("unknown field"));
    }
    e.time = previous.device.wrapping_add(unzigzag(m.uint()?));
    e.ingest = previous.ingest.wrapping_add(unzigzag(m.uint()?));
    e.sampled = has & SAMPLED != 0;
    if has & HAS_EXTRA != 0 {
        decode_extra(m, e.extra_mut(), has)?;
    }
    if has & HAS_TAINTS != 0 {
        e.taints = m.nonzero()?;
        if taint::normalize(e.taints) != e.taints {
            return Err(BatchError("taints"));
        }
    }
    if has & HAS_TRACE != 0 {
        let mut trace = [0; 16];
        trace.copy_from_slice(m.take(16)?);
        if trace == e.usual_trace() {
            return Err(BatchError("a trace id that is the default"));
        }
        e.extra_mut().trace = Some(trace);
    }
    if has & HAS_ORIGIN != 0 {
        e.extra_mut().origin = decode_origin(m, previous.published)?;
    }
    if has & (HAS_RESULT | PROVISIONAL) != 0 {
        let extra = e.extra_mut();
        extra.result = u64::from_be_bytes(m.tag()?);
        extra.is_provisional = has & PROVISIONAL != 0;
        if extra.result == 0 || has & HAS_RESULT == 0 {
            return Err(BatchError("result id"));
        }
    }
    if has & HAS_TRACE_STATE != 0 {
        let state = m.text()?;
        if valid_state(&state) != Some(&state) {
            return Err(BatchError("tracestate"));
        }
        e.extra_mut().context = TraceContext::of_state(Some(state)).held();
    }
    if has & UNPROVEN != 0 {
        e.extra_mut().is_unproven = true;
    }
    if has & HAS_WINDOW != 0 {
        let start = e.time.checked_sub_unsigned(m.uint()?);
        e.set_window_start(start.ok_or(BatchError("start of the window"))?);
    }
    if has & HAS_READING != 0 {
        e.extra_mut().reading = u64::from_be_bytes(m.tag()?);
        if e.reading == 0 {
            return Err(BatchError("reading id"));
        }
    }
    if has & (CORRECTION | ADDITION) != 0 {
        e.extra_mut().revision = Some(Arc::new(match has & (CORRECTION | ADDITION) {
            ADDITION => Revision::Addition,
            OVERLAP => Revision::Overlap,
            REPLACEMENT => Revision::Replacement(m.version()?),
            WITHDRAWAL => Revision::Withdrawal(m.version()?),
            _ => return Err(BatchError("an addition that is a correction")),
        }));
    }
    Ok(())
}

fn decode_extra(m: &mut Reader, e: &mut Extra, has: u64) -> Result<(), BatchError> {
    if has & HAS_LOGICAL != 0 {
        e.logical = m.nonzero()?;
    }
    if has & HAS_EPOCH != 0 {
        e.epoch = m.nonzero()?;
    }
    if has & HAS_QOS != 0 {
        e.qos = u8::try_from(m.nonzero()?).map_err(|_| BatchError("QoS class"))?;
    }
    if has & HAS_CAUSALITY != 0 {
        e.causality = Some(m.id()?);
    }
    for (bit, field) in [
        (HAS_CLOCK, &mut e.clock),
        (HAS_KEY, &mut e.key),
        (HAS_CORRELATION, &mut e.correlation),
        (HAS_OPERATOR, &mut e.operator),
        (HAS_REF, &mut e.payload_ref),
    ] {
        if has & bit != 0 {
            *field = Some(m.text()?);
        }
    }
    for (bit, list) in [(HAS_GUARDS, &mut e.guards), (HAS_LABELS, &mut e.labels)] {
        if has & bit != 0 {
            let count = m.nonzero()? as usize;
            if count > TEXTS_MAX {
                return Err(BatchError("too many guards or labels"));
            }
            for _ in 0..count {
                list.push(m.text()?);
            }
        }
    }
    if has & HAS_PARENTS != 0 {
        e.parents = decode_parents(m)?.into();
    }
    Ok(())
}

fn decode_parents(m: &mut Reader) -> Result<Vec<ParentRange>, BatchError> {
    let count = m.nonzero()? as usize;
    if count > PARENT_RANGES_MAX {
        return Err(BatchError("too many parents"));
    }
    let mut parents = Vec::with_capacity(count);
    for _ in 0..count {
        let (producer, incarnation, route) = (m.tag()?, m.tag()?, m.tag()?);
        let first = m.nonzero()?;
        let more = m.uint()?;
        let step = if more > 0 { m.nonzero()? } else { 1 };
        let last = more
            .checked_mul(step)
            .and_then(|span| first.checked_add(span))
            .ok_or(BatchError("parent range"))?;
        parents.push(ParentRange {
            producer,
            incarnation,
            route,
            first,
            last,
            step,
        });
    }
    Ok(parents)
}

fn zigzag(value: i64) -> u64 {
    ((value << 1) ^ (value >> 63)).cast_unsigned()
}

fn unzigzag(value: u64) -> i64 {
    (value >> 1).cast_signed() ^ -(value & 1).cast_signed()
}

/// Pass the bytes of an integer to `emit`.
#[inline]
fn leb128(mut value: u64, mut emit: impl FnMut(u8)) {
    while value >= 128 {
        emit((value & 127) as u8 | 128);
        value >>= 7;
    }
    emit(value as u8);
}

/// Return the number of bytes of an integer.
#[inline]
fn width(value: usize) -> usize {
    (value | 1).ilog2() as usize / 7 + 1
}

#[inline]
fn put(out: &mut Vec<u8>, value: u64) {
    leb128(value, |byte| out.push(byte));
}

fn put_text(out: &mut Vec<u8>, text: &str) {
    let text = fitted(text);
    put(out, text.len() as u64);
    out.extend_from_slice(text.as_bytes());
}

struct Reader<'a> {
    rest: &'a [u8],
}

impl<'a> Reader<'a> {
    fn new(bytes: &'a [u8]) -> Result<Self, BatchError> {
        match bytes.split_first() {
            Some((&VERSION, rest)) => Ok(Self { rest }),
            _ => Err(BatchError("version")),
        }
    }

    /// Read the sequence numbers at the start of a metadata section.
    fn numbers(&mut self) -> Result<Range<u64>, BatchError> {
        let (count, first) = (self.nonzero()?, self.nonzero()?);
        match first.checked_add(count) {
            Some(end) if count <= BATCH_EVENTS_MAX as u64 => Ok(first..end),
            _ => Err(BatchError("number of events")),
        }
    }

    fn take(&mut self, size: usize) -> Result<&'a [u8], BatchError> {
        if size > self.rest.len() {
            return Err(BatchError("length past the end"));
        }
        let (head, rest) = self.rest.split_at(size);
        self.rest = rest;
        Ok(head)
    }

    fn tag(&mut self) -> Result<Tag, BatchError> {
        let mut tag = [0; 8];
        tag.copy_from_slice(self.take(8)?);
        Ok(tag)
    }

    fn id(&mut self) -> Result<EventId, BatchError> {
        Ok(EventId {
            producer: self.tag()?,
            incarnation: self.tag()?,
            route: self.tag()?,
            seq: self.nonzero()?,
        })
    }

    fn version(&mut self) -> Result<Version, BatchError> {
        Ok(Version {
            first: self.id()?,
            stamp: self.nonzero()?,
        })
    }

    fn uint(&mut self) -> Result<u64, BatchError> {
        if let [byte @ 0..128, rest @ ..] = self.rest {
            self.rest = rest;
            return Ok(u64::from(*byte));
        }
        let (mut value, mut shift) = (0u64, 0);
        while let [byte, rest @ ..] = self.rest {
            self.rest = rest;
            // Accept only the shortest form: no zero byte at the end, and no more than 64 bits.
            if *byte == 0 || (shift == 63 && *byte > 1) {
                return Err(BatchError("integer not in its shortest form"));
            }
            value |= u64::from(*byte & 127) << shift;
            if *byte < 128 {
                return Ok(value);
            }
            shift += 7;
        }
        Err(BatchError("length past the end"))
    }

    fn nonzero(&mut self) -> Result<u64, BatchError> {
        match self.uint()? {
            0 => Err(BatchError("a field is present but empty")),
            value => Ok(value),
        }
    }

    fn text(&mut self) -> Result<Arc<str>, BatchError> {
        self.borrowed_text().map(Arc::from)
    }

    fn borrowed_text(&mut self) -> Result<Cow<'a, str>, BatchError> {
        let size = self.uint()? as usize;
        let text = std::str::from_utf8(self.take(size)?);
        text.map(fitted)
            .map_err(|_| BatchError("text is not UTF-8"))
    }

    fn end(&self) -> Result<(), BatchError> {
        if self.rest.is_empty() {
            Ok(())
        } else {
            Err(BatchError("bytes after the end"))
        }
    }
}
