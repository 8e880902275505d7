//! The newest event of every key of a route. New readers get these events first.
//!
//! The first event with a key creates the table. Until then, the newest event of the history is enough. The table holds
//! at most `KEYS_MAX` keys. Beyond that, the keys with the oldest events are evicted and counted.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use super::{Engine, Route};
use crate::event::Event;

/// Maximum number of keys of one route.
pub const KEYS_MAX: usize = 16_384;
/// Maximum payload bytes of these events, unless the retention of the route sets a lower limit.
pub const KEYS_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The table of one route.
#[derive(Default)]
pub(super) struct Newest {
    /// The newest event of each key, with its position in the order of arrival. The key None stands for events without
    /// a key.
    by_key: HashMap<Option<Arc<str>>, (u64, Arc<Event>)>,
    arrived: u64,
    bytes: usize,
    evicted: u64,
    undo: Option<Undo>,
}

type Placed = (u64, Arc<Event>);

/// The table at the savepoint: its counts, and what each key had before it changed.
struct Undo {
    arrived: u64,
    bytes: usize,
    evicted: u64,
    replaced: Vec<(Option<Arc<str>>, Option<Placed>)>,
}

impl Newest {
    pub(super) fn savepoint(&mut self) {
        self.undo = Some(Undo {
            arrived: self.arrived,
            bytes: self.bytes,
            evicted: self.evicted,
            replaced: Vec::new(),
        });
    }

    pub(super) fn release(&mut self) {
        self.undo = None;
    }

    /// Return to the savepoint. Returns false if the table is younger than that.
    pub(super) fn roll_back(&mut self) -> bool {
        let Some(undo) = self.undo.take() else {
            return false;
        };
        for (key, before) in undo.replaced.into_iter().rev() {
            match before {
                Some(before) => self.by_key.insert(key, before),
                None => self.by_key.remove(&key),
            };
        }
        (self.bytes, self.evicted) = (undo.bytes, undo.evicted);
        true
    }

    /// Record what a key had, unless that has come after the savepoint.
    fn replaced(&mut self, key: Option<&Arc<str>>, before: Option<Placed>) {
        if let Some(undo) = &mut self.undo
            && before
                .as_ref()
                .is_none_or(|(place, _)| *place <= undo.arrived)
        {
            undo.replaced.push((key.cloned(), before));
        }
    }

    fn put(&mut self, event: &Arc<Event>, bytes_max: usize) {
        self.arrived += 1;
        self.bytes += size(event);
        let place = (self.arrived, event.clone());
        let before = if let Some(known) = self.by_key.get_mut(&event.key) {
            self.bytes -= size(&known.1);
            Some(std::mem::replace(known, place))
        } else {
            self.by_key.insert(event.key.clone(), place)
        };
        self.replaced(event.key.as_ref(), before);
        if self.by_key.len() > KEYS_MAX || self.bytes > bytes_max {
            self.evict(bytes_max);
        }
    }

    /// Evict the oldest eighth of the capacity at once, so that this happens rarely.
    fn evict(&mut self, bytes_max: usize) {
        let mut order: Vec<_> = self
            .by_key
            .iter()
            .map(|(key, (place, _))| (*place, key.clone()))
            .collect();
        order.sort_unstable_by_key(|(place, _)| *place);
        for (_, key) in order {
            if self.by_key.len() <= KEYS_MAX - KEYS_MAX / 8
                && self.bytes <= bytes_max - bytes_max / 8
            {
                break;
            }
            if let Some(before) = self.by_key.remove(&key) {
                self.bytes -= size(&before.1);
                self.replaced(key.as_ref(), Some(before));
                self.evicted += 1;
            }
        }
    }

    /// The events in order of arrival.
    pub(super) fn events(&self) -> Vec<&Arc<Event>> {
        let mut found: Vec<_> = self.by_key.values().collect();
        found.sort_unstable_by_key(|(place, _)| *place);
        found.into_iter().map(|(_, event)| event).collect()
    }

    /// The events in order of arrival, to replace each by one with the same key.
    pub(super) fn events_mut(&mut self) -> Vec<&mut Arc<Event>> {
        let mut found: Vec<_> = self.by_key.values_mut().collect();
        found.sort_unstable_by_key(|(place, _)| *place);
        found.into_iter().map(|(_, event)| event).collect()
    }

