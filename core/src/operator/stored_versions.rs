//! All stored versions of the table of a `lookup_join`, which a rewind reads before its events.
//!
//! They are not part of the state. The replay still builds the ordinary table, which applies again afterwards.

use std::collections::{BTreeMap, HashMap};

use super::Item;
use super::keyed::Key;
use super::versions::Version;

/// A table with more versions is read in the order of the store. Its late versions are then reported again.
const VERSIONS_MAX: usize = 1 << 20;

#[derive(Default)]
pub(super) struct StoredVersions {
    rows: HashMap<Key, BTreeMap<i64, Item>>,
    count: usize,
}

impl StoredVersions {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Add a version. It replaces one with the same time.
    pub(super) fn insert(&mut self, key: Key, item: Item) {
        self.count += 1;
        if self.count > VERSIONS_MAX {
            self.rows = HashMap::new();
        } else {
            self.rows.entry(key).or_default().insert(item.time, item);
        }
    }

    /// See `Versions::at`.
    #[inline]
    pub(super) fn at(&self, key: &Key, time: i64) -> Option<Version<'_>> {
        let versions = self.rows.get(key)?;
        match versions.range(..=time).next_back() {
            Some((_, item)) => Some(Version::Found(item)),
            None => versions.values().next().map(Version::Later),
        }
    }
}
