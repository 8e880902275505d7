//! A sorted table in the state of an operator. The cost of a savepoint and of a checkpoint follows the rows that change.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::keyed::Undone;
use super::{BuildError, Extent, Table, load, save};
use crate::format_level::FormatLevel;

/// The list of changes is given up if it is this much longer than twice the table.
const CHANGES_EXTRA: usize = 4096;

#[derive(Clone, Debug)]
struct Row<V> {
    value: V,
    /// Whether its key is in the list of changes.
    is_listed: bool,
    /// The number of the last savepoint that has a copy of it.
    copied_in: u64,
}

/// What has happened to the rows.
#[derive(Debug)]
struct Log<K, V> {
    /// The keys that have changed since the table was settled. None if any may have.
    changed: Option<Vec<K>>,
    /// While there is a savepoint: the length of `changed` then.
    savepoint: Option<usize>,
    number: u64,
    /// The rows before their first change since the savepoint. None if a row did not exist.
    copies: Vec<(K, Option<Row<V>>)>,
}

impl<K: Copy, V: Clone> Log<K, V> {
    #[inline]
    fn changing(&mut self, key: K, row: &mut Row<V>) {
        if self.savepoint.is_some() && row.copied_in != self.number {
            self.copies.push((key, Some(row.clone())));
            row.copied_in = self.number;
        }
        if !row.is_listed {
            row.is_listed = true;
            self.changed.iter_mut().for_each(|keys| keys.push(key));
        }
    }
}

/// Rows in the order of their keys.
#[derive(Debug)]
pub(super) struct Sorted<K, V> {
    rows: BTreeMap<K, Row<V>>,
    log: Log<K, V>,
}

impl<K, V> Default for Sorted<K, V> {
    fn default() -> Self {
        Self {
            rows: BTreeMap::new(),
            log: Log {
                changed: None,
                savepoint: None,
                number: 0,
                copies: Vec::new(),
            },
        }
    }
}

impl<K: Ord + Copy, V: Clone> Sorted<K, V> {
    pub(super) fn len(&self) -> usize {
        self.rows.len()
    }

    #[inline]
    pub(super) fn get(&self, key: &K) -> Option<&V> {
        self.rows.get(key).map(|row| &row.value)
    }

    #[inline]
    pub(super) fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        let row = self.rows.get_mut(key)?;
        self.log.changing(*key, row);
        Some(&mut row.value)
    }

    /// Add a row, or replace it.
    pub(super) fn insert(&mut self, key: K, value: V) {
        let row = Row {
            value,
            is_listed: true,
            copied_in: self.log.number,
        };
        let before = self.rows.insert(key, row);
        self.log.changed.iter_mut().for_each(|keys| keys.push(key));
        if self.log.savepoint.is_some() {
            self.log.copies.push((key, before));
        } else {
            self.bound_changes();
        }
    }

    pub(super) fn remove(&mut self, key: &K) -> Option<V> {
        let mut row = self.rows.remove(key)?;
        self.log.changing(*key, &mut row);
        Some(row.value)
    }

    pub(super) fn clear(&mut self) {
        while let Some(key) = self.rows.keys().next().copied() {
            self.remove(&key);
        }
    }

    pub(super) fn range(
        &self,
        keys: impl RangeBounds<K>,
    ) -> impl DoubleEndedIterator<Item = (K, &V)> {
        self.rows.range(keys).map(|(key, row)| (*key, &row.value))
    }

    fn bound_changes(&mut self) {
        let most = 2 * self.rows.len() + CHANGES_EXTRA;
        self.log.changed.take_if(|keys| keys.len() > most);
    }

    /// Like `Keyed::roll_back_with`.
    pub(super) fn roll_back_with(&mut self, mut index: impl FnMut(Undone, K, &V)) {
        let Some(listed) = self.log.savepoint.take() else {
            return;
        };
        while let Some((key, copy)) = self.log.copies.pop() {
            if let Some(row) = self.rows.remove(&key) {
                index(Undone::Leaves, key, &row.value);
            }
            if let Some(row) = copy {
                index(Undone::Returns, key, &row.value);
                self.rows.insert(key, row);
            }
        }
        if let Some(keys) = &mut self.log.changed {
            keys.truncate(listed);
        }
    }
}