    /// Count the bytes again after payloads were replaced.
    pub(super) fn weigh(&mut self) {
        self.bytes = self.by_key.values().map(|(_, event)| size(event)).sum();
    }
}

impl Route {
    /// Store an event as the newest of its key. Call this before the event is added to the history.
    pub(super) fn note_newest(&mut self, event: &Arc<Event>) {
        if event.key.is_some() {
            self.expect_keys();
        }
        let bytes_max = self.key_bytes_max();
        if let Some(newest) = &mut self.newest {
            newest.put(event, bytes_max);
        }
    }

    /// Create the table, because events with keys are about to arrive.
    pub(super) fn expect_keys(&mut self) {
        if self.newest.is_none() {
            let mut newest = Newest::default();
            if let Some(latest) = self.history.back() {
                newest.put(latest, self.key_bytes_max());
            }
            self.newest = Some(Box::new(newest));
        }
    }

    fn key_bytes_max(&self) -> usize {
        self.history_bytes_max.min(KEYS_BYTES_MAX)
    }

    fn newest_of(&self, key: Option<&Arc<str>>) -> Option<&Arc<Event>> {
        match &self.newest {
            Some(newest) => newest.by_key.get(&key.cloned()).map(|(_, event)| event),
            None => self.history.back().filter(|_| key.is_none()),
        }
    }

    /// Return whether the newest event of a key meets a condition. If so, the table no longer has it.
    pub(super) fn forget_newest(
        &mut self,
        key: Option<&Arc<str>>,
        condition: impl Fn(&Event) -> bool,
    ) -> bool {
        let is_met = self.newest_of(key).is_some_and(|event| condition(event));
        if is_met
            && let Some(newest) = &mut self.newest
            && let Some(before) = newest.by_key.remove(&key.cloned())
        {
            newest.bytes -= size(&before.1);
            newest.replaced(key, Some(before));
        }
        is_met
    }

    /// Whether the route already has this event of a remote producer, or a newer one of the same key.
    pub(super) fn supersedes(&self, event: &Event) -> bool {
        let Some(known) = self.newest_of(event.key.as_ref()) else {
            return false;
        };
        if known.producer != event.producer {
            return known.time > event.time;
        }
        known.incarnation == event.incarnation && known.seq >= event.seq
    }
}

/// Return the last row of each key among the first `rows` rows.
pub(super) fn last_of_keys(keys: &[Arc<str>], rows: usize) -> Vec<usize> {
    let mut seen = HashSet::new();
    let mut found: Vec<_> = (0..rows)
        .rev()
        .filter(|row| seen.insert(&keys[*row]))
        .collect();
    found.reverse();
    found
}

impl Engine {
    /// Return the newest retained event of every key, in order of arrival.
    pub fn newest(&self, route: usize) -> Vec<Arc<Event>> {
        let r = &self.routes[route];
        let Some(newest) = &r.newest else {
            return r.history.back().cloned().into_iter().collect();
        };
        let young =
            |event: &&Arc<Event>| self.now.saturating_sub(event.ingest) <= r.history_age_max;
        newest.events().into_iter().filter(young).cloned().collect()
    }

    /// Return those of these events that this graph published after the number `after`, in the order of numbers.
    pub fn newest_own(&self, route: usize, after: u64) -> Vec<Arc<Event>> {
        let own = |event: &Arc<Event>| {
            event.producer == self.producer
                && event.incarnation == self.incarnation
                && event.seq > after
        };
        let mut found: Vec<_> = self.newest(route).into_iter().filter(own).collect();
        found.sort_unstable_by_key(|event| event.seq);
        found
    }

    /// Return how many keys of a route were evicted because of the limits on keys or bytes.
    pub fn keys_evicted(&self, route: usize) -> u64 {
        let newest = self.routes[route].newest.as_ref();
        newest.map_or(0, |newest| newest.evicted)
    }
}

