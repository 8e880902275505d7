//! Saves the keys of a `Keyed` that have changed.
//!
//! Invariants
//! - The entries that have had an item since the table was settled are the newest ones, so no list of them is needed.
//! - The lists of changes name only keys that were settled. A table that is never settled keeps none.

use std::hash::BuildHasher;

use hashbrown::HashTable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Entry, Key, Keyed, Lost};
use crate::format_level::FormatLevel;
use crate::operator::{BuildError, Extent, Table, load, save};

/// What has happened to an entry since its table was settled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Change {
    None,
    /// Its state may have changed, and it has kept its place.
    Altered,
    /// It has had an item.
    Touched,
    /// It did not exist.
    #[default]
    New,
}

/// The changes of a table that its entries do not show.
#[derive(Clone, Debug, Default)]
pub(super) struct Changes {
    /// False if any entry may have changed.
    pub(super) are_known: bool,
    pub(super) altered: Vec<Key>,
    pub(super) removed: Vec<Key>,
}

/// The part of a layer. A row is an entry, or a reference to one.
#[derive(Serialize, Deserialize)]
struct Layer<Row> {
    /// Whether it replaces all layers before it.
    is_whole: bool,
    removed: Vec<Key>,
    altered: Vec<Row>,
    /// In the order of their last items.
    touched: Vec<Row>,
    /// The hashes of evicted keys that have returned, and of keys that were evicted.
    returned: Vec<u64>,
    lost: Vec<u64>,
    evicted: u64,
}

impl<S: Clone> Keyed<S> {
    /// Return the places of the entries that have had an item, newest first.
    fn touched(&self) -> impl Iterator<Item = usize> {
        let older = |place: &usize| self.entries.get(*place).map(|entry| entry.older);
        std::iter::successors(Some(self.newest), older).take_while(|place| {
            let change = self.entries.get(*place).map(|entry| entry.change);
            matches!(change, Some(Change::Touched | Change::New))
        })
    }

    /// Replace all entries. They are indexed in a loop of their own, in which the processor waits for several at once.
    fn replace(&mut self, entries: Vec<Entry<S>>) {
        self.clear();
        self.lost = Lost::default();
        self.places = HashTable::with_capacity(entries.len());
        self.entries = entries;
        let mut hashes = Vec::with_capacity(self.len());
        for place in 0..self.len() {
            let entry = &mut self.entries[place];
            entry.hash = self.hasher.hash_one(&entry.key);
            hashes.push(entry.hash);
            self.shares.add(entry);
            self.link(place);
        }
        for (place, hash) in hashes.iter().enumerate() {
            self.places
                .insert_unique(*hash, place, |other| hashes[*other]);
        }
    }

    fn apply(&mut self, mut layer: Layer<Entry<S>>) {
        if layer.is_whole {
            self.replace(std::mem::take(&mut layer.touched));
        }
        for key in &layer.removed {
            self.take(key);
        }
        for saved in layer.altered {
            if let Some(entry) = self.get_mut(&saved.key) {
                entry.mark = saved.mark;
                entry.state = saved.state;
            }
        }
        for saved in layer.touched {
            self.take(&saved.key);
            self.shares.party = saved.party;
            self.add(saved.key, saved.state, saved.mark);
        }
        for hash in &layer.returned {
            self.lost.known.remove(hash);
        }
        for hash in layer.lost {
            self.lost.add(hash, self.max);
        }
        self.evicted = layer.evicted;
    }
}

impl<S: Clone + Serialize + DeserializeOwned> Table for Keyed<S> {
    fn save(&self, extent: Extent, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        let mut layer = Layer {
            is_whole: extent == Extent::Whole || !self.changes.are_known,
            removed: Vec::new(),
            altered: Vec::new(),
            touched: Vec::new(),
            returned: Vec::new(),
            lost: Vec::new(),
            evicted: self.evicted,
        };
        if layer.is_whole {
            layer.touched = self.iter().map(|(_, entry)| entry).collect();
            layer.lost = self.lost.hashes_after(0);
            return save(&layer);
        }
        let altered = self.changes.altered.iter().filter_map(|key| self.get(key));
        let altered = altered.filter(|entry| entry.change == Change::Altered);
        layer.altered = altered.collect();
        layer.touched = self.touched().map(|at| &self.entries[at]).collect();
        layer.touched.reverse();
        layer.removed.clone_from(&self.changes.removed);
        layer.returned.clone_from(&self.lost.returned);
        layer.lost = self.lost.hashes_after(self.lost.settled);
        save(&layer)
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let mut loaded = Self::new(self.max);
        for layer in layers {
            loaded.apply(load(layer)?);
        }
        if loaded.len() > self.max {
            return Err(BuildError(format!(
                "the saved state has {} keys, but keys_max is {}",
                loaded.len(),
                self.max
            )));
        }
        *self = loaded;
        Ok(())
    }

