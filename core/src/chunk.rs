//! Many items as columns. Stages exchange these when a run of events goes through a node.
//!
//! A run contains consecutive events of one route from one producer. Everything that they have in common is stored
//! once. Ids, traces and causes follow from the event numbers. So an item needs memory only for its value, and for its
//! time and key if these differ. `item` returns a row as a normal item.

use std::sync::Arc;

use crate::batch::TEXTS_MAX;
use crate::event::{self, Event, EventId, Extra, ParentRange, add_range, root_trace};
use crate::item::{Item, Lineage, Record};
use crate::origin::OriginId;
use crate::payload::Payload;
use crate::progress::Progress;
use crate::registry::LINEAGE_TRUNCATED;
use crate::rows::{Table, Times};
use crate::taint;
use crate::value::{Codec, Value};

/// The values of a chunk.
#[derive(Clone, Debug)]
pub enum Column {
    /// Floats.
    Floats(Vec<f64>),
    /// Integers.
    Ints(Vec<i64>),
    /// Values of any type.
    Values(Vec<Value>),
    /// The same value for all rows.
    Same(Value),
    /// Rows that are lists, with one column for each position.
    Zip(Vec<Column>),
    /// Encoded values in one buffer.
    Packed(Packed),
}

/// Encoded values in one buffer. A value is copied out of it only when it is needed.
#[derive(Clone, Debug)]
pub struct Packed {
    /// The buffer.
    pub buffer: Arc<Vec<u8>>,
    /// Start and length of each value in the buffer.
    pub places: Vec<(usize, usize)>,
    /// The codec of the values.
    pub codec: Codec,
    /// The index of the route whose schema the values have.
    pub route: usize,
}

impl Packed {
    /// Whether the encoding is also valid on this route. For codecs that the engine knows, it is valid on every route.
    fn lies_on(&self, codec: Codec, route: usize) -> bool {
        let known = !matches!(codec, Codec::Json | Codec::Foreign);
        codec == self.codec && (known || route == self.route)
    }

    /// Whether the values fill at least half of the buffer, so that keeping it wastes little memory.
    fn is_dense(&self) -> bool {
        2 * self.places.iter().map(|place| place.1).sum::<usize>() >= self.buffer.capacity()
    }

    fn payload(&self, row: usize) -> Payload {
        let (start, len) = self.places[row];
        Payload::copy(&self.buffer[start..start + len])
    }
}

impl Column {
    /// Return the value of a row.
    pub fn get(&self, row: usize) -> Value {
        match self {
            Self::Floats(floats) => Value::Float(floats[row]),
            Self::Ints(ints) => Value::Int(ints[row]),
            Self::Values(values) => values[row].clone(),
            Self::Same(value) => value.clone(),
            Self::Zip(columns) => {
                Value::List(columns.iter().map(|column| column.get(row)).collect())
            }
            Self::Packed(packed) => {
                Value::decode(packed.codec, Some(&packed.payload(row)), packed.route)
            }
        }
    }

    /// Return the encoded value of a row for a route with this codec. None if only the caller can encode it.
    fn encoded(&self, row: usize, codec: Codec, route: usize) -> Option<Payload> {
        match self {
            Self::Packed(packed) if packed.lies_on(codec, route) => Some(packed.payload(row)),
            Self::Values(values) => values[row].encode(codec, route),
            _ => self.get(row).encode(codec, route),
        }
    }

    /// Return the values as those of another route with the same schema.
    pub(crate) fn moved(self, from: usize, to: usize) -> Self {
        let value = |value| match value {
            Value::Encoded(payload, of, json) if of as usize == from => {
                Value::Encoded(payload, to as u32, json)
            }
            other => other,
        };
        match self {
            Self::Values(values) => Self::Values(values.into_iter().map(value).collect()),
            Self::Same(same) => Self::Same(value(same)),
            Self::Packed(packed) if packed.route == from => {
                let route = to;
                Self::Packed(Packed { route, ..packed })
            }
            other => other,
        }
    }