fn size(event: &Event) -> usize {
    event.payload.as_ref().map_or(0, |payload| payload.len())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Input, Kind, TurnAction};
    use crate::payload::Payload;
    use crate::value::Codec;

    const TAG: [u8; 8] = [1; 8];

    fn engine() -> (Engine, usize) {
        let mut engine = Engine::new(TAG, TAG);
        let route = engine.route(TAG, Codec::Float);
        (engine, route)
    }

    fn publish(engine: &mut Engine, route: usize, key: Option<String>, bytes: usize) -> u64 {
        let input = Input {
            key: key.map(Into::into),
            payload: Some(Payload::copy(&vec![0; bytes])),
            ..Input::default()
        };
        let event = engine.publish(route, input).expect("room");
        while !matches!(engine.step(), TurnAction::Idle) {}
        event.seq
    }

    fn numbers(engine: &Engine, route: usize) -> Vec<u64> {
        engine.newest(route).iter().map(|event| event.seq).collect()
    }

    #[test]
    fn the_newest_event_of_each_key_is_kept_however_many_events_came_since() {
        let (mut engine, route) = engine();
        publish(&mut engine, route, None, 8);
        assert_eq!(numbers(&engine, route), [1]);
        for key in ["a", "b", "a"] {
            publish(&mut engine, route, Some(key.into()), 8);
        }
        assert_eq!(numbers(&engine, route), [1, 3, 4]);
        for _ in 0..20 {
            publish(&mut engine, route, Some("c".into()), 8);
        }
        assert_eq!(numbers(&engine, route), [1, 3, 4, 24]);
        assert_eq!(engine.keys_evicted(route), 0);
    }

    #[test]
    fn too_many_keys_or_bytes_push_out_the_oldest_and_are_counted() {
        let (mut engine, route) = engine();
        for key in 0..=KEYS_MAX {
            publish(&mut engine, route, Some(key.to_string()), 8);
        }
        let kept = engine.newest(route);
        assert_eq!(kept.len(), KEYS_MAX - KEYS_MAX / 8);
        assert_eq!(
            kept.last().map(|event| event.seq),
            Some(KEYS_MAX as u64 + 1)
        );
        let gone = (KEYS_MAX + 1 - kept.len()) as u64;
        assert_eq!(engine.keys_evicted(route), gone);
        let (mut engine, route) = self::engine();
        engine.retain(route, 8, 1000, i64::MAX);
        for key in 0..11 {
            publish(&mut engine, route, Some(key.to_string()), 100);
        }
        assert_eq!(engine.newest(route).len(), 8);
        assert_eq!(engine.keys_evicted(route), 3);
    }

    #[test]
    fn a_route_that_retains_nothing_has_no_newest_event_of_a_key() {
        let (mut engine, route) = engine();
        publish(&mut engine, route, Some("a".into()), 8);
        engine.retain(route, 0, usize::MAX, i64::MAX);
        publish(&mut engine, route, Some("b".into()), 8);
        assert_eq!(numbers(&engine, route), [0; 0]);
    }

    #[test]
    fn a_new_reader_gets_every_key_before_anything_newer_and_beyond_its_capacity() {
        let (mut engine, route) = engine();
        for key in ["a", "b", "c", "a"] {
            publish(&mut engine, route, Some(key.into()), 8);
        }
        let kind = crate::engine::queue(1, crate::registry::Overflow::DropOldest, None);
        let id = engine.attach(route, "q".into(), "stream", kind, true);
        publish(&mut engine, route, Some("d".into()), 8);
        publish(&mut engine, route, Some("e".into()), 8);
        let ring = engine.ring(id).expect("a queue");
        let seen: Vec<_> = ring.take(10).iter().map(|event| event.seq).collect();
        assert_eq!(seen, [2, 3, 4, 6]);
        let total = ring.ledger.total();
        assert_eq!((total.replayed, total.offered, total.delivered), (3, 2, 1));
        let id = engine.attach(route, "o".into(), "observer", Kind::Direct, true);
        let mut seen = Vec::new();
        while let TurnAction::Observe(edge, event) = engine.step() {
            assert_eq!(edge, id);
            seen.push(event.seq);
        }
        assert_eq!(seen, [2, 3, 4, 5, 6]);
    }
}
