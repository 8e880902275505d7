//! Origins. An origin is a sequence of events in the order of their times, which has a watermark of its own.
//!
//! It belongs to a **writer**: one source of a producer on a route. A batch contains only the source and the name of an
//! origin, and its reader adds the route and the authenticated producer, so no producer can advance another's origin.

use std::ops::RangeInclusive;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::hash::{digest, mix};
use crate::tag::{NAMELESS, Tag};

/// The item's time does not advance the watermark of its origin. Only progress reports do.
pub const EXPLICIT: u16 = 1;
/// The item's key is from `key_by`, so any origin may write it.
pub const SHARED: u16 = 2;
/// The item's key is the name of its origin.
pub const BY_KEY: u16 = 4;
/// The item has no origin, and holds no result back.
pub const NONE: u16 = 8;
/// No later item of the item's key and origins has an earlier time, although their watermarks do not say so yet.
pub const ORDERED: u16 = 16;
/// The origin is the output of a stage on event time.
pub const DERIVED: u16 = 32;
/// The item's time was too far ahead of the time at which it was first stored.
pub const AHEAD: u16 = 64;
/// The item's key had further origins of the same producer, which have ended. A reader may not have heard of that yet.
pub const SUCCESSOR: u16 = 128;
/// The item's device is the name of its origin.
pub const BY_DEVICE: u16 = 256;
/// The item's writer has declared a maximum age, so the reports of its clock are the watermark of all its items.
pub const BOUNDED: u16 = 512;
/// The origins of the item's key have ended. Its own only stands in for them, and later items of the key do not wait for it.
pub const STAND_IN: u16 = 1024;
/// All flags.
pub const FLAGS: u16 = 2047;

/// Stands for all sources of a producer.
pub const ANY_SOURCE: u64 = u64::MAX;
/// Stands for all producers of a route. Its source is `ANY_SOURCE`.
pub const ANY_PRODUCER: Tag = [u8::MAX; 8];
/// The producer under which a reader states what is still ahead of it in the store.
pub const STORE: Tag = *b"\xffunread\xff";

/// Maximum number of origins of one key, and of one item.
pub const WRITERS_MAX: usize = 16;
/// The producer of all remote origins whose producer has no name, because each restart gives it a new tag.
const UNNAMED: Tag = [0, 0, 0, 0, 0, 0, 0, 1];

/// Identifies an origin. Route and producer are zero for an origin in this graph, and in a batch.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
pub struct OriginId {
    /// The route on which its events are published.
    pub route: Tag,
    /// Their producer.
    pub producer: Tag,
    /// See `WriterId`.
    pub source: u64,
    /// 0 for the writer itself.
    pub name: u64,
}

/// Identifies the writer of origins.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct WriterId {
    /// The route on which its events are published.
    pub route: Tag,
    /// Their producer.
    pub producer: Tag,
    /// A connector of the producer, or a writer of a pipeline's input. 0 for the producer itself.
    pub source: u64,
}

impl WriterId {
    /// Return its origin with a name.
    #[inline]
    pub fn origin(self, name: u64) -> OriginId {
        let Self {
            route,
            producer,
            source,
        } = self;
        OriginId {
            route,
            producer,
            source,
            name,
        }
    }

    /// Return another writer of the same producer.
    #[must_use]
    pub fn with_source(self, source: u64) -> Self {
        Self { source, ..self }
    }

    /// Return itself, and the writers that stand for all of its producer and of its route.
    pub fn covering(self) -> [Self; 3] {
        let of_producer = self.with_source(ANY_SOURCE);
        let of_route = Self {
            producer: ANY_PRODUCER,
            ..of_producer
        };
        [self, of_producer, of_route]
    }

    /// Return the writers that it stands for. They include itself.
    pub fn range(self) -> RangeInclusive<Self> {
        let first = match (self.producer, self.source) {
            (ANY_PRODUCER, ANY_SOURCE) => Self {
                route: self.route,
                ..Self::default()
            },
            (_, ANY_SOURCE) => self.with_source(0),
            _ => self,
        };
        first..=self
    }

    /// Whether it is in this graph.
    #[inline]
    pub fn is_local(&self) -> bool {
        self.producer == Tag::default()
    }

    /// Return a number that no other writer has. It is also the source that stands for it in the output of this graph.
    pub fn hash(&self) -> u64 {
        digest(&[&self.route, &self.producer, &self.source.to_be_bytes()])
    }
}

impl OriginId {
    /// Return an origin in this graph.
    pub fn local(name: u64) -> Self {
        Self {
            name,
            ..Self::default()
        }
    }

    /// Return an origin of another producer.
    #[inline]
    pub fn remote(route: Tag, producer: Tag, name: u64) -> Self {
        let is_unnamed = producer.starts_with(&NAMELESS);
        Self {
            route,
            producer: if is_unnamed { UNNAMED } else { producer },
            source: 0,
            name,
        }
    }

    /// Whether the origin is in this graph.
    #[inline]
    pub fn is_local(&self) -> bool {
        self.producer == Tag::default()
    }

    /// Return its writer.
    #[inline]
    pub fn writer(&self) -> WriterId {
        let Self {
            route,
            producer,
            source,
            ..
        } = *self;
        WriterId {
            route,
            producer,
            source,
        }
    }

    /// Return what it is in the batches and reports of this graph.
    #[must_use]
    pub fn in_output(&self) -> Self {
        if self.is_local() {
            return *self;
        }
        Self {
            source: self.writer().hash(),
            ..Self::local(self.name)
        }
    }