    /// Build the most compact column for these values.
    pub fn of(values: Vec<Value>) -> Self {
        let float = |value: &Value| match value {
            Value::Float(float) => Some(*float),
            _ => None,
        };
        let int = |value: &Value| match value {
            Value::Int(int) => Some(*int),
            _ => None,
        };
        match values.first() {
            Some(Value::Float(_)) => {
                if let Some(floats) = values.iter().map(float).collect() {
                    return Self::Floats(floats);
                }
            }
            Some(Value::Int(_)) => {
                if let Some(ints) = values.iter().map(int).collect() {
                    return Self::Ints(ints);
                }
            }
            _ => {}
        }
        Self::Values(values)
    }

    fn keep(&mut self, picks: &[u32]) {
        match self {
            Self::Floats(floats) => *floats = pick(floats, picks),
            Self::Ints(ints) => *ints = pick(ints, picks),
            Self::Values(values) => *values = pick(values, picks),
            Self::Same(_) => {}
            Self::Zip(columns) => columns.iter_mut().for_each(|column| column.keep(picks)),
            Self::Packed(packed) => packed.places = pick(&packed.places, picks),
        }
    }

    fn split_off(&mut self, at: usize) -> Self {
        match self {
            Self::Floats(floats) => Self::Floats(floats.split_off(at)),
            Self::Ints(ints) => Self::Ints(ints.split_off(at)),
            Self::Values(values) => Self::Values(values.split_off(at)),
            Self::Same(value) => Self::Same(value.clone()),
            Self::Zip(columns) => Self::Zip(
                columns
                    .iter_mut()
                    .map(|column| column.split_off(at))
                    .collect(),
            ),
            Self::Packed(packed) => Self::Packed(Packed {
                places: packed.places.split_off(at),
                ..packed.clone()
            }),
        }
    }

    /// Whether the engine can encode all values for this route.
    pub(crate) fn fits(&self, len: usize, codec: Codec, route: usize) -> bool {
        match (codec, self) {
            (Codec::Float, Self::Floats(_)) | (Codec::Int, Self::Ints(_)) => true,
            (_, Self::Packed(packed)) if packed.lies_on(codec, route) => true,
            _ => (0..len).all(|row| self.encoded(row, codec, route).is_some()),
        }
    }

    /// Return the values as they would be after encoding and decoding on a route for which `fits` is true.
    pub(crate) fn laid(self, len: usize, codec: Codec, route: usize) -> Self {
        match (codec, &self) {
            (Codec::Float, Self::Floats(_)) | (Codec::Int, Self::Ints(_)) => self,
            (_, Self::Packed(packed)) if packed.lies_on(codec, route) => self,
            _ => {
                let laid = |row| {
                    let payload = self.encoded(row, codec, route);
                    Value::decode(codec, payload.as_ref(), route)
                };
                Self::of((0..len).map(laid).collect())
            }
        }
    }
}

fn pick<T: Clone>(from: &[T], picks: &[u32]) -> Vec<T> {
    picks
        .iter()
        .map(|row| from[*row as usize].clone())
        .collect()
}

/// Offsets from a first number: one for each row. None stands for 0, 1, 2 and so on.
#[derive(Clone, Debug, Default)]
pub(crate) struct Steps(Option<Arc<[u32]>>);

/// Return the first of `len` rows whose time is not before `time`. The times must be sorted.
pub(crate) fn first_from(times: &Times, len: usize, time: i64) -> usize {
    match times {
        Times::Same(same) if *same >= time => 0,
        Times::Same(_) => len,
        Times::Each(times) => times.partition_point(|one| *one < time),
    }
}

impl Steps {
    pub(crate) fn at(&self, row: usize) -> u32 {
        self.0.as_ref().map_or(row as u32, |steps| steps[row])
    }

    fn keep(&mut self, picks: &Arc<[u32]>) {
        self.0 = Some(match &self.0 {
            None => picks.clone(),
            Some(steps) => pick(steps, picks).into(),
        });
    }

