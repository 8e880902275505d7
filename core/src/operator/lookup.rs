//! `lookup_join`: combines each item with the row of a table that has its key. A row without a key or device applies to
//! all that have none of their own.
//!
//! In a durable table, that is the version for the item's event time, among those that have arrived (`versions.rs`).

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::compute::Keys;
use super::join::{SIDES, combine};
use super::keyed::{Key, keys_default};
use super::producers::{ProducerFault, Usage, party_of};
use super::versions::{Version, Versions};
use super::{BuildError, Chunk, Column, Item, Operator, Out, Ran, Table, config, load, save};
use crate::format_level::FormatLevel;
use crate::key::{covering, covers};
use crate::registry::{DELIVERY_DROPPED, DET_EXTERNAL_LOOKUP, DropReason};
use crate::value::Value;

/// What to do with a left item while the right side has no value.
#[derive(Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Missing {
    Drop,
    Wait,
    None,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LookupSettings {
    #[serde(default = "drop_it")]
    missing: Missing,
    /// How long to wait on the steady clock, ns.
    #[serde(default)]
    wait: Option<i64>,
    #[serde(default = "waiting_default")]
    waiting_max: usize,
    #[serde(default)]
    keyed: bool,
    /// The key as an expression, one for each input.
    #[serde(default)]
    by: Vec<Config>,
    /// If false, only the row that arrived last counts, so a replay may give other results.
    #[serde(default = "versioned_default")]
    versioned: bool,
    #[serde(default = "keys_default")]
    keys_max: usize,
    #[serde(default = "versions_default")]
    versions_max: usize,
}

fn versions_default() -> usize {
    1 << 16
}

fn drop_it() -> Missing {
    Missing::Drop
}

fn waiting_default() -> usize {
    1024
}

fn versioned_default() -> bool {
    true
}

#[derive(Serialize, Deserialize)]
struct LookupState {
    waiting: VecDeque<Item>,
    mark: u64,
    /// See `Versions::insert`.
    counter: u64,
}

struct Lookup {
    by: Keys,
    settings: LookupSettings,
    table: Versions,
    state: LookupState,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let mut settings: LookupSettings = config(with)?;
    settings.keyed |= !settings.by.is_empty();
    if (settings.missing == Missing::Wait) != settings.wait.is_some_and(|wait| wait > 0) {
        return Err(BuildError(
            "set `wait` above 0 if `missing` is 'wait', and only then".into(),
        ));
    }
    Ok(Box::new(Lookup {
        by: Keys::compile(&settings.by)?,
        table: Versions::new(settings.keys_max, settings.versions_max),
        state: LookupState {
            waiting: VecDeque::new(),
            mark: 0,
            counter: 0,
        },
        settings,
    }))
}

impl Lookup {
    fn key(&self, item: &Item) -> Key {
        if self.settings.keyed {
            item.key.clone()
        } else {
            None
        }
    }

    fn emit(&mut self, left: &Item, right: Option<&Item>, out: &mut Out) {
        let mut item = combine(left, [Some(left), right].into_iter());
        item.mark(std::mem::take(&mut self.state.mark));
        if !self.settings.versioned {
            item.mark(DET_EXTERNAL_LOOKUP);
        }
        out.emit(item);
    }

    fn left(&mut self, item: Item, out: &mut Out) {
        for key in covering(&self.key(&item)) {
            let right = match self.table.at(&key, item.time) {
                Some(Version::Found(right)) => right.clone(),
                // The item would have waited for this version.
                Some(Version::Later(right)) if self.settings.missing == Missing::Wait => {
                    right.clone()
                }
                Some(Version::Gone) => {
                    self.state.mark |= DELIVERY_DROPPED;
                    return out.drop(DropReason::Late, &item);
                }
                None if self.table.rows.has_lost(&key) => {
                    self.state.mark |= DELIVERY_DROPPED;
                    break;
                }
                Some(Version::Later(_)) | None => continue,
            };
            self.table.rows.touch_known(&key);
            if let Some(entry) = self.table.rows.get_mut(&key) {
                self.state.mark |= std::mem::take(&mut entry.mark);
            }
            return self.emit(&item, Some(&right), out);
        }
        match self.settings.missing {
            Missing::None => self.emit(&item, None, out),
            Missing::Drop => {
                self.state.mark |= DELIVERY_DROPPED;
                out.drop(DropReason::Expired, &item);
            }
            Missing::Wait => {
                out.hold(&item);
                let is_full = self.state.waiting.len() >= self.settings.waiting_max;
                let victim = is_full.then(|| self.victim(&item, out));
                self.state.waiting.push_back(item);
                if let Some(index) = victim {
                    self.give_up(index, DropReason::OverflowOldest, out);
                }
            }
        }
    }

