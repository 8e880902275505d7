//! `distinct`: drops a value that equals the previous one of the same partition key.

use serde::Deserialize;
use serde_json::Value as Config;

use super::keyed::{Keyed, keys_default};
use super::running::{Copying, same_kind};
use super::traits::{Drops, Expiry, Flow, GapEffect, Keeps, Traits, Updates, Use, Values};
use super::{BuildError, Chunk, Item, Operator, Out, Ran, StateGaps, Table, config};
use crate::key::FullKey;
use crate::registry::DropReason;
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    #[serde(default = "keys_default")]
    keys_max: usize,
}

struct Distinct {
    /// The last value of each key.
    last: Keyed<Option<Value>>,
    gaps: StateGaps,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings { keys_max } = config(with)?;
    Ok(Box::new(Distinct {
        last: Keyed::new(keys_max),
        gaps: StateGaps::default(),
    }))
}

impl Operator for Distinct {
    fn traits(&self) -> Traits {
        Traits {
            drops: Drops::ByValue,
            updates: Updates::Final,
            reads: Some((Use::Whole, None)),
            expiry: Expiry::Keys,
            ..Traits::new(Keeps::Previous, Flow::Pass, GapEffect::Own, Values::Input)
        }
    }

    fn state_gaps(&mut self, _port: usize) -> Option<&mut StateGaps> {
        Some(&mut self.gaps)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        self.last.charge(&item.key, &item, out);
        let entry = self.last.touch(&item.key);
        // The value may have changed in a gap.
        if !self.gaps.check(&mut item)
            && entry
                .state
                .as_ref()
                .is_some_and(|last| last.same(&item.value))
        {
            return out.drop(DropReason::Coalesced, &item);
        }
        entry.state = Some(item.value.clone());
        item.mark(std::mem::take(&mut entry.mark));
        out.emit(item);
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, out: &mut Out) -> Ran {
        if chunk.keys.is_some() || !self.gaps.gaps.is_empty() {
            return Ran::Alone(chunk.len(), chunk);
        }
        let entry = self.last.touch(&None);
        let Some(last) = entry.state.as_mut().filter(|_| entry.mark == 0) else {
            return Ran::Alone(1, chunk);
        };
        let mut picks = Vec::with_capacity(chunk.len());
        for row in 0..chunk.len() {
            let value = chunk.values.get(row);
            if last.same(&value) {
                out.drop(DropReason::Coalesced, &chunk.item_with(row, value));
            } else {
                *last = value;
                picks.push(row as u32);
            }
        }
        chunk.keep(picks);
        Ran::Done(chunk)
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from)
            && let Some(Some(last)) = self.last.copy_key(&from.last, copying.key)
        {
            last.reroute(copying.routes);
        }
    }

    fn forget(&mut self, key: &FullKey, _out: &mut Out) {
        self.last.remove(key);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.last.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.gaps.with_tables(&mut self.last)
    }
}
