//! The table of a `lookup_join`: the newest row of each key, and for a durable input the earlier versions.
//!
//! A version applies from its event time until that of the next one. It is kept as long as there is room, because
//! nothing limits how old the next item is. An item whose version is gone finds no other in its place.
//!
//! Of several versions with the same key and time, the last one applies. It **hides** the others until it is withdrawn.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::keyed::{Key, Keyed};
use super::sorted::Sorted;
use super::{Item, Out, Table};

use crate::gap::{Scope, TIMES};
use crate::hash::digest;
use crate::key::{covering, covers, is_pair};

/// Maximum number of keys for which it is remembered that they had no row.
const MISSED_MAX: usize = 4096;

/// The number of a key, and the time from which a version applies.
type Place = (u64, i64);

/// Hidden versions have numbers from this one on, and their order in place of a time.
const HIDDEN: u64 = 1 << 63;

/// Return the number of the hidden versions of a key and a time.
fn hidden_number(key: &Key, time: i64) -> u64 {
    let key = key.as_deref().map_or(&[u8::MAX][..], str::as_bytes);
    HIDDEN | digest(&[&time.to_be_bytes(), key])
}

/// Whether a version has the id and the time of an item. A connection to the port of an actor gives it another id.
fn is_like(version: &Item, like: &Item) -> bool {
    version.time == like.time && (version.id == like.id || version.cause == Some(like.id))
}

/// The keys of some items, and their first and last time.
pub(super) type Uses = (Scope, (i64, i64));

/// The items that have looked up a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Lookups {
    /// The latest of their times.
    pub(super) until: i64,
    /// Their keys.
    pub(super) scope: Scope,
}

impl Lookups {
    /// * `key`: None if the items have several keys
    fn new(key: Option<&Key>, until: i64) -> Self {
        let scope = key.map_or(Scope::All, |key| Scope::Key(key.clone()));
        Self { until, scope }
    }

    fn add(&mut self, key: Option<&Key>, time: i64) {
        self.until = self.until.max(time);
        match &self.scope {
            Scope::All => {}
            Scope::Key(known) if Some(known) == key => {}
            _ => self.include(&Self::new(key, time)),
        }
    }

    fn include(&mut self, other: &Self) {
        self.until = self.until.max(other.until);
        self.scope = self.scope.with(&other.scope).without_writer();
    }
}

/// The newest version of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Row {
    pub(super) item: Item,
    /// The time from which it applies. `i64::MIN` if the table has no versions.
    pub(super) since: i64,
    /// 0 until it has an earlier version.
    number: u64,
    /// The versions for the times before this one are gone.
    floor: i64,
    /// The items that have found one of its versions.
    lookups: Option<Lookups>,
}