    /// Return the index of the waiting item that makes room for a new one: the oldest of a producer above its share.
    fn victim(&self, new: &Item, out: &mut Out) -> usize {
        let party = party_of(&new.id);
        let mut parties = self.state.waiting.iter().map(|item| party_of(&item.id));
        if parties.clone().all(|own| own == party) {
            return 0;
        }
        let mut usage = Usage::default();
        parties.clone().for_each(|own| usage.add(own, 1));
        let yields = usage.must_yield(party, self.settings.waiting_max);
        if yields == Some(party) && usage.is_shared() {
            out.blame(new, ProducerFault::Items);
        }
        parties.position(|own| Some(own) == yields).unwrap_or(0)
    }

    fn give_up(&mut self, index: usize, reason: DropReason, out: &mut Out) {
        if let Some(item) = self.state.waiting.remove(index) {
            self.state.mark |= DELIVERY_DROPPED;
            out.drop_held(reason, &item);
        }
    }

    fn right(&mut self, item: &Item, out: &mut Out) {
        let key = self.key(item);
        let has_versions = self.settings.versioned && out.is_durable() && !out.is_live;
        let since = if has_versions { item.time } else { i64::MIN };
        (self.table).insert(&key, item, since, &mut self.state.counter, out);
        for left in std::mem::take(&mut self.state.waiting) {
            if covers(key.as_deref(), self.key(&left).as_deref()) {
                out.release(&left);
                self.emit(&left, Some(item), out);
            } else {
                self.state.waiting.push_back(left);
            }
        }
    }
}

impl Operator for Lookup {
    fn ports(&self) -> &'static [&'static str] {
        &SIDES[..2]
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        self.on_time(item.ingest, out);
        if let Err(fault) = self.by.set(port, &mut item) {
            return out.fail(fault);
        }
        if port == 0 {
            self.left(item, out);
        } else {
            self.right(&item, out);
        }
    }

    fn on_chunk(&mut self, port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        self.on_time(chunk.common.ingest, out);
        let rows = &self.table.rows;
        let is_plain = port == 0 && self.by.is_empty() && rows.is_keyless();
        let applies =
            |since| since == i64::MIN || (0..chunk.len()).all(|row| chunk.times.get(row) >= since);
        let known = rows
            .get(&None)
            .filter(|known| is_plain && applies(known.state.since));
        let Some(right) = known.map(|known| &known.state.item) else {
            return Ran::Alone(chunk.len(), chunk);
        };
        if self.state.mark != 0 || known.is_some_and(|known| known.mark != 0) {
            return Ran::Alone(1, chunk);
        }
        if !chunk.also(right) {
            return Ran::Alone(chunk.len(), chunk);
        }
        if !self.settings.versioned {
            chunk.mark(DET_EXTERNAL_LOOKUP);
        }
        let left = std::mem::replace(&mut chunk.values, Column::Same(Value::None));
        chunk.values = Column::Zip(vec![left, Column::Same(right.value.clone())]);
        Ran::Done(chunk)
    }

    fn timed(&self) -> bool {
        self.settings.wait.is_some()
    }

    fn deadline(&self) -> Option<i64> {
        let first = self.state.waiting.front()?;
        Some(first.ingest.saturating_add(self.settings.wait?))
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        while self.deadline().is_some_and(|due| due <= now) {
            self.give_up(0, DropReason::Expired, out);
        }
    }

    fn on_end(&mut self, _now: i64, out: &mut Out) {
        self.on_time(i64::MAX, out);
    }

    fn resume(&mut self, now: i64) {
        for item in &mut self.state.waiting {
            item.ingest = item.ingest.min(now);
        }
    }

    fn shed(&mut self, _out: &mut Out) -> bool {
        self.table.shed(&mut self.state.counter)
    }

    fn rows(&self) -> usize {
        self.table.len()
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        self.table.rows.remove(key);
    }

    fn keys_of(&self, port: usize, item: &Item) -> Vec<Key> {
        vec![self.by.key_of(port, item).filter(|_| self.settings.keyed)]
    }

    fn has_tables(&self) -> bool {
        true
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let mut gauges = self.table.rows.gauges().to_vec();
        gauges.push(("versions", self.table.len() as u64));
        gauges.push(("waiting", self.state.waiting.len() as u64));
        gauges
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.table.tables()
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        Ok(())
    }
}
