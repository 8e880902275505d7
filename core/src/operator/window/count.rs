//! `window_count`: the last `size` items of each partition.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::content::Content;
use crate::format_level::FormatLevel;
use crate::number::Number;
use crate::operator::keyed::{Entry, Key, Keyed, keys_default};
use crate::operator::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Values};
use crate::operator::{
    BuildError, Fold, Item, Operator, Out, StateGaps, Table, Trail, config, load, save,
};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    size: usize,
    #[serde(default)]
    aggregate: Option<Config>,
    /// Whether to emit nothing until a window is full.
    #[serde(default)]
    full_only: bool,
    /// Whether to emit results only on a pulse of the second port, for all partitions in order of arrival.
    #[serde(default)]
    trigger: bool,
    /// Whether a pulse empties the windows.
    #[serde(default)]
    flush: bool,
    /// Partitions without an item for this long are removed, in ns of the steady clock.
    #[serde(default)]
    idle: Option<i64>,
    #[serde(default = "keys_default")]
    keys_max: usize,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Partition {
    first: u64,
    seen: i64,
    /// The inputs of the content. A single aggregate of numbers has `fold` instead. For `first` and `last`, the
    /// inputs are here from the first one that is not a number, and `fold` has those before it.
    values: VecDeque<Value>,
    fold: Fold,
    trail: Trail,
    last: Item,
}

struct CountWindow {
    settings: Settings,
    content: Content,
    keys: Keyed<Partition>,
    arrived: u64,
    gaps: StateGaps,
}

pub(in crate::operator) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings: Settings = config(with)?;
    if settings.size == 0 || settings.idle.is_some_and(|idle| idle <= 0) {
        return Err(BuildError("size and idle must be above 0".into()));
    }
    let content = Content::compile(settings.aggregate.as_ref())?;
    if content.has_meters() {
        return Err(BuildError(
            "increase and time_weighted_mean need a window of event time, not a count window"
                .into(),
        ));
    }
    Ok(Box::new(CountWindow {
        content,
        keys: Keyed::new(settings.keys_max),
        settings,
        arrived: 0,
        gaps: StateGaps::default(),
    }))
}

impl Entry<Partition> {
    fn fire(&mut self, content: &Content, now: i64, out: &mut Out) {
        let partition = &self.state;
        let value = match content.only_number() {
            Some(aggregate) if partition.values.is_empty() => partition.fold.result(aggregate),
            Some(aggregate) => (partition.fold.result(aggregate))
                .and_then(|older| content.over([&older].into_iter().chain(&partition.values))),
            None => content.over(partition.values.iter()),
        };
        let mut item = partition.last.clone();
        match value {
            Ok(value) => item.value = value,
            Err(fault) => return out.fail(fault),
        }
        partition.trail.stamp(&mut item);
        item.ingest = now;
        item.mark(std::mem::take(&mut self.mark));
        out.emit(item);
    }
}

impl CountWindow {
    /// Fire the windows that the trigger's full key covers.
    fn pulse(&mut self, key: &Key, now: i64, out: &mut Out) {
        let full = |partition: &Partition| partition.trail.len() == self.settings.size;
        if key.is_some() {
            for key in self.keys.covered_by(key).iter().chain([key]) {
                let own = self.keys.get_mut(key);
                if let Some(entry) =
                    own.filter(|entry| !self.settings.full_only || full(&entry.state))
                {
                    entry.fire(&self.content, now, out);
                }
                if self.settings.flush {
                    self.keys.remove(key);
                }
            }
            return;
        }
        let all = self.keys.iter_mut();
        let mut order: Vec<_> = all
            .filter(|entry| !self.settings.full_only || full(&entry.state))
            .collect();
        order.sort_by_key(|entry| entry.state.first);
        for entry in order {
            entry.fire(&self.content, now, out);
        }
        if self.settings.flush {
            self.keys.clear();
        }
    }

    /// Remove partitions that were silent for too long.
    fn expire(&mut self, now: i64) {
        if let Some(idle) = self.settings.idle {
            let over = |partition: &Partition| partition.seen.saturating_add(idle) <= now;
            while self.keys.expire(over).is_some() {}
        }
    }
}

impl Operator for CountWindow {
    fn traits(&self) -> Traits {
        let plain = Traits {
            broadcast: Broadcast::Further,
            expiry: Expiry::Keys,
            ..Traits::new(Keeps::Count, Flow::Pass, GapEffect::Own, Values::Aggregated)
        };
        if !self.settings.trigger {
            return plain;
        }
        Traits {
            ports: &["in", "trigger"],
            flow: Flow::Delay,
            gaps: GapEffect::Held,
            further_gaps: Some(GapEffect::Own),
            collects: true,
            ..plain
        }
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut StateGaps> {
        (port == 0).then_some(&mut self.gaps)
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let now = item.ingest;
        self.expire(now);
        if port == 1 {
            return self.pulse(&item.key, now, out);
        }
        self.gaps.check(&mut item);
        let input = match self.content.input(&item) {
            Ok(input) => input,
            Err(fault) => return out.fail(fault),
        };
        self.keys.charge(&item.key, &item, out);
        let entry = self.keys.touch(&item.key);
        let partition = &mut entry.state;
        if partition.trail.is_empty() {
            self.arrived += 1;
            partition.first = self.arrived;
        }
        partition.seen = now;
        partition.trail.push(&item);
        let by = self.content.only_number();
        let number = (input.numeric()).filter(|_| by.is_some() && partition.values.is_empty());
        if let Some(by) = by {
            let number = number.unwrap_or(Number::Float(f64::NAN));
            partition.fold.push(by, number, self.settings.size);
        }
        if number.is_none() {
            partition.values.push_back(input);
        }
        if partition.values.len() > self.settings.size {
            partition.values.pop_front();
        }
        partition.last = item.with(Value::None);
        if partition.trail.len() > self.settings.size {
            partition.trail.pop();
        }
        let full = partition.trail.len() == self.settings.size;
        if !self.settings.trigger && (full || !self.settings.full_only) {
            entry.fire(&self.content, now, out);
        }
    }

    fn forget(&mut self, key: &Key, _out: &mut Out) {
        self.keys.remove(key);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let items = self.keys.iter().map(|(_, entry)| entry.state.trail.len());
        vec![
            ("partitions", self.keys.len() as u64),
            ("items", items.sum::<usize>() as u64),
            ("evicted", self.keys.evicted()),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.keys)
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.arrived)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.arrived = load(state)?;
        Ok(())
    }
}
