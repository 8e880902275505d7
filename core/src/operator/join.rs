//! `join_latest`: combines the latest values of two or more inputs. All of them are parents of the
//! result. In a join by key, a latest value without a key or device applies to all that have none of their own.

use std::collections::BTreeSet;

use serde::Deserialize;
use serde_json::Value as Config;

use super::compute::Keys;
use super::foreign_key;
use super::keyed::{Key, Keyed, keys_default};
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Values};
use super::{BuildError, Chunk, Column, Item, Operator, Out, Ran, Table, config, load, save};
use crate::format_level::FormatLevel;
use crate::value::Value;

/// Names of the inputs of a join.
pub(super) const SIDES: &[&str] = &[
    "left", "right", "third", "fourth", "fifth", "sixth", "seventh", "eighth",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LatestSettings {
    #[serde(default = "two")]
    inputs: usize,
    /// Whether to combine only items with the same partition key.
    #[serde(default)]
    keyed: bool,
    /// The key as an expression, one for each input.
    #[serde(default)]
    by: Vec<Config>,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

fn two() -> usize {
    2
}

struct Latest {
    inputs: usize,
    keyed: bool,
    /// The latest item of each input, by key.
    known: Keyed<Vec<Option<Item>>>,
    /// The keys and ports whose results wait for the other changes of their turn.
    deferred: BTreeSet<(Key, usize)>,
}

pub(super) fn latest(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let LatestSettings {
        inputs,
        keyed,
        by,
        keys_max,
    } = config(with)?;
    if !(2..=SIDES.len()).contains(&inputs) {
        return Err(BuildError(format!(
            "a join needs 2 to {} inputs",
            SIDES.len()
        )));
    }
    if !by.is_empty() {
        return Ok(foreign_key::build(Keys::compile(&by)?, inputs, keys_max));
    }
    Ok(Box::new(Latest {
        inputs,
        keyed,
        known: Keyed::new(keys_max),
        deferred: BTreeSet::new(),
    }))
}

/// Combine items into one with a list of their values. `main` caused the result, and all are parents.
pub(super) fn combine<'a>(main: &Item, parts: impl Iterator<Item = Option<&'a Item>>) -> Item {
    let mut item = main.clone().made();
    let mut values = Vec::new();
    for part in parts {
        values.push(part.map_or(Value::None, |part| part.value.clone()));
        if let Some(part) = part.filter(|part| part.id != main.id) {
            item.also(part);
        }
    }
    item.value = Value::List(values.into());
    item
}

impl Latest {
    /// Return the latest item of an input that applies to a key, with its own key.
    fn side(&self, key: &Key, port: usize) -> Option<(&Key, &Item)> {
        self.known.find_covering(key, |sides| sides[port].as_ref())
    }

    /// Emit the result of a key that `cause` has changed, if each input has a value for it.
    fn emit(&mut self, key: &Key, cause: &Item, out: &mut Out) {
        let side = |port: usize| self.side(key, port).map(|(_, item)| item);
        if (0..self.inputs).any(|port| side(port).is_none()) {
            return;
        }
        let mut made = combine(cause, (0..self.inputs).map(side));
        if self.keyed {
            made.key.clone_from(key);
        }
        if let Some(entry) = self.known.get_mut(key) {
            made.mark(std::mem::take(&mut entry.mark));
        }
        out.emit(made);
    }

    /// Emit the results that the latest item of a key on a port has changed, except for the keys in `done`.
    fn emit_changed(&mut self, key: Key, port: usize, done: &mut BTreeSet<Key>, out: &mut Out) {
        let Some(cause) = self.known.get(&key).and_then(|own| own.state[port].clone()) else {
            return;
        };
        let mut keys = self.known.covered_by(&key);
        keys.retain(|other| self.side(other, port).is_some_and(|(own, _)| *own == key));
        for key in std::iter::once(key).chain(keys) {
            if done.insert(key.clone()) {
                self.emit(&key, &cause, out);
            }
        }
    }
}

impl Operator for Latest {
    fn traits(&self) -> Traits {
        let is_keyed = self.keyed;
        let gaps = GapEffect::UntilReplaced { is_keyed };
        Traits {
            ports: &SIDES[..self.inputs],
            broadcast: Broadcast::All,
            expiry: Expiry::Tables,
            ..Traits::new(Keeps::Latest, Flow::Combine, gaps, Values::Joined)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        let key = if self.keyed { item.key.clone() } else { None };
        self.known.charge(&key, &item, out);
        let sides = &mut self.known.touch_keeping_common(&key).state;
        sides.resize(self.inputs, None);
        sides[port] = Some(item.clone());
        // Another input changes in the same turn. A result now would contain only half of the change.
        if out.more_on_other_ports() {
            self.deferred.insert((key, port));
            return;
        }
        if self.deferred.is_empty()
            && (!self.known.may_cover_others(&key) || self.known.is_keyless())
        {
            return self.emit(&key, &item, out);
        }
        let mut done = BTreeSet::new();
        let deferred = std::mem::take(&mut self.deferred);
        for (key, port) in std::iter::once((key, port)).chain(deferred) {
            self.emit_changed(key, port, &mut done, out);
        }
    }

    fn on_chunk(&mut self, port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        let has_keys = self.keyed && chunk.keys.is_some();
        let is_plain = !has_keys && self.known.is_keyless() && self.deferred.is_empty();
        if self.inputs != 2 || !is_plain || out.more_on_other_ports() {
            return Ran::Alone(chunk.len(), chunk);
        }
        let known = self.known.get_mut(&None).filter(|known| known.mark == 0);
        let Some(sides) = known.map(|known| &mut known.state) else {
            return Ran::Alone(1, chunk);
        };
        let last = chunk.item(chunk.len() - 1);
        let Some(other) = sides[1 - port].clone() else {
            sides[port] = Some(last);
            return Ran::Items(Vec::new(), None);
        };
        if !chunk.also(&other) {
            return Ran::Alone(chunk.len(), chunk);
        }
        sides[port] = Some(last);
        let own = std::mem::replace(&mut chunk.values, Column::Same(Value::None));
        let mut columns = vec![own, Column::Same(other.value.clone())];
        if port == 1 {
            columns.swap(0, 1);
        }
        chunk.values = Column::Zip(columns);
        Ran::Done(chunk)
    }

    fn newest(&self, port: usize, key: &Key) -> Option<&Item> {
        self.side(if self.keyed { key } else { &None }, port)
            .map(|(_, item)| item)
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        self.known.remove(key);
    }

    fn keys_of(&self, _port: usize, item: &Item) -> Vec<Key> {
        vec![item.key.clone().filter(|_| self.keyed)]
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.known.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.known]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        if self.deferred.is_empty() {
            return Ok(Vec::new());
        }
        save(&self.deferred)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.deferred.clear();
        if !state.is_empty() {
            self.deferred = load(state)?;
            self.deferred.retain(|(_, port)| *port < self.inputs);
        }
        Ok(())
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        self.tables().into_iter().for_each(Table::roll_back);
        self.load(own)
    }
}
