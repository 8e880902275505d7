//! `gather`: the counterpart of `each`. It joins the events that have one key and one first cause, when their number is
//! known and all have come.

use std::sync::Arc;

use serde::Deserialize;

use super::collect::as_item;
use super::groups::Groups;
use super::{Behavior, Outcome, Tick, keeps, template};
use crate::event::EventId;
use crate::operator::traits::{GapEffect, Keeps, Traits};
use crate::value::Value;

const COUNT: usize = 1;
const OUT: usize = 0;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Gather {
    /// How long a list may be incomplete, ns.
    wait: i64,
    #[serde(skip)]
    lists: Groups<(Option<Arc<str>>, EventId)>,
}

impl Gather {
    /// Give up the lists that began at this time or earlier, and report that.
    fn give_up(&mut self, until: i64, tick: &mut Tick) {
        let (mut lists, mut items) = (0, 0);
        while self.lists.since().is_some_and(|since| since <= until)
            && let Some(name) = self.lists.oldest()
        {
            lists += 1;
            items += self.lists.remove(&name).map_or(0, |list| list.parts.len());
        }
        tick.lost = (lists > 0)
            .then(|| format!("incomplete lists were given up: {lists}, with {items} items in all"));
    }
}

impl Behavior for Gather {
    fn traits(&self) -> Traits {
        Traits {
            timed: true,
            ..template(Keeps::Clocked, GapEffect::Own)
        }
    }

    fn run(&mut self, tick: &mut Tick) -> Outcome {
        let name = (tick.item.key.clone(), tick.item.lineage.causality);
        let (part, count) = match (tick.port, tick.value()) {
            (COUNT, Value::Int(count)) if count >= 0 => (None, usize::try_from(count).ok()),
            (COUNT, _) => return Err("the count is not an int from 0".into()),
            (_, value) => (Some(as_item(value)?), None),
        };
        if !self
            .lists
            .has_room(&name, part.as_ref().map_or(0, Vec::len))
        {
            return Err("too many items or lists are incomplete".into());
        }
        self.lists.add(&name, part, tick).counts.extend(count);
        while let Some((list, causes)) = self.lists.take_counted(&name) {
            let origin = tick.origin(&causes, true);
            tick.emit_from(&origin, OUT, &list)?;
        }
        Ok(())
    }

    fn deadline(&self) -> Option<i64> {
        Some(self.lists.since()?.saturating_add(self.wait))
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        self.give_up(tick.now.saturating_sub(self.wait), tick);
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
