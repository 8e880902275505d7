//! Saves the keys of a `Keyed` that have changed.
//!
//! Invariants
//! - The entries that have had an item since the table was settled are the newest ones, so no list of them is needed.
//! - The lists of changes name only keys that were settled. A table that is never settled keeps none.
//! - A round goes from the newest entry to the oldest. All entries that are newer than its next one are in its layers, so
//!   a rewritten entry is older than all that its layers have had before, and they alone restore the order.

use std::hash::BuildHasher;

use hashbrown::HashTable;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Entry, Key, Keyed, Lost, NONE};
use crate::format_level::FormatLevel;
use crate::operator::{
    BuildError, Extent, Rewrite, Table, load_extended, save, save_extended, saved_size,
};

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

/// How far the present round has come.
#[derive(Clone, Debug)]
pub(super) struct Round {
    /// The place of the next entry to rewrite.
    pub(super) next: usize,
    /// The keys that the next layer rewrites, and whether the round begins with it.
    keys: Vec<Key>,
    begins: bool,
}

impl Default for Round {
    fn default() -> Self {
        Self {
            next: NONE,
            keys: Vec::new(),
            begins: false,
        }
    }
}

/// Follows a layer in a round.
#[derive(Serialize, Deserialize)]
struct Rewritten<Row> {
    /// Newest first.
    rows: Vec<Row>,
    next: Option<Key>,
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
        let older = |place: &usize| self.entries.get(*place).map(Entry::older);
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

    /// Return the hash of each row, and its place if its key is known. Separate loops let the cache misses overlap.
    fn locate(&self, rows: &[Entry<S>]) -> Vec<(u64, Option<usize>)> {
        let hash_of = |row: &Entry<S>| (self.hasher.hash_one(&row.key), None);
        let mut located: Vec<_> = rows.iter().map(hash_of).collect();
        for (row, (hash, place)) in rows.iter().zip(&mut located) {
            let has_key = |place: &usize| self.entries[*place].key == row.key;
            *place = self.places.find(*hash, has_key).copied();
        }
        located
    }

    fn add_saved(&mut self, hash: u64, saved: Entry<S>) -> usize {
        self.shares.party = saved.party;
        self.add_hashed(hash, saved.key, saved.state, saved.mark)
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
        for ((hash, place), saved) in self.locate(&layer.touched).into_iter().zip(layer.touched) {
            let Some(place) = place else {
                self.add_saved(hash, saved);
                continue;
            };
            self.touch_at(place);
            let entry = &mut self.entries[place];
            self.shares.remove(entry);
            (entry.mark, entry.state, entry.party) = (saved.mark, saved.state, saved.party);
            self.shares.add(entry);
        }
        for hash in &layer.returned {
            self.lost.known.remove(hash);
        }
        for hash in layer.lost {
            self.lost.add(hash, self.max);
        }
        self.evicted = layer.evicted;
    }

    fn apply_rewritten(&mut self, rewritten: Rewritten<Entry<S>>) {
        for ((hash, place), saved) in self.locate(&rewritten.rows).into_iter().zip(rewritten.rows) {
            if let Some(place) = place {
                let entry = &mut self.entries[place];
                (entry.mark, entry.state) = (saved.mark, saved.state);
                continue;
            }
            let place = self.add_saved(hash, saved);
            self.unlink(place);
            self.join(place, self.oldest);
            self.join(NONE, place);
        }
        let place_of = |key| self.place(&key).unwrap_or(self.newest);
        self.round.next = rewritten.next.map_or(NONE, place_of);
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
        let settled = if self.round.begins {
            0
        } else {
            self.lost.settled
        };
        layer.lost = self.lost.hashes_after(settled);
        let rewritten = Rewritten {
            rows: (self.round.keys.iter().filter_map(|key| self.get(key))).collect(),
            next: self.entries.get(self.round.next).map(|it| it.key.clone()),
        };
        let is_in_round = rewritten.next.is_some() || !rewritten.rows.is_empty();
        save_extended(&layer, is_in_round.then_some(&rewritten))
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let mut loaded = Self::new(self.max);
        for layer in layers {
            let (layer, rewritten) = load_extended(layer)?;
            loaded.round.next = NONE;
            loaded.apply(layer);
            if let Some(rewritten) = rewritten {
                loaded.apply_rewritten(rewritten);
            }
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

    fn rewrite(&mut self, rewrite: &mut Rewrite) {
        if !self.changes.are_known {
            self.round = Round::default();
        } else if rewrite.begins {
            self.round.keys.clear();
            (self.round.next, self.round.begins) = (self.newest, true);
        }
        while let Some(entry) = self.entries.get(self.round.next) {
            if matches!(entry.change, Change::None | Change::Altered) {
                if rewrite.budget == 0 {
                    rewrite.is_finished = false;
                    return;
                }
                rewrite.budget = rewrite.budget.saturating_sub(entry.bytes as usize);
                self.round.keys.push(entry.key.clone());
            }
            self.round.next = entry.older();
        }
    }

    fn settle(&mut self) -> usize {
        let changed: Vec<usize> = if self.changes.are_known {
            let altered = self.changes.altered.iter();
            let altered = altered.filter_map(|key| self.place(key));
            self.touched().chain(altered).collect()
        } else {
            (0..self.len()).collect()
        };
        for place in changed {
            let entry = &mut self.entries[place];
            let bytes = saved_size(entry).map_or(0, |size| size as u32);
            self.bytes = self.bytes + bytes as usize - entry.bytes as usize;
            (entry.change, entry.bytes) = (Change::None, bytes);
        }
        (self.round.keys, self.round.begins) = (Vec::new(), false);
        self.changes = Changes {
            are_known: true,
            ..Changes::default()
        };
        self.lost.settled = self.lost.count;
        self.lost.returned.clear();
        self.bytes + size_of::<u64>() * self.lost.known.len()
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
    use crate::hash::mix;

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
    fn the_layers_since_the_last_finished_round_give_the_same_table_in_the_same_order() {
        let mut finished_rounds = 0;
        for seed in 0..300 {
            let mut random = mix(seed + 1);
            let mut table = Keyed::<u64>::new(if seed % 2 == 0 { 8 } else { 100 });
            let (mut layers, mut first_of_round) = (Vec::new(), None);
            for _ in 0..60 {
                random = mix(random);
                table.savepoint();
                for _ in 0..random % 6 {
                    random = mix(random);
                    change(&mut table, random);
                }
                random = mix(random);
                if random.is_multiple_of(5) {
                    table.roll_back();
                }
                table.release();
                let mut rewrite = Rewrite {
                    begins: first_of_round.is_none(),
                    budget: (random >> 8) as usize % 40,
                    is_finished: true,
                };
                first_of_round = first_of_round.or(Some(layers.len()));
                table.rewrite(&mut rewrite);
                let layer = table.save(Extent::Changes, FormatLevel::UNRESTRICTED);
                layers.push(layer.expect("numbers"));
                let sizes = table.iter().map(|(_, it)| saved_size(it).expect("numbers"));
                let bytes = sizes.sum::<usize>() + 8 * table.lost.known.len();
                assert_eq!(table.settle(), bytes, "seed {seed}");
                if let Some(first) = first_of_round.take_if(|_| rewrite.is_finished) {
                    layers.drain(..first);
                    finished_rounds += usize::from(layers.len() > 2);
                }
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
                if (random >> 16).is_multiple_of(4) {
                    // Another process continues the round.
                    table = loaded;
                    table.settle();
                }
            }
        }
        assert!(finished_rounds > 1000);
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
        assert_eq!(table.lost.returned, [] as [u64; 0]);
    }
}