/// What a table has for a key and a time.
pub(super) enum Version<'a> {
    Found(&'a Item),
    /// All versions are later. This is the first of them.
    Later(&'a Item),
    Gone,
}

pub(super) struct Versions {
    pub(super) rows: Keyed<Row>,
    earlier: Sorted<Place, Item>,
    /// The earlier versions in the order in which they became that, each with its key and that time of storage.
    queue: Sorted<u64, (Key, Place, i64)>,
    earlier_max: usize,
    /// The items that have found no row, by each key under which they have looked.
    missed: Keyed<Lookups>,
    /// The same in a batch run, which must forget none.
    batch_missed: BTreeMap<Key, Lookups>,
}

/// The lookups of a batch run by key, each with whether it has found a row.
pub(super) type Findings = Vec<(Key, bool, Lookups)>;

impl Versions {
    pub(super) fn new(keys_max: usize, versions_max: usize) -> Self {
        Self {
            rows: Keyed::new(keys_max),
            earlier: Sorted::default(),
            queue: Sorted::default(),
            earlier_max: versions_max,
            missed: Keyed::new(MISSED_MAX),
            batch_missed: BTreeMap::new(),
        }
    }

    /// The number of earlier versions.
    pub(super) fn len(&self) -> usize {
        self.earlier.len()
    }

    /// Add a version that applies from a time on.
    ///
    /// * `counter`: gives numbers that are unique in this table
    pub(super) fn insert(
        &mut self,
        key: &Key,
        item: &Item,
        since: i64,
        counter: &mut u64,
        out: &mut Out,
    ) {
        self.rows.charge(key, item, out);
        if let Some(Version::Found(old)) = self.at(key, since)
            && old.time == since
            && !is_like(old, item)
        {
            let old = old.clone();
            self.remove_hidden(Some(key), item);
            *counter += 1;
            let place = (hidden_number(key, since), counter.cast_signed());
            self.keep(key, place, old, *counter, out);
        }
        let fresh = || Row {
            item: item.clone(),
            since,
            number: 0,
            floor: i64::MIN,
            lookups: None,
        };
        let row = &mut self.rows.touch_keeping_common_or(key, fresh).state;
        if since == row.since || since == i64::MIN {
            (row.item, row.since) = (item.clone(), since);
            return;
        }
        let mut older = (since, item.clone());
        if since > row.since {
            std::mem::swap(&mut older.0, &mut row.since);
            std::mem::swap(&mut older.1, &mut row.item);
        }
        *counter += 1;
        if row.number == 0 {
            row.number = *counter;
        }
        let place = (row.number, older.0);
        self.keep(key, place, older.1, *counter, out);
    }

    /// Keep an earlier or hidden version while there is room.
    fn keep(&mut self, key: &Key, place: Place, item: Item, order: u64, out: &Out) {
        self.earlier.insert(place, item);
        (self.queue).insert(order, (key.clone(), place, out.storage_time()));
        for _ in 0..2 {
            if self.queue.len() > self.earlier_max {
                self.remove_oldest();
            }
        }
    }

    /// Record that items up to this time have found a version of a row.
    ///
    /// * `key`: that of the items, or None if they have several
    pub(super) fn record_use(&mut self, row: &Key, key: Option<&Key>, time: i64) {
        self.rows.touch_known(row);
        if let Some(entry) = self
            .rows
            .get_mut(row)
            .filter(|it| it.state.since != i64::MIN)
        {
            let lookups = &mut entry.state.lookups;
            (lookups.get_or_insert_with(|| Lookups::new(key, time))).add(key, time);
        }
    }

    /// Record that an item has found no version under the key `wanted`.
    pub(super) fn record_miss(&mut self, wanted: &Key, item: &Item, out: &Out) {
        let (key, time) = (Some(&item.key), item.time);
        for row in covering(wanted).take_while(|_| out.is_durable()) {
            let fresh = || Lookups::new(key, time);
            let lookups = match out.batch {
                Some(_) => self.batch_missed.entry(row).or_insert_with(fresh),
                None => &mut self.missed.touch_or(&row, fresh).state,
            };
            lookups.add(key, time);
        }
    }

    /// See `Operator::findings`.
    pub(super) fn findings(&self) -> Findings {
        let rows = self.rows.iter();
        let found =
            rows.filter_map(|(key, it)| Some((key.clone(), true, it.state.lookups.clone()?)));
        let missed = (self.batch_missed.iter()).map(|(key, it)| (key.clone(), false, it.clone()));
        found.chain(missed).collect()
    }

    /// Record the lookups of a batch run under a key, so that a later version is late for them.
    pub(super) fn include(&mut self, key: &Key, has_found: bool, lookups: &Lookups) {
        let known = match self.rows.get_mut(key).filter(|_| has_found) {
            Some(row) => row.state.lookups.get_or_insert_with(|| lookups.clone()),
            None => &mut self.missed.touch_or(key, || lookups.clone()).state,
        };
        known.include(lookups);
    }

    /// Whether a key has no version up to a time.
    pub(super) fn begins_after(&self, key: &Key, time: i64) -> bool {
        !matches!(self.at(key, time), Some(Version::Found(_) | Version::Gone))
    }

    /// Return the items whose results a version would have changed. There are none if it has the value that they got.
    ///
    /// * `by_own_key`: whether items look up their own keys
    pub(super) fn late_for(&self, key: &Key, item: &Item, by_own_key: bool) -> Option<Uses> {
        let used = covering(key).find_map(|key| match self.at(&key, item.time)? {
            Version::Found(old) if old.value.same(&item.value) => Some(None),
            Version::Later(_) => None,
            _ => Some(self.rows.get(&key)?.state.lookups.as_ref()),
        });
        let lookups = used.unwrap_or_else(|| Some(&self.missed.get(key)?.state))?;
        self.uses(lookups, key, item.time, by_own_key)
    }

    /// Return those of some items to which the version of a key with a time applies.
    fn uses(&self, lookups: &Lookups, key: &Key, time: i64, by_own_key: bool) -> Option<Uses> {
        let until = lookups.until.min(self.applies_until(key, time));
        let scope = match &lookups.scope {
            scope if !by_own_key => scope.clone(),
            Scope::Key(full) if !covers(key.as_deref(), full.as_deref()) => return None,
            Scope::Key(_) => lookups.scope.clone(),
            _ if is_pair(key.as_deref()) => Scope::Key(key.clone()),
            wide => wide.clone(),
        };
        (time <= until).then_some((scope, (time.max(TIMES.0), until)))
    }

    /// Return the items of any time that have found a version of a key or none, unless it has one up to this time.
    pub(super) fn uses_of_first(&self, key: &Key, time: i64, by_own_key: bool) -> Vec<Uses> {
        if !self.begins_after(key, time) {
            return Vec::new();
        }
        let found = self.rows.get(key).and_then(|it| it.state.lookups.as_ref());
        let all = found
            .into_iter()
            .chain(self.missed.get(key).map(|it| &it.state));
        all.filter_map(|it| self.uses(it, key, TIMES.0, by_own_key))
            .collect()
    }

    /// Whether it may have forgotten that items have found no row under a key.
    pub(super) fn has_lost_miss(&self, key: &Key) -> bool {
        self.missed.has_lost(key)
    }

    /// Return the latest time of an item that has looked up any key.
    pub(super) fn used_until(&self) -> i64 {
        let found = self
            .rows
            .iter()
            .filter_map(|(_, it)| it.state.lookups.as_ref());
        let all = found.chain(self.missed.iter().map(|(_, it)| &it.state));
        all.map(|it| it.until).max().unwrap_or(i64::MIN)
    }

    /// Return the keys and the last times of the items that have found no row, or one that has had such a version.
    pub(super) fn uses_where(
        &self,
        which: impl Fn(&Item) -> bool,
        by_own_key: bool,
    ) -> Vec<(Scope, i64)> {
        let rows = self.rows.iter().map(|(_, entry)| &entry.state);
        let rows = rows.filter(|row| {
            let all = (row.number, i64::MIN)..=(row.number, i64::MAX);
            row.floor > i64::MIN
                || which(&row.item)
                || self.earlier.range(all).any(|(_, item)| which(item))
        });
        let found = rows.filter_map(|row| row.lookups.as_ref());
        let found = found.map(|it| (it.scope.clone(), it.until));
        // An item is also recorded under each wider key, together with others.
        let missed = self.missed.iter().map(|(key, it)| match &it.state.scope {
            Scope::Device(_) | Scope::All if by_own_key => {
                (Scope::Key(key.clone()), it.state.until)
            }
            scope => (scope.clone(), it.state.until),
        });
        let evicted = (self.rows.has_losses() || self.missed.has_losses())
            .then(|| (Scope::All, self.used_until()));
        found.chain(missed).chain(evicted).collect()
    }

    /// Return the version that has the id and the time of an item.
    ///
    /// * `key`: that of its row, if that is known
    pub(super) fn find(&self, key: Option<&Key>, like: &Item) -> Option<&Item> {
        let is_same = |it: &&Item| is_like(it, like);
        if let Some(key) = key {
            let Version::Found(found) = self.at(key, like.time)? else {
                return None;
            };
            return Some(found).filter(is_same);
        }
        let newest = self.rows.iter().map(|(_, entry)| &entry.state.item);
        let earlier = self.earlier.range(..(HIDDEN, i64::MIN));
        (newest.chain(earlier.map(|(_, item)| item))).find(is_same)
    }

    /// Like `find`, for a hidden version, which it removes.
    pub(super) fn remove_hidden(&mut self, key: Option<&Key>, like: &Item) {
        let number = key.map(|key| hidden_number(key, like.time));
        let all = (number.unwrap_or(HIDDEN), i64::MIN)..=(number.unwrap_or(u64::MAX), i64::MAX);
        let found = self.earlier.range(all).find(|(_, it)| is_like(it, like));
        if let Some((place, _)) = found {
            self.earlier.remove(&place);
        }
    }

    /// Let the last hidden version of a key and a time apply again. Returns whether there is one.
    fn reveal(&mut self, key: &Key, time: i64) -> bool {
        let number = hidden_number(key, time);
        let all = (number, i64::MIN)..=(number, i64::MAX);
        let last = self.earlier.range(all).next_back().map(|(place, _)| place);
        let item = last.and_then(|place| self.earlier.remove(&place));
        let (Some(item), Some(entry)) = (item, self.rows.get_mut(key)) else {
            return false;
        };
        if entry.state.since == time {
            entry.state.item = item;
        } else {
            self.earlier.insert((entry.state.number, time), item);
        }
        true
    }

    /// Remove the version of a key with a time, and return the items that may have used it.
    pub(super) fn remove(&mut self, key: &Key, time: i64, by_own_key: bool) -> Option<Uses> {
        let row = self.rows.get(key)?.state.clone();
        let uses = (row.lookups.as_ref()).and_then(|it| self.uses(it, key, time, by_own_key));
        if self.reveal(key, time) {
            return uses;
        }
        let all = (row.number, i64::MIN)..=(row.number, i64::MAX);
        let previous = self.earlier.range(all).next_back().map(|(place, _)| place);
        if row.since != time {
            self.earlier.remove(&(row.number, time));
        } else if let Some(place) = previous
            && let Some(item) = self.earlier.remove(&place)
            && let Some(entry) = self.rows.get_mut(key)
        {
            (entry.state.item, entry.state.since) = (item, place.1);
        } else if row.floor > i64::MIN {
            // The version before it is gone.
            self.rows.evict(key);
        } else {
            self.rows.remove(key);
        }
        // Those items may have no row now, so a later version is late for them.
        if let Some(used) = row.lookups {
            self.include(key, false, &used);
        }
        uses
    }

    /// Return the last time before the first version of a key that is later than `time`.
    fn applies_until(&self, key: &Key, time: i64) -> i64 {
        let row = self.rows.get(key).map(|entry| &entry.state);
        row.filter(|row| row.since > time).map_or(TIMES.1, |row| {
            let later = (row.number, time + 1)..=(row.number, i64::MAX);
            let next = self.earlier.range(later).next();
            next.map_or(row.since, |((_, since), _)| since) - 1
        })
    }

    /// Remove the version that was replaced first.
    fn remove_oldest(&mut self) {
        let first = self.queue.range(..).next().map(|(order, _)| order);
        let Some((key, place, _)) = first.and_then(|order| self.queue.remove(&order)) else {
            return;
        };
        let row = self.rows.get_mut(&key).map(|entry| &mut entry.state);
        if let Some(row) = row.filter(|row| row.number == place.0) {
            let later = (place.0, place.1.saturating_add(1))..=(place.0, i64::MAX);
            let next = self.earlier.range(later).next();
            let until = next.map_or(row.since, |((_, since), _)| since);
            row.floor = row.floor.max(until);
        }
        self.earlier.remove(&place);
    }

    /// Remove a part of the earlier versions. Returns false if there are none.
    pub(super) fn shed(&mut self) -> bool {
        let count = self.queue.len().div_ceil(4);
        (0..count).for_each(|_| self.remove_oldest());
        count > 0
    }

    /// Return the version of a key for an event time. None if the key has no row.
    pub(super) fn at(&self, key: &Key, time: i64) -> Option<Version<'_>> {
        let row = &self.rows.get(key)?.state;
        if time >= row.since {
            return Some(Version::Found(&row.item));
        }
        if time < row.floor {
            return Some(Version::Gone);
        }
        let between = |from, to| self.earlier.range((row.number, from)..=(row.number, to));
        Some(match between(i64::MIN, time).next_back() {
            Some((_, item)) => Version::Found(item),
            None => Version::Later(
                between(time, i64::MAX)
                    .next()
                    .map_or(&row.item, |(_, item)| item),
            ),
        })
    }

    /// See `Operator::tables`.
    pub(super) fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![
            &mut self.rows,
            &mut self.earlier,
            &mut self.queue,
            &mut self.missed,
        ]
    }
}
