//! The items of a `lookup_join` that wait for their rows.
//!
//! Each holds back the progress that is passed on for its origin, until its row arrives or the watermark of its own input has
//! passed its time plus `wait`. The table has no watermark here, so a quiet one holds nothing back.

use std::collections::BTreeSet;

use super::compute::Keys;
use super::keyed::{Key, Keyed, keys_default};
use super::producers::of_heaviest;
use super::sorted::Sorted;
use super::watermark::{Arrival, Beat, Clock, NOTHING, TimeSettings, Watermarks};
use super::{BuildError, Item, Out, Table};
use crate::gap::Cause;
use crate::key::covering;
use crate::origin::{BOUNDED, EXPLICIT, SHARED};
use crate::registry::DropReason;

/// The number of a key, and the order of arrival.
type Place = (u64, u64);

pub(super) struct WaitingItems {
    pub(super) watermarks: Watermarks,
    wait: i64,
    by: Keys,
    /// The number of each key that has items.
    keys: Keyed<u64>,
    /// Each with the number of its origin.
    items: Sorted<Place, (u64, Item)>,
    /// The key of each row that would apply to one of `items`, with its place.
    wanted: BTreeSet<(Key, Place)>,
    /// Those that have found no row, until the stage takes them. Only if it reports invalidations.
    pub(super) missed: Vec<Item>,
}

impl WaitingItems {
    pub(super) fn new(wait: i64, by: Keys) -> Result<Self, BuildError> {
        let mut clock = Clock::compile(&TimeSettings::default())?;
        (clock.beat, clock.lookback) = (Beat::within(wait).delayed(-1), 0);
        Ok(Self {
            watermarks: Watermarks::new(clock),
            wait,
            by,
            keys: Keyed::new(keys_default()),
            items: Sorted::default(),
            wanted: BTreeSet::new(),
            missed: Vec::new(),
        })
    }

    pub(super) fn len(&self) -> usize {
        self.items.len()
    }

    /// Let an item wait. `order` must be higher than that of all earlier ones.
    pub(super) fn add(&mut self, item: Item, arrival: &Arrival, order: u64, out: &mut Out) {
        let key = item.key.clone();
        let number = self.keys.touch_or(&key, || order).state;
        for row in covering(&self.by.key_of(0, &item)) {
            self.wanted.insert((row, (number, order)));
        }
        out.hold(&item);
        self.watermarks.pass_merged(out);
        self.watermarks.hold(arrival.origin, item.time, order);
        self.watermarks.schedule(&key, self.due_of(&item));
        self.items.insert((number, order), (arrival.origin, item));
    }

    fn due_of(&self, item: &Item) -> i64 {
        item.time.saturating_add(self.wait).min(NOTHING - 1)
    }

    fn of_key(&self, key: &Key) -> impl Iterator<Item = (Place, &Item)> {
        let number = self.keys.get(key).map_or(0, |entry| entry.state);
        let all = self.items.range((number, 0)..=(number, u64::MAX));
        all.map(|(place, (_, item))| (place, item))
    }

    fn remove(&mut self, place: Place) -> Option<Item> {
        let (origin, item) = self.items.remove(&place)?;
        self.watermarks.release(origin, item.time, place.1);
        if self.of_key(&item.key).next().is_none() {
            self.keys.remove(&item.key);
            self.watermarks.unschedule(&item.key);
        }
        for row in covering(&self.by.key_of(0, &item)) {
            self.wanted.remove(&(row, place));
        }
        Some(item)
    }

    /// Remove and return the items that a row with this key applies to, in the order of their arrival.
    pub(super) fn take(&mut self, row: &Key) -> Vec<Item> {
        let all = (row.clone(), (0, 0))..=(row.clone(), (u64::MAX, u64::MAX));
        let mut places: Vec<_> = self.wanted.range(all).map(|(_, place)| *place).collect();
        places.sort_unstable_by_key(|place| place.1);
        places
            .into_iter()
            .filter_map(|place| self.remove(place))
            .collect()
    }

    /// Give a result the origin that it has behind the stage.
    pub(super) fn set_origin(&mut self, item: &mut Item, has_waited: bool, out: &mut Out) {
        // An item that looks up another row can overtake the waiting ones of its key.
        let keeps_order = self.by.keeps_keys_together(0);
        let is_implicit = keeps_order && !item.origin.has(EXPLICIT | SHARED | BOUNDED);
        let is_ordered = keeps_order && self.watermarks.is_ordered(&item.key, &item.origin);
        let implies = if is_implicit && !has_waited {
            item.time.saturating_sub(1)
        } else {
            NOTHING
        };
        item.origin = self.watermarks.result_origin(&item.key, implies, out);
        if is_ordered || (is_implicit && item.origin.others.is_none()) {
            item.origin.set_ordered();
        }
    }

    fn give_up(&mut self, place: Place, reason: DropReason, out: &mut Out) {
        if let Some(item) = self.remove(place) {
            let cause = if reason == DropReason::Expired {
                Cause::Dropped
            } else {
                Cause::StateLimit
            };
            out.drop_held(reason, &item);
            self.watermarks
                .lose_item(cause, &item.key, &item, item.time, out);
            self.missed
                .extend(self.watermarks.signal.is_on().then_some(item));
        }
    }

    /// Drop the items that have waited long enough.
    pub(super) fn expire(&mut self, out: &mut Out) {
        while let Some((key, due)) = self.watermarks.take_due() {
            loop {
                let first = self.of_key(&key).next();
                match first.map(|(place, item)| (place, self.due_of(item))) {
                    Some((place, own)) if own <= due => {
                        self.give_up(place, DropReason::Expired, out);
                    }
                    Some((_, own)) => break self.watermarks.schedule(&key, own),
                    None => break,
                }
            }
        }
    }

    /// Drop all items, because the input has ended.
    pub(super) fn end(&mut self, out: &mut Out) {
        for place in self
            .items
            .range(..)
            .map(|(place, _)| place)
            .collect::<Vec<_>>()
        {
            self.give_up(place, DropReason::Expired, out);
        }
        self.watermarks.reset();
    }

    /// Drop the oldest items of the producer that has the most. Returns false if there are none.
    pub(super) fn shed(&mut self, out: &mut Out) -> bool {
        let all = self
            .items
            .range(..)
            .map(|(place, (_, item))| (item.id, place));
        let (mut places, _) = of_heaviest(all.collect());
        places.sort_unstable_by_key(|place| place.1);
        places.truncate(places.len().div_ceil(8));
        for place in &places {
            self.give_up(*place, DropReason::OverflowOldest, out);
        }
        !places.is_empty()
    }

    pub(super) fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks
            .with_tables([&mut self.keys, &mut self.items])
    }

    /// Derive the indexes from the tables, after the watermarks were loaded.
    pub(super) fn index(&mut self) {
        self.wanted.clear();
        for (place, (origin, item)) in self.items.range(..) {
            self.watermarks.hold(*origin, item.time, place.1);
            for row in covering(&self.by.key_of(0, item)) {
                self.wanted.insert((row, place));
            }
        }
    }
}
