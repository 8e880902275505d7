//! A state for each partition key, for any number of keys unless the user sets a maximum.
//!
//! If there is then no room for a new key, the state of the key that was silent for the longest time is evicted. If an
//! evicted key returns, it starts with a new state, and its next result is tainted. With several producers, `shares.rs`
//! decides whose key that is.
//!
//! The maximum has no default, because evicting keys would change results on the day on which a table has grown,
//! long after the tests.

mod changes;
mod shares;
mod undo;

use std::collections::{HashMap, VecDeque};
use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use serde::{Deserialize, Serialize};

use self::changes::{Change, Changes, Round};
use self::shares::Shares;
pub(super) use self::undo::Undone;
use self::undo::{Logged, LostLogged, Undo};
use crate::event::Tag;
use crate::hash::mix;
use crate::key;
use crate::registry::{DELIVERY_DROPPED, STATE_PARTIAL};

/// Maximum number of keys of which it is remembered that they have lost something.
const LOST_MAX: usize = 65_536;
/// Stands for no entry.
const NONE: usize = u32::MAX as usize;

/// The full key of a state.
pub(super) type Key = key::FullKey;

/// The default for the maximum number of keys: none, because a limit would change results.
pub(super) fn keys_default() -> usize {
    usize::MAX
}

/// The entry of one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Entry<S> {
    pub(super) key: Key,
    /// Taints for the key's next result, because something was lost.
    pub(super) mark: u64,
    /// The state of the key.
    pub(super) state: S,
    /// Who is charged for the key.
    party: Option<Tag>,
    /// Changes whenever the entry becomes the newest.
    #[serde(skip)]
    used: u32,
    #[serde(skip)]
    hash: u64,
    /// The places of its neighbours. No memory holds as many entries as 32 bits can count.
    #[serde(skip)]
    older: u32,
    #[serde(skip)]
    newer: u32,
    #[serde(skip)]
    change: Change,
    /// Its size when it was last saved.
    #[serde(skip)]
    bytes: u32,
    /// The number of the last savepoint that has a copy of it, or in which it was created.
    #[serde(skip)]
    copied_in: u32,
}

impl<S> Entry<S> {
    fn older(&self) -> usize {
        self.older as usize
    }

    fn newer(&self) -> usize {
        self.newer as usize
    }
}

/// States by partition key, ordered by the last item of each key.
#[derive(Clone, Debug)]
pub(super) struct Keyed<S> {
    max: usize,
    hasher: RandomState,
    /// The place of each entry, by the hash of its key.
    places: HashTable<usize>,
    entries: Vec<Entry<S>>,
    oldest: usize,
    newest: usize,
    lost: Lost,
    evicted: u64,
    changes: Changes,
    round: Round,
    /// The sum of `Entry::bytes`.
    bytes: usize,
    undo: Undo<S>,
    shares: Shares,
    /// Whether any full key so far has had both a device and a key.
    has_pairs: bool,
}

/// Hashes of evicted keys. It holds the latest ones, at most as many as there may be keys.
#[derive(Clone, Debug, Default)]
struct Lost {
    /// Each with the number of its eviction.
    known: HashMap<u64, u64>,
    order: VecDeque<(u64, u64)>,
    count: u64,
    /// The number of the last eviction that is settled, and which of the keys up to it have returned since.
    settled: u64,
    returned: Vec<u64>,
    /// The changes since the savepoint, if there is one.
    log: Option<Vec<LostLogged>>,
}

impl Lost {
    /// This hash is part of checkpoints, so it must be the same on every machine and in every version.
    fn hash(key: &Key) -> u64 {
        let bytes = key.iter().flat_map(|key| key.bytes());
        bytes.fold(1, |hash, byte| mix(hash ^ u64::from(byte)))
    }

    fn add(&mut self, hash: u64, max: usize) {
        self.forget(hash);
        self.count += 1;
        self.known.insert(hash, self.count);
        self.note(LostLogged::Known(hash, None));
        self.order.push_back((hash, self.count));
        self.note(LostLogged::Pushed);
        while self.order.len() > max.min(LOST_MAX)
            && let Some((oldest, number)) = self.order.pop_front()
        {
            self.note(LostLogged::Popped((oldest, number)));
            if self.known.get(&oldest) == Some(&number) {
                self.known.remove(&oldest);
                self.note(LostLogged::Known(oldest, Some(number)));
            }
        }
    }