/// The part of a layer: whether it replaces all layers before it, and rows. A row without a value was removed.
type Layer<K, V> = (bool, Vec<(K, Option<V>)>);

impl<K, V> Table for Sorted<K, V>
where
    K: Ord + Copy + Serialize + DeserializeOwned,
    V: Clone + Serialize + DeserializeOwned,
{
    fn save(&self, extent: Extent, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let layer: Layer<K, &V> =
            if let (Extent::Changes, Some(mut keys)) = (extent, self.log.changed.clone()) {
                keys.sort_unstable();
                keys.dedup();
                let rows = keys.into_iter().map(|key| (key, self.get(&key)));
                (false, rows.collect())
            } else {
                let rows = self.range(..).map(|(key, value)| (key, Some(value)));
                (true, rows.collect())
            };
        save(&layer)
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let mut loaded = Self::default();
        for layer in layers {
            let (is_whole, rows): Layer<K, V> = load(layer)?;
            if is_whole {
                loaded.rows.clear();
            }
            for (key, value) in rows {
                match value {
                    Some(value) => loaded.insert(key, value),
                    None => drop(loaded.rows.remove(&key)),
                }
            }
        }
        *self = loaded;
        Ok(())
    }

    fn settle(&mut self) {
        match self.log.changed.replace(Vec::new()) {
            Some(keys) => {
                for key in keys {
                    if let Some(row) = self.rows.get_mut(&key) {
                        row.is_listed = false;
                    }
                }
            }
            None => self.rows.values_mut().for_each(|row| row.is_listed = false),
        }
    }

    fn savepoint(&mut self) {
        self.release();
        self.log.number += 1;
        self.log.savepoint = Some(self.log.changed.as_ref().map_or(0, Vec::len));
    }

    fn release(&mut self) {
        self.log.savepoint = None;
        self.log.copies.clear();
        self.bound_changes();
    }

    fn roll_back(&mut self) {
        self.roll_back_with(|_, _, _| {});
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::mix;

    fn content(table: &Sorted<u64, u64>) -> BTreeMap<u64, u64> {
        table.range(..).map(|(key, value)| (key, *value)).collect()
    }

    #[test]
    fn layers_and_rollbacks_give_the_rows_of_a_plain_map() {
        for seed in 0..200 {
            let mut random = mix(seed);
            let (mut table, mut model) = (Sorted::default(), BTreeMap::new());
            let mut layers = Vec::new();
            for round in 0..40 {
                table.savepoint();
                let before = model.clone();
                for _ in 0..random % 8 {
                    random = mix(random);
                    let key = (random >> 8) % 6;
                    match random % 3 {
                        0 => assert_eq!(table.remove(&key), model.remove(&key)),
                        1 => {
                            table.insert(key, random);
                            model.insert(key, random);
                        }
                        _ => {
                            let both = table.get_mut(&key).into_iter().chain(model.get_mut(&key));
                            both.for_each(|value| *value ^= random);
                        }
                    }
                }
                random = mix(random);
                if random.is_multiple_of(3) {
                    table.roll_back();
                    model = before;
                }
                table.release();
                assert_eq!(content(&table), model, "seed {seed}");
                if round % 3 == 0 {
                    layers.push(
                        table
                            .save(Extent::Changes, FormatLevel::UNRESTRICTED)
                            .expect("numbers"),
                    );
                    table.settle();
                    let mut loaded = Sorted::default();
                    let slices: Vec<&[u8]> = layers.iter().map(Vec::as_slice).collect();
                    loaded.load(&slices).expect("its own layers");
                    assert_eq!(content(&loaded), model, "seed {seed}");
                }
            }
        }
    }
}
