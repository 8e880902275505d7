//! `switch`: passes the values of one of several routes. Another route chooses which.
//!
//! Each key has its own choice. A choice or a value without a key or device applies to all that have none of their own.
//!
//! The event that chose the route is a parent of each result, and its taints are added.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::{Key, Keyed, keys_default};
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, Table, config, load, save};
use crate::format_level::FormatLevel;
use crate::key::covering;
use crate::operator::literal::Literal;
use crate::value::Value;

/// Maximum number of routes to choose from, because each port has a name.
const CASES_MAX: usize = 16;
const PORTS: [&str; CASES_MAX + 1] = [
    "in", "case 1", "case 2", "case 3", "case 4", "case 5", "case 6", "case 7", "case 8", "case 9",
    "case 10", "case 11", "case 12", "case 13", "case 14", "case 15", "case 16",
];

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    /// The value that chooses each route, in the order of the ports.
    cases: Vec<Literal>,
    /// Whether a route's newest value passes as soon as the route is chosen.
    replay: bool,
}

struct Switch {
    cases: Vec<Value>,
    replay: bool,
    keys: Keyed<State>,
    passed: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    /// The open port, or 0 if no route matches, with the item that chose it.
    choice: Option<(usize, Item)>,
    /// The newest value of each port, if `replay` is set.
    newest: BTreeMap<usize, Item>,
}

fn has_choice(state: &State) -> bool {
    state.choice.is_some()
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings { cases, replay } = config(with)?;
    if cases.is_empty() || cases.len() > CASES_MAX {
        return Err(BuildError(format!("a switch needs 1 to {CASES_MAX} cases")));
    }
    Ok(Box::new(Switch {
        cases: cases.iter().map(Literal::value).collect(),
        replay,
        keys: Keyed::new(keys_default()),
        passed: 0,
    }))
}

impl Switch {
    /// Return a part of the state of a key, or else of a state that covers it.
    fn part<'a, T>(&'a self, key: &Key, of: impl Fn(&'a State) -> Option<&'a T>) -> Option<&'a T> {
        self.keys.find_covering(key, of).map(|(_, part)| part)
    }

    fn choice(&self, key: &Key) -> Option<&(usize, Item)> {
        self.part(key, |state| state.choice.as_ref())
    }

    /// Return the keys that an item applies to: its own, and those that it covers. Of these, only the keys count that
    /// have the part `needs`, and get the part `gives` from no nearer state.
    fn affected(
        &self,
        item: &Item,
        gives: impl Fn(&State) -> bool,
        needs: impl Fn(&State) -> bool,
    ) -> Vec<Key> {
        let has = |key: &Key, part: &dyn Fn(&State) -> bool| {
            self.keys.get(key).is_some_and(|entry| part(&entry.state))
        };
        let follows = |key: &Key| {
            let mut nearer = covering(key).take_while(|nearer| *nearer != item.key);
            has(key, &needs) && !nearer.any(|nearer| has(&nearer, &gives))
        };
        let others = self.keys.covered_by(&item.key).into_iter().filter(follows);
        std::iter::once(item.key.clone()).chain(others).collect()
    }

    fn choose(&mut self, item: Item, out: &mut Out) {
        let found = self.cases.iter().position(|case| case.same(&item.value));
        let port = found.map_or(0, |place| place + 1);
        let is_new = self.choice(&item.key).is_none_or(|(open, _)| *open != port);
        let replayed = if self.replay && is_new {
            self.affected(&item, has_choice, |state| state.newest.contains_key(&port))
        } else {
            Vec::new()
        };
        let state = &mut self.keys.touch(&item.key).state;
        state.choice = Some((port, item.made().with(Value::None)));
        for key in replayed {
            if let Some(newest) = self.part(&key, |state| state.newest.get(&port)).cloned() {
                self.pass(key, port, newest, out);
            }
        }
    }

    /// Emit an item for a key, if that key has chosen the item's port.
    fn pass(&mut self, key: Key, port: usize, mut item: Item, out: &mut Out) {
        if let Some((_, choice)) = self.choice(&key).filter(|(open, _)| *open == port) {
            item.ingest = item.ingest.max(choice.ingest);
            item.also(choice);
            item.key = key;
            self.passed += 1;
            out.emit(item);
        }
    }
}

impl Operator for Switch {
    fn traits(&self) -> Traits {
        let gaps = GapEffect::UntilReplaced { is_keyed: true };
        let cases = if self.replay {
            GapEffect::Held
        } else {
            GapEffect::Nothing
        };
        Traits {
            ports: &PORTS[..=self.cases.len()],
            further_gaps: Some(cases),
            broadcast: Broadcast::All,
            expiry: Expiry::Tables,
            ..Traits::new(Keeps::All, Flow::Combine, gaps, Values::Other)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if port == 0 {
            return self.choose(item, out);
        }
        if self.replay {
            let state = &mut self.keys.touch(&item.key).state;
            state.newest.insert(port, item.clone().made());
        }
        for key in self.affected(&item, |state| state.newest.contains_key(&port), has_choice) {
            // The event is counted on its edge only once.
            let copy = if key == item.key {
                item.clone()
            } else {
                item.clone().made()
            };
            self.pass(key, port, copy, out);
        }
    }

    fn newest(&self, _port: usize, key: &Key) -> Option<&Item> {
        self.choice(key).map(|(_, item)| item)
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        self.keys.remove(key);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let open = self.choice(&None).map_or(0, |(port, _)| *port);
        vec![("case", open as u64), ("passed", self.passed)]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.keys]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(self.cases.len(), self.passed))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (cases, passed): (usize, u64) = load(state)?;
        if cases != self.cases.len() {
            return Err(BuildError(
                "the saved state has another number of cases".into(),
            ));
        }
        self.passed = passed;
        Ok(())
    }
}
