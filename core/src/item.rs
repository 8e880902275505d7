//! The items that stages of a node exchange: a value with its envelope.

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::event::{Event, EventId, ParentRange, add_range, root_trace};
use crate::gap::{Cause, Gap};
use crate::hash::digest;
use crate::key;
use crate::origin::{Origin, WriterId};
use crate::progress::{News, Progress};
use crate::registry::LINEAGE_TRUNCATED;
use crate::taint;
use crate::text::TEXT_BYTES_MAX;
use crate::trace_context::{Link, TraceContext};
use crate::value::{Fault, Value};

/// One record on its way through a node. It is a pointer, because items are moved between stages often.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Item(Box<Record>);

impl From<Record> for Item {
    fn from(record: Record) -> Self {
        Self(Box::new(record))
    }
}

impl Deref for Item {
    type Target = Record;

    fn deref(&self) -> &Record {
        &self.0
    }
}

impl DerefMut for Item {
    fn deref_mut(&mut self) -> &mut Record {
        &mut self.0
    }
}

/// The content of an item. It is plain data, so a checkpoint can contain it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Record {
    /// The value.
    pub value: Value,
    /// The event that entered the node as this item, or the event that caused the operator to emit it.
    pub id: EventId,
    /// The last parent of that event, such as the write that a report or an acknowledgement refers to.
    pub cause: Option<EventId>,
    /// The edge by which the event entered the node. 0 if the item no longer stands for a single event. Not part of a
    /// checkpoint, because edge numbers differ between runs.
    #[serde(skip)]
    pub edge: u32,
    /// Device time, ns.
    pub time: i64,
    /// The steady time when the causing event was accepted, ns. Operators use it as the current time.
    pub ingest: i64,
    /// Logical time.
    pub logical: u64,
    /// Control epoch.
    pub epoch: u64,
    /// Quality-of-service class.
    pub qos: u8,
    /// The full key, which has the device and the key. See `key.rs`.
    pub key: Option<Arc<str>>,
    /// Clock domain of `time`.
    pub clock: Option<Arc<str>>,
    /// Id of the request or job that the item belongs to.
    pub correlation: Option<Arc<str>>,
    /// Security labels of all inputs.
    pub labels: Vec<Arc<str>>,
    /// Conditions that were checked, such as the proof of a repair.
    pub guards: Vec<Arc<str>>,
    /// Taint bits.
    pub taints: u64,
    /// Where the item comes from.
    pub lineage: Lineage,
    /// Whose watermark its time belongs to.
    pub origin: Origin,
    /// See `Extra::result`. Those of other producers are made unique in this graph.
    pub result: u64,
    /// See `Extra::is_provisional`.
    pub is_provisional: bool,
    /// Whether it changes a running state, and leaves its results to a repair. See `operator/running.rs`.
    #[serde(skip)]
    pub is_muted: bool,
}

/// What a function of `key_by` does with an item.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Regrouping {
    /// It replaces the key and the device.
    Shared,
    /// It replaces only the key.
    PerDevice,
    /// It pairs the value with the new key, for the stage of `key_writers.rs`.
    Paired,
}

/// The trace, causality and parents of an event that is made from an item.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Lineage {
    /// The trace of the event with the item's id. None stands for the default trace of `causality`.
    pub trace: Option<[u8; 16]>,
    /// Whether that trace is recorded.
    pub sampled: bool,
    /// What else is known about that trace, and the sampled inputs.
    pub context: Option<Arc<TraceContext>>,
    /// The event at which the chain of causes began.
    pub causality: EventId,
    /// The parents. Empty stands for the single event with the item's id, and the range of the default id for none.
    pub parents: Vec<ParentRange>,
}

impl Lineage {
    /// Take the trace, the sampling decision and the causality of `other`. The parents and the links stay.
    pub(crate) fn continue_trace(&mut self, other: &Self) {
        self.trace = other.trace;
        self.sampled = other.sampled;
        self.causality = other.causality;
        if self.context.is_some() || other.context.is_some() {
            let (own, other) = (self.context_mut(), other.context.as_deref());
            own.state = other.and_then(|other| other.state.clone());
            own.span = other.and_then(|other| other.span);
        }
    }

    /// Forget the window whose result the item was.
    #[cold]
    pub(crate) fn leave_window(&mut self) {
        if let Some(context) = self.context.take_if(|context| context.window.is_some()) {
            self.context = TraceContext {
                window: None,
                ..Arc::unwrap_or_clone(context)
            }
            .held();
        }
    }

    /// Return the context to change it. Creates it if necessary.
    pub(crate) fn context_mut(&mut self) -> &mut TraceContext {
        Arc::make_mut(self.context.get_or_insert_default())
    }
}

impl Item {
    /// Create the item of an event that entered by an edge.
    pub fn enter(event: &Event, value: Value, edge: u32) -> Self {
        let id = event.id();
        Self::from(Record {
            value,
            id,
            cause: event.parents.last().map(ParentRange::last_id),
            edge,
            time: event.time,
            ingest: event.ingest,
            logical: event.logical,
            epoch: event.epoch,
            qos: event.qos,
            key: event.key.clone(),
            clock: event.clock.clone(),
            correlation: event.correlation.clone(),
            labels: event.labels.clone(),
            guards: Vec::new(),
            taints: event.taints,
            lineage: Lineage {
                trace: event.trace,
                sampled: event.sampled,
                context: event.context.as_deref().and_then(TraceContext::inherited),
                causality: event.causality.unwrap_or(id),
                parents: match (event.is_intermediate, &event.parents[..]) {
                    (false, _) => Vec::new(),
                    (true, []) => vec![EventId::default().range()],
                    (true, parents) => parents.to_vec(),
                },
            },
            origin: Origin::of(event),
            result: match event.result {
                result if result == 0 || event.seq_link == 0 => result,
                result => digest(&[&event.local_route(), &event.producer, &result.to_be_bytes()]),
            },
            is_provisional: event.is_provisional,
            is_muted: false,
        })
    }

