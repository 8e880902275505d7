//! Carries the values in a saved state over to the routes of the graph that loads it.
//!
//! A saved value names its route by an index, and has the bytes of the schema that the route had then. Another program
//! has other indexes, and may have other schemas. The engine cannot convert bytes, and calls nobody while it runs. So
//! a first attempt lists the payloads that are `missing`, and the caller tries again with them `converted`.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::payload::Payload;
use crate::value::{Codec, Value};

/// A payload, and the index that its route had when it was saved.
pub type SavedPayload = (u32, Vec<u8>);

/// What has become of a route.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Its index now.
    pub index: u32,
    /// Its codec now.
    pub codec: Codec,
    /// Whether its payloads must be converted.
    pub changed: bool,
}

/// How to read one saved state. The default changes nothing.
#[derive(Debug, Default)]
pub struct Translation {
    /// The routes, by their saved index.
    pub routes: BTreeMap<u32, Target>,
    /// The payloads of changed routes in their present schema.
    pub converted: BTreeMap<SavedPayload, Payload>,
    /// The payloads that were needed, and are not in `converted`.
    pub missing: BTreeSet<SavedPayload>,
}

thread_local! {
    /// Serde passes no context to `Deserialize`. This is that argument: it is set only during `Translation::during`.
    static ACTIVE: RefCell<Option<Translation>> = const { RefCell::new(None) };
}

impl Translation {
    /// Call a function, and translate every value that it deserializes.
    pub(crate) fn during<T>(&mut self, load: impl FnOnce() -> T) -> T {
        ACTIVE.set(Some(std::mem::take(self)));
        let result = load();
        *self = ACTIVE.take().unwrap_or_default();
        result
    }

    fn value(&mut self, value: Value) -> Value {
        let (Value::Encoded(_, saved, _) | Value::Event(_, _, saved)) = value else {
            return value;
        };
        let Some(&target) = self.routes.get(&saved) else {
            return value;
        };
        match value {
            Value::Encoded(payload, _, json) if !target.changed => {
                Value::Encoded(payload, target.index, json)
            }
            Value::Encoded(payload, ..) => {
                let payload = self.payload(saved, &payload);
                Value::decode(target.codec, Some(&payload), target.index as usize)
            }
            Value::Event(mut event, ..) => {
                if let Some(payload) = event.payload.clone().filter(|_| target.changed) {
                    Arc::make_mut(&mut event).payload = Some(self.payload(saved, &payload));
                }
                Value::Event(event, target.codec, target.index)
            }
            other => other,
        }
    }

    fn payload(&mut self, saved: u32, payload: &Payload) -> Payload {
        let key = (saved, payload.to_vec());
        if let Some(converted) = self.converted.get(&key) {
            return converted.clone();
        }
        self.missing.insert(key);
        payload.clone()
    }
}

/// Return a value that was just deserialized as the graph that loads it needs it.
pub(crate) fn translated(value: Value) -> Value {
    ACTIVE.with_borrow_mut(|active| match active {
        Some(translation) => translation.value(value),
        None => value,
    })
}