    /// Return what an origin of a batch or a report is for its reader.
    #[must_use]
    pub fn written_by(&self, route: Tag, producer: Tag) -> Self {
        Self {
            source: self.source,
            ..Self::remote(route, producer, self.name)
        }
    }

    /// Return the origin that stands for this one behind a stage, where the same input has another watermark.
    #[must_use]
    pub fn behind(self, stage: u64) -> Self {
        Self {
            name: mix(self.name ^ stage),
            ..self
        }
    }
}

/// The origin of an event or an item.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Option<Saved>", into = "Option<Saved>")]
pub struct Origin {
    /// The origin.
    pub id: OriginId,
    /// The further origins that write the key of a result.
    pub others: Option<Arc<[OriginId]>>,
    /// The constants of this module.
    pub flags: u16,
    /// If its producer sends progress reports with its events: a number that changes with the names of its origins.
    pub epoch: u16,
    /// If the item has a time of its own: when it was published by the clock of its writer, ns. Otherwise 0.
    pub published: i64,
}

type Saved = (OriginId, Option<Arc<[OriginId]>>, u16, u16, i64);

impl From<Option<Saved>> for Origin {
    fn from(saved: Option<Saved>) -> Self {
        let (id, others, flags, epoch, published) = saved.unwrap_or_default();
        Self {
            id,
            others,
            flags,
            epoch,
            published,
        }
    }
}

impl From<Origin> for Option<Saved> {
    fn from(origin: Origin) -> Self {
        (!origin.is_default()).then_some((
            origin.id,
            origin.others,
            origin.flags,
            origin.epoch,
            origin.published,
        ))
    }
}

impl From<OriginId> for Origin {
    fn from(id: OriginId) -> Self {
        Self { id, ..Self::LOCAL }
    }
}

impl Origin {
    /// The origin of the events that are published in this graph.
    pub const LOCAL: Self = Self {
        id: OriginId {
            route: [0; 8],
            producer: [0; 8],
            source: 0,
            name: 0,
        },
        others: None,
        flags: 0,
        epoch: 0,
        published: 0,
    };

    /// Return it as the origin of an event on a route with this epoch.
    #[inline]
    #[must_use]
    pub fn in_epoch(self, epoch: u16) -> Self {
        Self { epoch, ..self }
    }

    /// Return the form that a batch contains.
    #[must_use]
    pub fn in_batch(&self) -> Self {
        let named = OriginId::in_output;
        let mut origin = Self {
            id: named(&self.id),
            ..self.clone()
        };
        if !self.id.is_local() || self.id.name != 0 {
            origin.flags &= !(BY_KEY | BY_DEVICE);
        }
        if self.epoch == 0 {
            origin.make_implicit();
            origin.flags |= if self.id.is_local() {
                self.flags & (BOUNDED | if self.is_held() { EXPLICIT } else { 0 })
            } else {
                0
            };
        }
        origin.others = origin.others.map(|ids| ids.iter().map(named).collect());
        origin
    }

    /// Whether its source is waiting for history, and will report the watermark afterwards. From format level 5 on.
    #[inline]
    pub fn is_held(&self) -> bool {
        self.flags & (EXPLICIT | DERIVED) == EXPLICIT
    }

    /// Let the item's own time advance its origin, because no progress reports will follow it.
    #[inline]
    pub fn make_implicit(&mut self) {
        self.flags &= !(EXPLICIT | ORDERED | SUCCESSOR | BOUNDED | STAND_IN);
        self.others = None;
    }

    /// Like `make_implicit`, for an item with this time. Timers can then still fire early by the clock of its writer.
    #[inline]
    pub fn delay(&mut self, time: i64) {
        self.make_implicit();
        if self.published == 0 && !self.id.is_local() {
            self.published = time;
        }
    }

    /// Return the origin whose watermark applies to the item.
    #[inline]
    pub fn counted(&self) -> OriginId {
        if self.has(BOUNDED) {
            self.id.writer().origin(0)
        } else {
            self.id
        }
    }

    /// Return the origin of an item with this key that gets another time. Stamps are in order across devices, but such times are not.
    #[inline]
    pub fn retimed(&self, key: Option<&str>) -> OriginId {
        match crate::key::device(key).filter(|_| self.id.name == 0) {
            Some(device) => self.id.writer().origin(digest(&[device.as_bytes()])),
            None => self.id,
        }
    }

    /// Iterate over the writers of the item.
    pub fn writers(&self) -> impl Iterator<Item = WriterId> + '_ {
        self.ids().map(|id| id.writer())
    }

    /// Set `ORDERED`, unless the item's time says as much by advancing the only origin of its key.
    #[inline]
    pub fn set_ordered(&mut self) {
        if self.has(EXPLICIT | SUCCESSOR | STAND_IN) || self.others.is_some() {
            self.flags |= ORDERED;
        }
    }

    /// Note that `key_by` has given an item a full key. Any origin may write that, unless it includes the device.
    #[inline]
    pub fn share(&mut self, key: Option<&str>, per_device: bool) {
        self.flags &= !ORDERED;
        if !(per_device && crate::key::device(key).is_some()) {
            self.flags |= SHARED;
        }
    }

    /// Whether any of these flags is set.
    #[inline]
    pub fn has(&self, flags: u16) -> bool {
        self.flags & flags != 0
    }

    /// Whether it equals `LOCAL`.
    #[inline]
    pub fn is_default(&self) -> bool {
        *self == Self::LOCAL
    }

    /// Iterate over the origin and the further ones.
    pub fn ids(&self) -> impl Iterator<Item = OriginId> + '_ {
        let others = self.others.iter().flat_map(|ids| ids.iter().copied());
        std::iter::once(self.id).chain(others)
    }
}