    fn settle(&mut self) {
        let changed: Vec<usize> = if self.changes.are_known {
            let altered = self.changes.altered.iter();
            let altered = altered.filter_map(|key| self.place(key));
            self.touched().chain(altered).collect()
        } else {
            (0..self.len()).collect()
        };
        for place in changed {
            self.entries[place].change = Change::None;
        }
        self.changes = Changes {
            are_known: true,
            ..Changes::default()
        };
        self.lost.settled = self.lost.count;
        self.lost.returned.clear();
    }

    fn savepoint(&mut self) {
        self.open_savepoint();
    }

    fn release(&mut self) {
        self.close_savepoint();
    }

    fn roll_back(&mut self) {
        self.roll_back_with(|_, _| {});
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::event::mix;

    type Content = (Vec<(Key, u64, u64)>, u64);

    fn content(table: &Keyed<u64>) -> Content {
        let rows = table.iter().map(|(key, e)| (key.clone(), e.mark, e.state));
        (rows.collect(), table.evicted)
    }

    fn key(number: u64) -> Key {
        (!number.is_multiple_of(12)).then(|| format!("key {}", number % 12).into())
    }

    fn change(table: &mut Keyed<u64>, random: u64) {
        let key = key(random >> 8);
        match random % 64 {
            0 => table.clear(),
            1 => table.iter_mut().for_each(|entry| entry.state += 1),
            2..10 => table.remove(&key),
            10..14 => drop(table.evict(&key)),
            14..24 => table.get_mut(&key).into_iter().for_each(|e| e.state += 3),
            _ => table.touch(&key).state += random >> 40,
        }
    }

    #[test]
    fn layers_of_changes_give_the_same_table_in_the_same_order() {
        for seed in 0..200 {
            let mut random = mix(seed + 1);
            let mut table = Keyed::<u64>::new(if seed % 2 == 0 { 8 } else { 100 });
            let mut layers = Vec::new();
            for _ in 0..30 {
                random = mix(random);
                for _ in 0..random % 6 {
                    random = mix(random);
                    change(&mut table, random);
                }
                layers.push(
                    table
                        .save(Extent::Changes, FormatLevel::UNRESTRICTED)
                        .expect("numbers"),
                );
                table.settle();
                let mut loaded = Keyed::<u64>::new(table.max);
                let slices: Vec<&[u8]> = layers.iter().map(Vec::as_slice).collect();
                loaded.load(&slices).expect("its own layers");
                assert_eq!(content(&loaded), content(&table), "seed {seed}");
                if table.max == 100 {
                    let lost = |table: &Keyed<u64>| -> Vec<bool> {
                        (0..12).map(|n| table.has_lost(&key(n))).collect()
                    };
                    assert_eq!(lost(&loaded), lost(&table), "seed {seed}");
                }
            }
        }
    }

    #[test]
    fn a_rollback_gives_the_same_table_as_if_the_changes_had_not_happened() {
        for seed in 0..300 {
            let mut random = mix(seed + 1);
            let mut table = Keyed::<u64>::new(if seed % 2 == 0 { 5 } else { 100 });
            let mut control = table.clone();
            for round in 0..40 {
                random = mix(random);
                let is_kept = random.is_multiple_of(2);
                table.savepoint();
                control.savepoint();
                for _ in 0..(random >> 8) % 12 {
                    random = mix(random);
                    change(&mut table, random);
                    if is_kept {
                        change(&mut control, random);
                    }
                }
                if !is_kept {
                    table.roll_back();
                }
                table.release();
                control.release();
                for extent in [Extent::Whole, Extent::Changes] {
                    assert_eq!(
                        table.save(extent, FormatLevel::UNRESTRICTED),
                        control.save(extent, FormatLevel::UNRESTRICTED),
                        "seed {seed}"
                    );
                }
                for key in (0..12).map(key) {
                    let found = |table: &Keyed<u64>| table.get(&key).map(|entry| entry.state);
                    assert_eq!(found(&table), found(&control), "seed {seed}");
                }
                if round % 5 == 4 {
                    table.settle();
                    control.settle();
                }
            }
        }
    }

    #[test]
    fn a_layer_has_only_the_keys_that_have_changed() {
        let mut table = Keyed::<u64>::new(usize::MAX);
        for number in 0..10_000 {
            table.touch(&Some(number.to_string().into())).state = number;
        }
        table.settle();
        table.touch(&Some("17".into())).state = 0;
        assert!(
            table
                .save(Extent::Changes, FormatLevel::UNRESTRICTED)
                .expect("numbers")
                .len()
                < 20
        );
    }

    #[test]
    fn a_table_that_is_never_settled_keeps_no_list_of_changes() {
        let mut table = Keyed::<u64>::new(8);
        (0..1000).for_each(|number| change(&mut table, mix(number)));
        assert!(table.changes.altered.is_empty() && table.changes.removed.is_empty());
        assert!(table.lost.returned.is_empty());
    }
}