    fn has(&self, key: &Key) -> bool {
        !self.known.is_empty() && self.known.contains_key(&Self::hash(key))
    }

    /// Remove a key that has returned. Returns whether it was evicted before.
    fn found(&mut self, key: &Key) -> bool {
        !self.known.is_empty() && self.forget(Self::hash(key))
    }

    fn forget(&mut self, hash: u64) -> bool {
        let number = self.known.remove(&hash);
        self.note(LostLogged::Known(hash, number));
        if number.is_some_and(|number| number <= self.settled) {
            self.returned.push(hash);
        }
        number.is_some()
    }

    /// Return the hashes of the evictions after a number, in order.
    fn hashes_after(&self, after: u64) -> Vec<u64> {
        let first = self.order.partition_point(|(_, number)| *number <= after);
        let rows = self.order.range(first..);
        rows.filter(|(hash, number)| self.known.get(hash) == Some(number))
            .map(|(hash, _)| *hash)
            .collect()
    }
}

impl<S: Clone> Keyed<S> {
    /// Create a table for at most `max` keys, but at least one.
    pub(super) fn new(max: usize) -> Self {
        Self {
            max: max.max(1),
            hasher: RandomState::new(),
            places: HashTable::new(),
            entries: Vec::new(),
            oldest: NONE,
            newest: NONE,
            lost: Lost::default(),
            evicted: 0,
            changes: Changes::default(),
            round: Round::default(),
            bytes: 0,
            undo: Undo::new(),
            shares: Shares::default(),
            has_pairs: false,
        }
    }

    /// The number of keys that have a state.
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The number of keys evicted so far.
    pub(super) fn evicted(&self) -> u64 {
        self.evicted
    }

