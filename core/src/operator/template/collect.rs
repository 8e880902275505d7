//! `collect`: gathers events in a list, separately for each key. All of them are its parents.

use std::sync::Arc;

use serde::Deserialize;

use super::groups::Groups;
use super::tick::json;
use super::{Behavior, Outcome, Tick, keeps, template};
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::registry::DET_PROCESSING_CLOCK;
use crate::value::Value;

const FLUSH: usize = 1;
const OUT: usize = 0;
const COUNT: usize = 1;

type Key = Option<Arc<str>>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Collect {
    count: usize,
    /// How long the first event of a list may wait, ns.
    wait: Option<i64>,
    /// Whether the values are arrays, and the result is their bytes, one after the other.
    #[serde(default)]
    stack: bool,
    #[serde(skip)]
    lists: Groups<Key>,
}

impl Collect {
    /// Emit the list of a key, if it has one. `caused`: the event of this tick is one of its parents.
    fn emit(&mut self, key: &Key, caused: bool, taints: u64, tick: &mut Tick) -> Outcome {
        let Some(list) = self.lists.remove(key) else {
            return Ok(());
        };
        let whole = if self.stack {
            Value::encoded(list.parts.concat().into())
        } else {
            list.json(list.parts.len())
        };
        let mut origin = tick.origin(&list.causes, caused);
        origin.mark(taints);
        tick.emit_from(&origin, OUT, &whole)?;
        tick.emit_from(&origin, COUNT, &Value::count(list.parts.len()))
    }

    fn emit_all(&mut self, caused: bool, tick: &mut Tick) -> Outcome {
        while let Some(key) = self.lists.oldest() {
            self.emit(&key, caused, 0, tick)?;
        }
        Ok(())
    }
}

impl Behavior for Collect {
    fn traits(&self) -> Traits {
        Traits {
            timed: self.wait.is_some(),
            ..template(Keeps::Clocked, GapEffect::Lasting { is_keyed: true })
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let key = tick.item.key.clone();
        if tick.port == FLUSH {
            if key.is_none() {
                return self.emit_all(true, tick);
            }
            self.emit(&None, true, 0, tick)?;
            return self.emit(&key, true, 0, tick);
        }
        let part = match tick.value() {
            Value::Encoded(array, ..) if self.stack => array.to_vec(),
            value => as_item(value)?,
        };
        while !self.lists.has_room(&key, part.len())
            && let Some(oldest) = self.lists.oldest()
        {
            self.emit(&oldest, false, 0, tick)?;
        }
        if self.lists.add(&key, Some(part), tick).parts.len() >= self.count {
            self.emit(&key, true, 0, tick)?;
        }
        Ok(())
    }

    fn drain(&mut self, tick: &mut Tick) -> Outcome {
        self.emit_all(false, tick)
    }

    fn deadline(&self) -> Option<i64> {
        Some(self.lists.since()?.saturating_add(self.wait?))
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        while self.deadline().is_some_and(|due| due <= tick.now)
            && let Some(key) = self.lists.oldest()
        {
            self.emit(&key, false, DET_PROCESSING_CLOCK, tick)?;
        }
        Ok(())
    }

    fn set_back(&mut self, by: i64) {
        self.lists.set_back(by);
    }

    fn kept(&self) -> usize {
        self.lists.parts()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("collected", self.kept() as u64)]
    }

    keeps!(lists);
}

/// Return a value as JSON. It is checked as a list of one, so that it cannot make the whole list fail later.
pub(super) fn as_item(value: Value) -> Result<Vec<u8>, String> {
    let list = json(&Value::List([value].into()))?;
    Ok(list[1..list.len() - 1].to_vec())
}