    /// Whether an event of this item has only default fields besides its times, key and lineage.
    pub(crate) fn is_usual(&self) -> bool {
        (self.logical, self.epoch, self.qos) == (0, 0, 0)
            && self.clock.is_none()
            && self.correlation.is_none()
            && self.guards.is_empty()
            && self.labels.is_empty()
            && self.result == 0
            && self.origin.is_default()
    }

    /// Return the full key that `key_by` gives this item for a value. None is the absence of a key. It has the item's
    /// device only with `per_device`.
    pub(crate) fn regrouped(&self, by: &Value, per_device: bool) -> Result<key::FullKey, Fault> {
        let key = by.key();
        if key.is_none() && !matches!(by, Value::None) {
            return Err("the partition key is not a text, int, float or bool");
        }
        let device = key::device(self.key.as_deref()).filter(|_| per_device);
        match key::join(device, key) {
            Some(full) if full.len() > TEXT_BYTES_MAX => Err("the key is longer than 4,096 bytes"),
            full => Ok(full),
        }
    }

    /// Give the item the key that a function of `key_by` has returned.
    pub(crate) fn regroup(&mut self, by: &Value, how: Regrouping) -> Result<(), Fault> {
        let per_device = how == Regrouping::PerDevice;
        let key = self.regrouped(by, per_device)?;
        if how == Regrouping::Paired {
            self.value = Value::List([std::mem::take(&mut self.value), by.clone()].into());
            return Ok(());
        }
        self.key = key;
        self.0.origin.share(self.0.key.as_deref(), per_device);
        Ok(())
    }

    /// Return the `cause` that the results of this item have. It is the default id if they have no parents.
    pub(crate) fn as_cause(&self) -> EventId {
        let parents = self.lineage.parents.iter();
        let last = parents.map(ParentRange::last_id).rfind(|id| id.seq != 0);
        let own = self.lineage.parents.is_empty().then_some(self.id);
        last.or(own).unwrap_or_default()
    }

    /// Return the item with another value.
    #[must_use]
    pub fn with(mut self, value: Value) -> Self {
        self.value = value;
        self
    }

    /// Add `other` to the causes of this item: its parents and its taints. This item keeps its trace.
    pub fn also(&mut self, other: &Self) {
        let this = &mut *self.0;
        if this.lineage.parents.is_empty() {
            this.lineage.parents.push(this.id.range());
        }
        let whole = if other.lineage.parents.is_empty() {
            add_range(&mut this.lineage.parents, other.id.range())
        } else {
            other
                .lineage
                .parents
                .iter()
                .all(|range| add_range(&mut this.lineage.parents, *range))
        };
        if !whole {
            this.taints = taint::join(this.taints, LINEAGE_TRUNCATED);
        }
        self.inherit(other);
    }

    /// Return the span below which this item is processed. None if it is not sampled.
    pub(crate) fn link(&self) -> Option<Link> {
        let lineage = &self.lineage;
        lineage.sampled.then(|| {
            let trace = lineage
                .trace
                .unwrap_or_else(|| root_trace(&lineage.causality));
            Link::new(trace, &self.id, lineage.context.as_deref())
        })
    }

    /// Keep the sampled inputs of both items, because either may become the parent of the result.
    #[cold]
    fn link_to(&mut self, other: &Self) {
        let earlier = other
            .lineage
            .context
            .iter()
            .flat_map(|context| &context.links);
        for link in self
            .link()
            .into_iter()
            .chain(earlier.copied())
            .chain(other.link())
        {
            self.lineage.context_mut().link(link);
        }
    }

    /// Like `also`, but without the parents.
    pub(crate) fn inherit(&mut self, other: &Self) {
        if self.lineage.sampled || other.lineage.sampled || other.lineage.context.is_some() {
            self.link_to(other);
        }
        let this = &mut *self.0;
        this.taints = taint::join(this.taints, other.taints);
        for label in &other.labels {
            if !this.labels.contains(label) {
                this.labels.push(label.clone());
            }
        }
    }

    /// Add taints.
    pub fn mark(&mut self, taints: u64) {
        self.taints = taint::join(self.taints, taints);
    }

    /// Return the item as one that no longer stands for a single event, so it is not counted on an edge.
    #[must_use]
    pub fn made(mut self) -> Self {
        self.edge = 0;
        self
    }
}

/// The writer, the key and the time of an item.
pub type Position = (WriterId, key::FullKey, i64);

impl Record {
    /// Return what its gap needs if it is lost.
    #[inline]
    pub(crate) fn position(&self) -> Position {
        (self.origin.id.writer(), self.key.clone(), self.time)
    }

    /// Return the gap of its result, which a stage may have omitted because of another gap.
    #[cold]
    pub(crate) fn missing_result(&self) -> Progress {
        Progress {
            origin: self.origin.id,
            epoch: 0,
            news: News::Gap(Gap::at(Cause::Tainted, &self.key, self.time)),
        }
    }
}
