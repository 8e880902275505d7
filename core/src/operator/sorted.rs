//! A sorted table in the state of an operator. The cost of a savepoint and of a checkpoint follows the rows that change.

use std::collections::BTreeMap;
use std::ops::RangeBounds;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::keyed::Undone;
use super::{BuildError, Extent, Rewrite, Table, load_extended, save_extended, saved_size};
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
    /// Its size when it was last saved, and the number of the round in which that was.
    bytes: u32,
    round: u16,
}

/// What has happened to the rows.
#[derive(Debug)]
struct Log<K, V> {
    /// The keys that have changed since the table was settled. None if any may have.
    changed: Option<Vec<K>>,
    /// While there is a savepoint: the length of `changed` then, and the bytes of the table.
    savepoint: Option<(usize, usize)>,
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
    /// The sum of `Row::bytes`.
    bytes: usize,
    /// The number of the present round, and the highest key that it has yet to rewrite.
    round: u16,
    next: Option<K>,
    /// Called for each changed row once it is saved.
    pack: fn(&mut V),
}

impl<K, V> Default for Sorted<K, V> {
    fn default() -> Self {
        Self::packing(|_| {})
    }
}

impl<K, V> Sorted<K, V> {
    /// Create a table whose rows take less memory once they are saved.
    pub(super) fn packing(pack: fn(&mut V)) -> Self {
        Self {
            pack,
            rows: BTreeMap::new(),
            log: Log {
                changed: None,
                savepoint: None,
                number: 0,
                copies: Vec::new(),
            },
            bytes: 0,
            round: 0,
            next: None,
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
            bytes: 0,
            round: 0,
        };
        let before = self.rows.insert(key, row);
        self.bytes -= before.as_ref().map_or(0, |row| row.bytes as usize);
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
        self.bytes -= row.bytes as usize;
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
        let Some((listed, bytes)) = self.log.savepoint.take() else {
            return;
        };
        self.bytes = bytes;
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
/// In a round, `Sorted::next` follows it.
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
        save_extended(&layer, self.next.as_ref().filter(|_| !layer.0))
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let mut loaded = Self::packing(self.pack);
        for layer in layers {
            let ((is_whole, rows), next): (Layer<K, V>, _) = load_extended(layer)?;
            loaded.next = next;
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

    fn rewrite(&mut self, rewrite: &mut Rewrite) {
        if rewrite.begins {
            self.round = self.round.wrapping_add(1);
            self.next = self.rows.keys().next_back().copied();
        }
        let (Some(next), Some(changed)) = (self.next.take(), &mut self.log.changed) else {
            return;
        };
        for (key, row) in self.rows.range_mut(..=next).rev() {
            if rewrite.budget == 0 {
                (self.next, rewrite.is_finished) = (Some(*key), false);
                return;
            }
            // Skipping a row has a cost too, so that the time of a checkpoint stays bounded.
            let is_written = row.is_listed || row.round == self.round;
            let bytes = if is_written { 1 } else { row.bytes as usize };
            rewrite.budget = rewrite.budget.saturating_sub(bytes);
            if !is_written {
                row.is_listed = true;
                changed.push(*key);
            }
        }
    }

    fn settle(&mut self) -> usize {
        let mut settle = |key: &K, row: &mut Row<V>, round| {
            (self.pack)(&mut row.value);
            let bytes = saved_size(&(key, Some(&row.value))).map_or(0, |size| size as u32);
            self.bytes = self.bytes + bytes as usize - row.bytes as usize;
            (row.is_listed, row.bytes, row.round) = (false, bytes, round);
        };
        if let Some(keys) = self.log.changed.replace(Vec::new()) {
            for key in keys {
                if let Some(row) = self.rows.get_mut(&key).filter(|row| row.is_listed) {
                    settle(&key, row, self.round);
                }
            }
        } else {
            // It is not known which of the loaded rows the round has had.
            for (key, row) in &mut self.rows {
                settle(key, row, self.round.wrapping_sub(1));
            }
        }
        self.bytes
    }

    fn savepoint(&mut self) {
        self.release();
        self.log.number += 1;
        self.log.savepoint = Some((self.log.changed.as_ref().map_or(0, Vec::len), self.bytes));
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
    use crate::hash::mix;

    fn content(table: &Sorted<u64, u64>) -> BTreeMap<u64, u64> {
        table.range(..).map(|(key, value)| (key, *value)).collect()
    }

    #[test]
    fn layers_and_rollbacks_give_the_rows_of_a_plain_map() {
        for seed in 0..200 {
            let mut random = mix(seed);
            let (mut table, mut model) = (Sorted::default(), BTreeMap::new());
            let (mut layers, mut first_of_round) = (Vec::new(), None);
            for round in 0..90 {
                table.savepoint();
                let before = model.clone();
                for _ in 0..random % 8 {
                    random = mix(random);
                    let key = (random >> 8) % (6 + seed % 30);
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
                    let mut rewrite = Rewrite {
                        begins: first_of_round.is_none(),
                        budget: (random >> 8) as usize % 40,
                        is_finished: true,
                    };
                    first_of_round = first_of_round.or(Some(layers.len()));
                    table.rewrite(&mut rewrite);
                    let layer = table.save(Extent::Changes, FormatLevel::UNRESTRICTED);
                    layers.push(layer.expect("numbers"));
                    let sizes = (model.iter()).map(|(key, value)| saved_size(&(key, Some(value))));
                    let bytes: usize = sizes.map(|size| size.expect("numbers")).sum();
                    assert_eq!(table.settle(), bytes, "seed {seed}");
                    if let Some(first) = first_of_round.take_if(|_| rewrite.is_finished) {
                        layers.drain(..first);
                    }
                    let mut loaded = Sorted::default();
                    let slices: Vec<&[u8]> = layers.iter().map(Vec::as_slice).collect();
                    loaded.load(&slices).expect("its own layers");
                    assert_eq!(content(&loaded), model, "seed {seed}");
                    if (random >> 16).is_multiple_of(4) {
                        // Another process continues the round.
                        table = loaded;
                        table.settle();
                    }
                }
            }
        }
    }
}