    fn split_off(&mut self, at: usize, len: usize) -> Self {
        let steps = |from: usize, to: usize| (from..to).map(|row| self.at(row)).collect();
        let (head, tail) = (steps(0, at), steps(at, len));
        self.0 = Some(head);
        Self(Some(tail))
    }
}

/// An event id for each row, all of one route and incarnation.
#[derive(Clone, Debug)]
pub(crate) struct Ids {
    first: EventId,
    steps: Steps,
}

impl Ids {
    /// Consecutive ids.
    fn from(first: EventId) -> Self {
        let steps = Steps::default();
        Self { first, steps }
    }

    pub(crate) fn at(&self, row: usize) -> EventId {
        let seq = self.first.seq + u64::from(self.steps.at(row));
        EventId { seq, ..self.first }
    }

    fn split_off(&mut self, at: usize, len: usize) -> Self {
        let mut tail = self.clone();
        if self.steps.0.is_none() {
            tail.first.seq += at as u64;
        } else {
            tail.steps = self.steps.split_off(at, len);
        }
        tail
    }
}

/// The parents of a row.
#[derive(Clone, Debug)]
pub(crate) enum Parents {
    /// The event with the row's id.
    Own,
    /// That event and this many before it, but none before the given number.
    Back(u64, u64),
    /// That event and these ranges.
    And(Arc<[ParentRange]>),
}

/// Items as columns.
#[derive(Clone, Debug)]
pub struct Chunk {
    len: usize,
    /// The values.
    pub values: Column,
    /// Device times.
    pub times: Times,
    /// Partition keys, if there are any.
    pub keys: Option<Vec<Arc<str>>>,
    /// The index of the value in the run that caused each row.
    rows: Steps,
    pub(crate) ids: Ids,
    /// The event at which the chain of causes began. Its id determines the trace.
    causality: Ids,
    /// The last parent, if it differs between rows.
    cause: Option<Ids>,
    pub(crate) parents: Parents,
    /// What `parents` refers to instead of `ids`, if those are of an intermediate route.
    sources: Option<Ids>,
    /// The properties that all rows share. Its value, ids and lineage are not used.
    pub(crate) common: Item,
}

/// Progress among the batches of a run.
#[derive(Clone, Debug)]
pub struct Mark {
    /// The index of the value in the run that caused it.
    pub(crate) row: u32,
    pub(crate) progress: Progress,
}

/// A part of a run: columns, or single items with the index of the value in the run that caused each.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few for each run")]
pub enum Batch {
    /// Columns.
    Chunk(Chunk),
    /// Single items.
    Items(Vec<(u32, Item)>),
    /// No items, but the progress of an origin. It keeps its place among the batches.
    Mark(Mark),
}

impl Batch {
    /// Whether there is nothing to pass on.
    pub fn is_empty(&self) -> bool {
        match self {
            Self::Chunk(chunk) => chunk.is_empty(),
            Self::Items(items) => items.is_empty(),
            Self::Mark(_) => false,
        }
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        match self {
            Self::Chunk(chunk) => chunk.len(),
            Self::Items(items) => items.len(),
            Self::Mark(_) => 0,
        }
    }

    /// Convert to single items.
    pub fn into_items(self) -> Vec<(u32, Item)> {
        match self {
            Self::Chunk(chunk) => chunk.items(),
            Self::Items(items) => items,
            Self::Mark(_) => Vec::new(),
        }
    }
}

impl Chunk {
    /// Create the items of events that are published now. `first` is the id of the first.
    pub fn published(
        first: EventId,
        values: Column,
        len: usize,
        times: Times,
        keys: Option<Vec<Arc<str>>>,
        common: Item,
    ) -> Self {
        let ids = Ids::from(first);
        Self {
            len,
            values,
            times,
            keys,
            rows: Steps::default(),
            causality: ids.clone(),
            ids,
            cause: None,
            parents: Parents::Own,
            sources: None,
            common,
        }
    }

