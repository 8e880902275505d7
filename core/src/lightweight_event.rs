//! Lightweight events: the short form of an event, which needs no allocation.
//!
//! Most events between operators have a value, one parent of the same graph, and no other field. As long as nobody
//! reads such an event, its lightweight form stands for it. The event that is made from it later is the same in every
//! field.
//!
//! An event with a key, several parents, a remote cause or a recorded trace has no such form, because those fields
//! need allocations.

use std::sync::Arc;

use crate::event::{Event, EventId, Extra, Parents, Tag};
use crate::item::{Item, Lineage, Record};
use crate::payload::Payload;
use crate::value::Value;

/// The operator of the events that a connection forwards.
pub const CONNECT: &str = "connect";

/// The route and number of another event of the same producer and incarnation.
type Relative = (Tag, u64);

/// See the module.
#[derive(Clone, Debug)]
pub struct LightweightEvent {
    pub(crate) id: EventId,
    /// The number 0 means that the event was published directly.
    parent: Relative,
    causality: Relative,
    time: i64,
    pub(crate) ingest: i64,
    pub(crate) taints: u64,
    pub(crate) payload: Payload,
    /// None stands for `CONNECT` if there is a parent.
    operator: Option<Arc<str>>,
}

/// Whether two events are of the same producer and incarnation.
#[inline]
pub(crate) fn related(one: &EventId, other: &EventId) -> bool {
    one.producer == other.producer && one.incarnation == other.incarnation
}

impl LightweightEvent {
    /// Return the lightweight form of an event that was published with only a value. None if its trace is recorded.
    #[inline]
    pub(crate) fn published(event: &Event) -> Option<Self> {
        Some(Self {
            id: event.id(),
            parent: Relative::default(),
            causality: (event.route, event.seq),
            time: event.time,
            ingest: event.ingest,
            taints: event.taints,
            payload: event.payload.clone().filter(|_| !event.sampled)?,
            operator: None,
        })
    }

    /// Whether a lightweight event can stand for the event `id` that is derived from an item.
    #[inline]
    pub(crate) fn fits(item: &Item, id: &EventId) -> bool {
        let lineage = &item.lineage;
        let simple =
            lineage.parents.is_empty() && lineage.trace.is_none() && lineage.context.is_none();
        let local = item.id.seq != 0 && related(&item.id, id) && related(&lineage.causality, id);
        let is_lazy = matches!(item.value, Value::Forwarded(_));
        simple && local && !is_lazy && !lineage.sampled && item.key.is_none() && item.is_usual()
    }

    /// Return the lightweight form of the result of an item that `fits`.
    #[inline]
    pub(crate) fn derived(item: &Item, id: EventId, payload: Payload, operator: Arc<str>) -> Self {
        Self {
            id,
            parent: (item.id.route, item.id.seq),
            causality: (item.lineage.causality.route, item.lineage.causality.seq),
            time: item.time,
            ingest: item.ingest,
            taints: item.taints,
            payload,
            operator: Some(operator),
        }
    }

    /// Return the lightweight form of a `related` event whose only parent is this one.
    #[inline]
    pub(crate) fn child(&self, id: EventId, payload: Payload, operator: Option<Arc<str>>) -> Self {
        Self {
            id,
            parent: (self.id.route, self.id.seq),
            payload,
            operator,
            ..*self
        }
    }

    fn relative(&self, (route, seq): Relative) -> EventId {
        EventId {
            route,
            seq,
            ..self.id
        }
    }

    fn parent(&self) -> Option<EventId> {
        (self.parent.1 != 0).then(|| self.relative(self.parent))
    }

    /// Make the event.
    pub(crate) fn event(&self) -> Arc<Event> {
        let extra = self.parent().map(|parent| {
            Arc::new(Extra {
                causality: Some(self.relative(self.causality)),
                operator: Some(self.operator.clone().unwrap_or_else(|| CONNECT.into())),
                parents: Parents::One([parent.range()]),
                ..Extra::default()
            })
        });
        Arc::new(Event {
            route: self.id.route,
            producer: self.id.producer,
            incarnation: self.id.incarnation,
            seq: self.id.seq,
            seq_link: 0,
            time: self.time,
            ingest: self.ingest,
            taints: self.taints,
            sampled: false,
            payload: Some(self.payload.clone()),
            extra,
        })
    }

    /// Return what `Item::enter` returns for the event.
    pub(crate) fn item(&self, value: Value, edge: u32) -> Item {
        Item::from(Record {
            value,
            id: self.id,
            cause: self.parent(),
            edge,
            time: self.time,
            ingest: self.ingest,
            taints: self.taints,
            lineage: Lineage {
                causality: self.relative(self.causality),
                ..Lineage::default()
            },
            ..Record::default()
        })
    }
}
