//! All stored versions of the table of a `lookup_join`, which a rewind or a new pipeline reads before its events.
//!
//! They are not part of the state. The replay still builds the ordinary table, which applies again afterwards.

use std::collections::{BTreeMap, HashMap, HashSet};

use super::Item;
use super::keyed::Key;
use super::versions::Version;
use crate::event::EventId;

/// A table with more versions is read in the order of the store. Its late versions are then reported again.
const VERSIONS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct StoredVersions {
    /// By their times, and then in the order of the store.
    rows: HashMap<Key, BTreeMap<(i64, usize), Item>>,
    count: usize,
    ids: HashSet<EventId>,
    /// Those that the replay has passed.
    passed: HashSet<EventId>,
}

impl StoredVersions {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Add a version. It hides those with the same time.
    pub(super) fn insert(&mut self, key: Key, item: Item) {
        self.count += 1;
        if self.count > VERSIONS_MAX {
            (self.rows, self.ids) = Default::default();
        } else {
            self.ids.insert(item.id);
            let versions = self.rows.entry(key).or_default();
            versions.insert((item.time, self.count), item);
        }
    }

    /// Remove the version that has the id and the time of an item.
    pub(super) fn remove(&mut self, like: &Item) {
        for versions in self.rows.values_mut() {
            let same_time = (like.time, 0)..=(like.time, usize::MAX);
            (versions.extract_if(same_time, |_, it| it.id == like.id)).for_each(drop);
        }
    }

    /// Record that the replay has reached a version, and return whether the items before it have been able to use it.
    ///
    /// The ordinary table takes over at the first new version, or once it has all, if it has `room` for them.
    pub(super) fn pass(&mut self, item: &Item, room: usize) -> bool {
        if self.is_empty() {
            return false;
        }
        let is_known = self.ids.contains(&item.id);
        self.passed.insert(item.id);
        if !is_known || (self.passed.len() == self.ids.len() && self.count <= room) {
            *self = Self::default();
        }
        is_known
    }

    /// See `Versions::at`.
    #[inline]
    pub(super) fn at(&self, key: &Key, time: i64) -> Option<Version<'_>> {
        let versions = self.rows.get(key)?;
        let last_until = |time| versions.range(..=(time, usize::MAX)).next_back();
        match last_until(time) {
            Some((_, item)) => Some(Version::Found(item)),
            None => last_until(versions.keys().next()?.0).map(|(_, item)| Version::Later(item)),
        }
    }
}