    /// Create the items of consecutive events for a reader at this edge. Returns None if the events differ in more than
    /// values, times and keys, are sampled, or were derived. Each must then be a single item.
    pub(crate) fn of_events(
        events: &[(u32, Arc<Event>)],
        codec: Codec,
        route: usize,
        edge: u32,
    ) -> Option<Self> {
        let first = &events.first()?.1;
        let alike = |(at, (_, event)): (usize, &(u32, Arc<Event>))| {
            event.seq == first.seq + at as u64
                && (event.producer, event.incarnation) == (first.producer, first.incarnation)
                && (event.ingest, event.logical) == (first.ingest, first.logical)
                && (event.epoch, event.qos, event.taints) == (first.epoch, first.qos, first.taints)
                && (event.key.is_some(), &event.clock, &event.correlation)
                    == (first.key.is_some(), &first.clock, &first.correlation)
                && event.labels == first.labels
                && event.causality.is_none()
                && event.mirror.is_none()
                && event.origin.is_default()
                && event.result == 0
                && !event.is_intermediate
                && !event.is_lazy()
                && event.parents.is_empty()
                && !event.sampled
                && event.trace.is_none()
                && event.context.is_none()
        };
        if !events.iter().enumerate().all(alike) {
            return None;
        }
        let value = |event: &Event| Value::decode(codec, event.payload.as_ref(), route);
        let values = events.iter().map(|(_, event)| value(event)).collect();
        let times = events.iter().map(|(_, event)| event.time).collect();
        let keys = events.iter().map(|(_, event)| event.key.clone()).collect();
        let mut chunk = Self::published(
            first.id(),
            Column::of(values),
            events.len(),
            Times::Each(times),
            keys,
            Item::enter(first, Value::None, edge),
        );
        if events.iter().zip(0..).any(|(event, at)| event.0 != at) {
            chunk.rows = Steps(Some(events.iter().map(|event| event.0).collect()));
        }
        Some(chunk)
    }

    /// The number of items.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no items.
    pub fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The index of the value in the run that caused each row.
    pub(crate) fn steps(&self) -> Steps {
        self.rows.clone()
    }

    /// The index of the value in the run that caused a row.
    pub fn row(&self, row: usize) -> u32 {
        self.rows.at(row)
    }

    /// Return a row as a single item.
    pub fn item(&self, row: usize) -> Item {
        self.item_with(row, self.values.get(row))
    }

    pub(crate) fn item_with(&self, row: usize, value: Value) -> Item {
        let id = self.ids.at(row);
        Item::from(Record {
            value,
            id,
            cause: match &self.cause {
                Some(cause) => Some(cause.at(row)),
                None => self.common.cause,
            },
            time: self.times.get(row),
            ingest: self.common.ingest,
            key: self.keys.as_ref().map(|keys| keys[row].clone()),
            lineage: Lineage {
                trace: None,
                sampled: false,
                context: None,
                causality: self.causality.at(row),
                parents: match &self.parents {
                    Parents::Own if self.sources.is_none() => Vec::new(),
                    _ => self.ranges(row),
                },
            },
            ..Record::clone(&self.common)
        })
    }

    /// Return the first id, if the rows are consecutive events without taints.
    pub(crate) fn plain(&self) -> Option<EventId> {
        let unmarked = self.common.taints == 0 && self.common.labels.is_empty();
        let whole = self.ids.steps.0.is_none().then_some(self.ids.first);
        whole.filter(|_| unmarked && matches!(self.parents, Parents::Own) && self.sources.is_none())
    }

    /// Return the event that the parents of a row refer to.
    pub(crate) fn source(&self, row: usize) -> EventId {
        self.sources.as_ref().unwrap_or(&self.ids).at(row)
    }

    /// Return the id and the causality of a row.
    pub(crate) fn chain_of(&self, row: usize) -> (EventId, EventId) {
        (self.ids.at(row), self.causality.at(row))
    }

