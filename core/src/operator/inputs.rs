//! The events of one tick of an actor.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::Item;
use super::tick::inputs_of;
use crate::event::{Event, EventId};
use crate::lightweight_event::LightweightEvent;
use crate::payload::Payload;
use crate::value::{Codec, Value};

/// The events of a tick, and the lineage of its results. All forms are saved as an item.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(from = "Item", into = "Item")]
pub enum Inputs {
    /// No events and no lineage.
    #[default]
    None,
    /// One event, with the number of its port.
    One(usize, LightweightEvent),
    /// Any number of events, as the operator `tick` lists them.
    Listed(Item),
}

impl From<Item> for Inputs {
    fn from(item: Item) -> Self {
        Self::Listed(item)
    }
}

impl From<Inputs> for Item {
    fn from(inputs: Inputs) -> Self {
        match inputs {
            Inputs::None => Self::default(),
            Inputs::One(port, lightweight) => {
                // A tick decodes an event by its port, not by this codec and route.
                let event = Value::Event(lightweight.event(), Codec::Foreign, 0);
                lightweight.item(Value::List([Value::count(port), event].into()), 0)
            }
            Inputs::Listed(item) => item,
        }
    }
}

impl Inputs {
    /// The id of the event that completed the tick.
    pub fn id(&self) -> EventId {
        match self {
            Self::None => EventId::default(),
            Self::One(_, lightweight) => lightweight.id,
            Self::Listed(item) => item.id,
        }
    }

    /// The taints of the results.
    #[inline]
    pub fn taints(&self) -> u64 {
        match self {
            Self::None => 0,
            Self::One(_, lightweight) => lightweight.taints,
            Self::Listed(item) => item.taints,
        }
    }

    /// The item of the tick, if its trace is recorded.
    #[inline]
    pub fn sampled(&self) -> Option<&Item> {
        match self {
            Self::Listed(item) if item.lineage.sampled => Some(item),
            _ => None,
        }
    }

    /// The port whose event completed the tick.
    pub fn port(&self) -> Option<usize> {
        match self {
            Self::One(port, _) => Some(*port),
            _ => inputs_of(self.list()).0,
        }
    }

    /// All events, as (port, id).
    pub fn ids(&self) -> impl Iterator<Item = (usize, EventId)> {
        let one = match self {
            Self::One(port, lightweight) => Some((*port, lightweight.id)),
            _ => None,
        };
        let listed = inputs_of(self.list())
            .1
            .map(|(port, event)| (port, event.id()));
        one.into_iter().chain(listed)
    }

    /// The event of a port.
    pub fn event(&self, port: usize) -> Option<Arc<Event>> {
        match self {
            Self::One(at, lightweight) => (*at == port).then(|| lightweight.event()),
            _ => self.listed(port).cloned(),
        }
    }

    /// The payload of a port. None if the port has no event, or the event has no payload.
    #[inline]
    pub fn payload(&self, port: usize) -> Option<&Payload> {
        match self {
            Self::One(at, lightweight) => (*at == port).then_some(&lightweight.payload),
            _ => self.listed(port)?.payload.as_ref(),
        }
    }

    /// Return an item without a value, from which a result is derived.
    pub(crate) fn origin(&self) -> Item {
        match self {
            Self::None => Item::default(),
            Self::One(_, lightweight) => lightweight.item(Value::None, 0),
            Self::Listed(item) => item.clone().with(Value::None),
        }
    }

    fn list(&self) -> &Value {
        match self {
            Self::Listed(item) => &item.value,
            _ => &Value::None,
        }
    }

    fn listed(&self, port: usize) -> Option<&Arc<Event>> {
        inputs_of(self.list())
            .1
            .find_map(|(at, event)| (at == port).then_some(event))
    }
}
