//! `join_latest` by expressions: a foreign-key join. The first input is a table whose rows refer to rows of the others.
//!
//! Its rows are kept by their own keys, which the results have, too. A row without a key has the key that it refers to.
//! A row that refers to null has no result.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::compute::Keys;
use super::join::{SIDES, combine};
use super::keyed::{Entry, Key, Keyed, Undone};
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, Table, load, save};
use crate::format_level::FormatLevel;

/// A row of the first input.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Row {
    refers_to: Key,
    item: Item,
}

struct ForeignKey {
    by: Keys,
    inputs: usize,
    rows: Keyed<Row>,
    /// The latest item of each further input, by the key that rows refer to.
    referred: Keyed<Vec<Option<Item>>>,
    /// The key that each row refers to, and its own.
    index: BTreeSet<(Key, Key)>,
    /// The rows whose results wait for the other changes of their turn, with the input that has changed last.
    changed: BTreeMap<Key, usize>,
}

pub(super) fn build(by: Keys, inputs: usize, keys_max: usize) -> Box<dyn Operator> {
    Box::new(ForeignKey {
        by,
        inputs,
        rows: Keyed::new(keys_max),
        referred: Keyed::new(keys_max),
        index: BTreeSet::new(),
        changed: BTreeMap::new(),
    })
}

fn indexed(entry: &Entry<Row>) -> (Key, Key) {
    (entry.state.refers_to.clone(), entry.key.clone())
}

impl ForeignKey {
    fn set_row(&mut self, key: Key, item: Item, out: &mut Out) {
        self.rows.charge(&key, &item, out);
        if let Some((_, gone)) = self.rows.evict_for(&key) {
            self.index.remove(&indexed(&gone));
        }
        let refers_to = item.key.clone();
        let row = Row { refers_to, item };
        let entry = self.rows.touch_or(&key, || row.clone());
        self.index.remove(&indexed(entry));
        entry.state = row;
        self.index.insert(indexed(entry));
        self.changed.insert(key, 0);
    }

    fn set_referred(&mut self, port: usize, item: Item, out: &mut Out) {
        let key = item.key.clone();
        self.referred.charge(&key, &item, out);
        let sides = &mut self.referred.touch(&key).state;
        sides.resize(self.inputs - 1, None);
        sides[port - 1] = Some(item);
        let rows = self.index.range((key.clone(), None)..);
        let rows = rows.take_while(|(refers_to, _)| *refers_to == key);
        (self.changed).extend(rows.map(|(_, own)| (own.clone(), port)));
    }

    /// Return the result of a row, if each input has a value for it.
    fn result(&self, key: &Key, port: usize) -> Option<Item> {
        let row = &self.rows.get(key)?.state;
        let referred = self.referred.get(&row.refers_to)?;
        let others = referred.state.iter().map(Option::as_ref);
        let parts: Option<Vec<_>> = [Some(&row.item)].into_iter().chain(others).collect();
        let parts = parts?;
        let mut made = combine(parts.get(port)?, parts.iter().copied().map(Some));
        made.key.clone_from(key);
        Some(made)
    }
}

impl Operator for ForeignKey {
    fn traits(&self) -> Traits {
        let gaps = GapEffect::UntilReplaced { is_keyed: false };
        Traits {
            ports: &SIDES[..self.inputs],
            keying: self.by.keying(),
            broadcast: Broadcast::All,
            expiry: Expiry::Keys,
            ..Traits::new(Keeps::Latest, Flow::Combine, gaps, Values::Joined)
        }
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let own = item.key.clone();
        match self.by.set(port, &mut item) {
            Err(fault) => out.fail(fault),
            Ok(()) if port == 0 => self.set_row(own.or_else(|| item.key.clone()), item, out),
            Ok(()) if self.by.is_null(&item.key) => {}
            Ok(()) => self.set_referred(port, item, out),
        }
        // If another input changes in the same turn, a result now would contain only half of the change.
        if out.more_on_other_ports() {
            return;
        }
        while let Some((key, port)) = self.changed.pop_first() {
            if let Some(mut made) = self.result(&key, port) {
                if let Some(entry) = self.rows.get_mut(&key) {
                    made.mark(std::mem::take(&mut entry.mark));
                    if let Some(referred) = self.referred.get_mut(&entry.state.refers_to) {
                        made.mark(std::mem::take(&mut referred.mark));
                    }
                }
                out.emit(made);
            }
        }
    }

    fn newest(&self, port: usize, key: &Key) -> Option<&Item> {
        let row = &self.rows.get(key)?.state;
        if port == 0 {
            return Some(&row.item);
        }
        self.referred
            .get(&row.refers_to)?
            .state
            .get(port - 1)?
            .as_ref()
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        if let Some(row) = self.rows.take(key) {
            self.index.remove(&indexed(&row));
        }
        self.referred.remove(key);
    }

    fn keys_of(&self, port: usize, item: &Item) -> Vec<Key> {
        let own = item.key.clone().filter(|_| port == 0);
        let referred = self.by.key_of(port, item);
        let absent = (referred.is_none() && self.by.are_own()).then_some(None);
        let keys = [own, referred].into_iter().flatten();
        keys.map(Some).chain(absent).collect()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("keys", self.rows.len().max(self.referred.len()) as u64),
            ("evicted", self.rows.evicted() + self.referred.evicted()),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.rows, &mut self.referred]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.changed)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.changed = load(state)?;
        self.index = self.rows.iter().map(|(_, entry)| indexed(entry)).collect();
        Ok(())
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        self.rows.roll_back_with(|undone, entry| {
            match undone {
                Undone::Leaves => self.index.remove(&indexed(entry)),
                Undone::Returns => self.index.insert(indexed(entry)),
            };
        });
        self.referred.roll_back();
        self.changed = load(own)?;
        Ok(())
    }
}