    pub(crate) fn ranges(&self, row: usize) -> Vec<ParentRange> {
        let own = self.source(row).range();
        match &self.parents {
            Parents::Own => vec![own],
            Parents::Back(back, oldest) => vec![ParentRange {
                first: own.last.saturating_sub(*back).max(*oldest),
                ..own
            }],
            Parents::And(more) => std::iter::once(own).chain(more.iter().copied()).collect(),
        }
    }

    /// Keep only these rows.
    pub fn keep(&mut self, picks: Vec<u32>) {
        if picks.len() == self.len {
            return;
        }
        self.len = picks.len();
        self.values.keep(&picks);
        if let Times::Each(times) = &mut self.times {
            *times = pick(times, &picks);
        }
        if let Some(keys) = &mut self.keys {
            *keys = pick(keys, &picks);
        }
        let picks: Arc<[u32]> = picks.into();
        self.rows.keep(&picks);
        for ids in [&mut self.ids, &mut self.causality] {
            ids.steps.keep(&picks);
        }
        for ids in self.cause.iter_mut().chain(&mut self.sources) {
            ids.steps.keep(&picks);
        }
    }

    /// Split off the rows from `at` on.
    #[must_use]
    pub fn split_off(&mut self, at: usize) -> Self {
        let len = self.len;
        let tail = Self {
            len: len - at,
            values: self.values.split_off(at),
            times: match &mut self.times {
                Times::Same(time) => Times::Same(*time),
                Times::Each(times) => Times::Each(times.split_off(at)),
            },
            keys: self.keys.as_mut().map(|keys| keys.split_off(at)),
            rows: self.rows.split_off(at, len),
            ids: self.ids.split_off(at, len),
            causality: self.causality.split_off(at, len),
            cause: self.cause.as_mut().map(|cause| cause.split_off(at, len)),
            parents: self.parents.clone(),
            sources: self.sources.as_mut().map(|ids| ids.split_off(at, len)),
            common: self.common.clone(),
        };
        self.len = at;
        tail
    }

    /// Return all rows as single items, each with the index of the value that caused it.
    pub fn items(&self) -> Vec<(u32, Item)> {
        (0..self.len)
            .map(|row| (self.row(row), self.item(row)))
            .collect()
    }

    /// Add `other` to the causes of all rows. Returns false, and changes nothing, if the result would differ between
    /// rows, or might have too many labels.
    pub(crate) fn also(&mut self, other: &Item) -> bool {
        let lineage = &other.lineage;
        let labels = self.common.labels.len() + other.labels.len();
        if !matches!(self.parents, Parents::Own) || labels > TEXTS_MAX {
            return false;
        }
        let own = self.source(0).range();
        let mut parents = vec![own];
        let mut whole = true;
        let one = [other.id.range()];
        let ranges = if lineage.parents.is_empty() {
            &one[..]
        } else {
            &lineage.parents
        };
        for range in ranges.iter().filter(|range| range.first != 0) {
            if range.route == own.route {
                return false;
            }
            whole &= add_range(&mut parents, *range);
        }
        self.parents = Parents::And(parents[1..].into());
        self.common.edge = 0;
        self.mark(other.taints);
        if !whole {
            self.mark(LINEAGE_TRUNCATED);
        }
        for label in &other.labels {
            if !self.common.labels.contains(label) {
                self.common.labels.push(label.clone());
            }
        }
        true
    }

    /// Add taints to all rows.
    pub(crate) fn mark(&mut self, taints: u64) {
        self.common.taints = taint::join(self.common.taints, taints);
    }

    /// Return the taints that the events will have on a route.
    pub(crate) fn taints_on(&self, on: &Landing) -> u64 {
        taint::normalize(self.common.taints | on.marks)
    }