    /// The metrics for listings.
    pub(super) fn gauges(&self) -> [(&'static str, u64); 2] {
        [("keys", self.len() as u64), ("evicted", self.evicted)]
    }

    fn place(&self, key: &Key) -> Option<usize> {
        // Consecutive items often have the same key, or none.
        match self.entries.get(self.newest) {
            Some(entry) if entry.key == *key => Some(self.newest),
            _ => {
                let has_key = |place: &usize| self.entries[*place].key == *key;
                self.places
                    .find(self.hasher.hash_one(key), has_key)
                    .copied()
            }
        }
    }

    /// Return the entry of a key. This does not count as activity of the key.
    pub(super) fn get(&self, key: &Key) -> Option<&Entry<S>> {
        self.place(key).map(|place| &self.entries[place])
    }

    /// Like `get`, but mutable.
    pub(super) fn get_mut(&mut self, key: &Key) -> Option<&mut Entry<S>> {
        let place = self.place(key)?;
        let entry = &mut self.entries[place];
        self.undo.changing(place, entry);
        if entry.change == Change::None {
            entry.change = Change::Altered;
            self.changes.altered.push(key.clone());
        }
        Some(entry)
    }

    /// Return the key that must be evicted before `key` can get a state.
    #[inline]
    pub(super) fn victim_for(&mut self, key: &Key) -> Option<Key> {
        (self.len() >= self.max && self.place(key).is_none()).then(|| self.victim())
    }

    /// Remove and return the entry of a key, which counts as an eviction.
    pub(super) fn evict(&mut self, gone: &Key) -> Option<Entry<S>> {
        let entry = self.take(gone)?;
        self.evicted += 1;
        self.lost.add(Lost::hash(gone), self.max);
        Some(entry)
    }

    /// Evict and return the key that `victim_for` names.
    pub(super) fn evict_for(&mut self, key: &Key) -> Option<(Key, Entry<S>)> {
        let gone = self.victim_for(key)?;
        self.evict(&gone).map(|entry| (gone, entry))
    }

    /// Like `touch`, if the key has a state.
    pub(super) fn touch_known(&mut self, key: &Key) {
        if let Some(place) = self.place(key) {
            self.touch_at(place);
        }
    }

    #[inline]
    fn touch_at(&mut self, place: usize) {
        self.undo.changing(place, &mut self.entries[place]);
        if place != self.newest {
            self.undo
                .note(Logged::Moved(place, self.entries[place].older()));
            self.unlink(place);
            self.link(place);
        }
        if self.entries[place].change != Change::New {
            self.entries[place].change = Change::Touched;
        }
    }

    /// Return the entry of a key that has a new item, and create it if necessary. This may evict another key. To handle
    /// its state, call `evict_for` first.
    pub(super) fn touch(&mut self, key: &Key) -> &mut Entry<S>
    where
        S: Default,
    {
        self.touch_or(key, S::default)
    }

    /// Like `touch`, with a function that creates the state.
    pub(super) fn touch_or(&mut self, key: &Key, fresh: impl FnOnce() -> S) -> &mut Entry<S> {
        let place = if let Some(place) = self.place(key) {
            self.touch_at(place);
            place
        } else {
            self.evict_for(key);
            let mark = if self.lost.found(key) {
                DELIVERY_DROPPED | STATE_PARTIAL
            } else {
                0
            };
            self.add(key.clone(), fresh(), mark)
        };
        &mut self.entries[place]
    }

    /// Like `touch`, for a table in which the state without a key applies to all keys. A new key evicts that state only
    /// if there is no other.
    pub(super) fn touch_keeping_common(&mut self, key: &Key) -> &mut Entry<S>
    where
        S: Default,
    {
        self.touch_keeping_common_or(key, S::default)
    }

    /// Like `touch_keeping_common`, with a function that creates the state.
    pub(super) fn touch_keeping_common_or(
        &mut self,
        key: &Key,
        fresh: impl FnOnce() -> S,
    ) -> &mut Entry<S> {
        if self.len() >= self.max && self.place(key).is_none() {
            self.touch_known(&None);
        }
        self.touch_or(key, fresh)
    }

    /// Whether no key has a state, or has lost one. Items without a key may have a state.
    pub(super) fn is_keyless(&self) -> bool {
        self.lost.known.is_empty() && self.len() == usize::from(self.place(&None).is_some())
    }

    /// Whether a full key can cover others that have a state.
    pub(super) fn may_cover_others(&self, wide: &Key) -> bool {
        wide.is_none() || (self.has_pairs && !key::is_pair(wide.as_deref()))
    }

    /// Return the other full keys with a state that `wide` covers, in the order of `iter`.
    pub(super) fn covered_by(&self, wide: &Key) -> Vec<Key> {
        if !self.may_cover_others(wide) {
            return Vec::new();
        }
        let all = self.iter().map(|(key, _)| key);
        all.filter(|key| *key != wide && key::covers(wide.as_deref(), key.as_deref()))
            .cloned()
            .collect()
    }

    /// Return the first result of `of` for the states that cover a full key, with the full key of that state.
    pub(super) fn find_covering<'a, T>(
        &'a self,
        full: &Key,
        of: impl Fn(&'a S) -> Option<T>,
    ) -> Option<(&'a Key, T)> {
        key::covering(full).find_map(|key| {
            let entry = self.get(&key)?;
            Some((&entry.key, of(&entry.state)?))
        })
    }

    /// Whether the state of a key was evicted and the key has not returned.
    pub(super) fn has_lost(&self, key: &Key) -> bool {
        self.lost.has(key)
    }

    /// Whether `has_lost` holds for any key.
    pub(super) fn has_losses(&self) -> bool {
        !self.lost.known.is_empty()
    }

    /// Give a key the state that it has in another table, or none. Returns that.
    pub(super) fn copy_key(&mut self, from: &Self, key: &Key) -> Option<&mut S> {
        self.take(key);
        let state = from.get(key)?.state.clone();
        Some(&mut self.touch_or(key, || state).state)
    }

    /// Remove a key that needs no state.
    pub(super) fn remove(&mut self, key: &Key) {
        if self.take(key).is_some_and(|entry| entry.mark != 0) {
            self.lost.add(Lost::hash(key), self.max);
        }
    }

    /// Remove and return the key that was silent for the longest time, if `over` returns true for its state.
    pub(super) fn expire(&mut self, over: impl Fn(&S) -> bool) -> Option<(Key, S)> {
        let entry = self.entries.get(self.oldest)?;
        let key = over(&entry.state).then(|| entry.key.clone())?;
        self.take(&key).map(|entry| (key, entry.state))
    }

    /// Iterate over all states, beginning with the key that was silent for the longest time.
    pub(super) fn iter(&self) -> impl Iterator<Item = (&Key, &Entry<S>)> {
        let next = |last: &&Entry<S>| self.entries.get(last.newer());
        let all = std::iter::successors(self.entries.get(self.oldest), next);
        all.map(|entry| (&entry.key, entry))
    }

    /// Like `iter`, but mutable and in no order.
    pub(super) fn iter_mut(&mut self) -> impl Iterator<Item = &mut Entry<S>> {
        self.changes.are_known = false;
        for (place, entry) in self.entries.iter_mut().enumerate() {
            self.undo.changing(place, entry);
        }
        self.entries.iter_mut()
    }

    /// Remove all keys. This does not count as eviction.
    pub(super) fn clear(&mut self) {
        if self.undo.is_open() {
            while let Some(key) = self.entries.last().map(|entry| entry.key.clone()) {
                self.take(&key);
            }
            return;
        }
        (self.changes, self.round, self.bytes) = Default::default();
        self.shares = Shares::default();
        self.places.clear();
        self.entries.clear();
        (self.oldest, self.newest) = (NONE, NONE);
    }

    fn add(&mut self, key: Key, state: S, mark: u64) -> usize {
        self.add_hashed(self.hasher.hash_one(&key), key, state, mark)
    }

    fn add_hashed(&mut self, hash: u64, key: Key, state: S, mark: u64) -> usize {
        let party = self.shares.party.filter(|_| key.is_some());
        let entry = Entry {
            hash,
            key,
            mark,
            state,
            party,
            used: 0,
            older: u32::MAX,
            newer: u32::MAX,
            change: Change::New,
            bytes: 0,
            copied_in: self.undo.number,
        };
        self.undo.note(Logged::Added);
        self.shares.add(&entry);
        self.entries.push(entry);
        let place = self.entries.len() - 1;
        self.index(place);
        self.link(place);
        place
    }

    /// Let the entry at a place be found by its hash.
    fn index(&mut self, place: usize) {
        let hash_at = |place: &usize| self.entries[*place].hash;
        self.places.insert_unique(hash_at(&place), place, hash_at);
        self.has_pairs |= key::is_pair(self.entries[place].key.as_deref());
    }

    /// Undo `index`.
    fn unindex(&mut self, place: usize) {
        let hash = self.entries[place].hash;
        if let Ok(indexed) = self.places.find_entry(hash, |other| *other == place) {
            indexed.remove();
        }
    }

    /// Remove and return the entry of a key.
    pub(super) fn take(&mut self, key: &Key) -> Option<Entry<S>> {
        let place = self.place(key)?;
        self.undo.taking(place, &self.entries[place]);
        self.unindex(place);
        self.unindex(self.len() - 1);
        self.unlink(place);
        let gone = self.entries.swap_remove(place);
        self.shares.remove(&gone);
        self.bytes -= gone.bytes as usize;
        if self.round.next == self.len() {
            self.round.next = place;
        }
        if gone.change != Change::New {
            self.changes.removed.push(key.clone());
        }
        if let Some(moved) = self.entries.get(place) {
            // The last entry was moved to this place.
            let (older, newer) = (moved.older(), moved.newer());
            self.index(place);
            self.join(older, place);
            self.join(place, newer);
        }
        Some(gone)
    }

    /// Link two entries as neighbours. `NONE` stands for either end of the list.
    fn join(&mut self, older: usize, newer: usize) {
        match self.entries.get_mut(older) {
            Some(entry) => entry.newer = newer as u32,
            None => self.oldest = newer,
        }
        match self.entries.get_mut(newer) {
            Some(entry) => entry.older = older as u32,
            None => self.newest = older,
        }
    }

    /// Make an entry the newest.
    fn link(&mut self, place: usize) {
        self.shares.uses = self.shares.uses.wrapping_add(1);
        self.entries[place].used = self.shares.uses;
        self.join(self.newest, place);
        self.join(place, NONE);
    }

    fn unlink(&mut self, place: usize) {
        let (older, newer) = (self.entries[place].older(), self.entries[place].newer());
        self.join(older, newer);
        if self.round.next == place {
            self.round.next = older;
        }
    }
}