    /// Return the event that a row becomes on a route.
    pub(crate) fn event(&self, row: usize, on: &Landing) -> Event {
        let seq = on.first.seq + row as u64;
        let own = EventId { seq, ..on.first };
        let derived = on.operator.is_some();
        let causality = self.causality.at(row);
        let said = || Extra {
            logical: self.common.logical,
            epoch: self.common.epoch,
            qos: self.common.qos,
            trace: (!derived && causality != own).then(|| root_trace(&causality)),
            context: None,
            causality: derived.then_some(causality),
            clock: self.common.clock.clone(),
            key: self.keys.as_ref().map(|keys| keys[row].clone()),
            correlation: self.common.correlation.clone(),
            operator: on.operator.clone(),
            payload_ref: None,
            guards: self.common.guards.clone(),
            labels: self.common.labels.clone(),
            parents: if derived {
                self.ranges(row).into()
            } else {
                event::Parents::None
            },
            is_intermediate: on.is_intermediate,
            origin: self.common.origin.clone().in_epoch(on.epoch),
            result: 0,
            is_provisional: false,
            mirror: None,
            is_unproven: false,
            revision: None,
            reading: 0,
        };
        let nothing = !derived && causality == own && self.keys.is_none() && self.common.is_usual();
        Event {
            route: own.route,
            producer: own.producer,
            incarnation: own.incarnation,
            seq,
            seq_link: on.link.map_or(0, |link| link + row as u64),
            time: self.times.get(row),
            ingest: self.common.ingest,
            taints: self.taints_on(on),
            sampled: false,
            payload: self.values.encoded(row, on.codec, on.index),
            extra: if nothing { None } else { said().held() },
        }
    }

    /// Return the events that the rows become on a route as a table. None if they differ in more than a table holds.
    pub(crate) fn table(&self, on: &Landing) -> Option<Table> {
        let roots = on.operator.is_none()
            && self.causality.first == on.first
            && self.causality.steps.0.is_none();
        if self.len < 2 || !roots || self.keys.is_some() {
            return None;
        }
        let (buffer, places) = match &self.values {
            Column::Packed(packed) if packed.lies_on(on.codec, on.index) && packed.is_dense() => {
                (packed.buffer.clone(), packed.places.clone())
            }
            // Their events share the payloads, which a table would copy.
            Column::Values(_) => return None,
            values => {
                let (mut buffer, mut places) = (Vec::new(), Vec::with_capacity(self.len));
                for row in 0..self.len {
                    let payload = values.encoded(row, on.codec, on.index)?;
                    places.push((buffer.len(), payload.len()));
                    buffer.extend_from_slice(&payload);
                }
                (Arc::new(buffer), places)
            }
        };
        Some(Table {
            first: Event {
                payload: None,
                ..self.event(0, on)
            },
            times: self.times.clone(),
            buffer,
            places,
        })
    }

    /// Convert the rows to the items that a reader of the route gets at this edge.
    pub(crate) fn enter(mut self, on: &Landing, edge: u32) -> Self {
        let own = Ids::from(on.first);
        let sources = self.sources.take().unwrap_or_else(|| self.ids.clone());
        if on.operator.is_some() {
            self.cause = match &self.parents {
                Parents::And(more) => {
                    self.common.cause = more.last().map(ParentRange::last_id);
                    None
                }
                _ => Some(sources.clone()),
            };
        }
        self.ids = own;
        if on.is_intermediate {
            self.sources = Some(sources);
        } else {
            self.parents = Parents::Own;
        }
        if on.link.is_some() {
            self.common.origin = OriginId::remote(on.first.route, on.first.producer, 0).into();
        }
        self.common.edge = edge;
        self.common.guards = Vec::new();
        self.common.taints = self.taints_on(on);
        self
    }
}

/// The route on which the rows of a chunk become events.
#[derive(Clone, Debug)]
pub(crate) struct Landing {
    /// The id of the first event.
    pub(crate) first: EventId,
    /// The index of the route.
    pub(crate) index: usize,
    pub(crate) codec: Codec,
    /// Taints that every event of the route gets.
    pub(crate) marks: u64,
    pub(crate) is_intermediate: bool,
    /// See `Origin::epoch`.
    pub(crate) epoch: u16,
    /// The operator that derived the events. None if they were published.
    pub(crate) operator: Option<Arc<str>>,
    /// The link number of the first event, if a remote producer published the events. None if they are from this graph.
    pub(crate) link: Option<u64>,
}
