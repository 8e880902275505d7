//! `connection`: the queue of a connection between two actors, as an operator. So it is part of checkpoints and savepoints.
//!
//! Events wait here until their sink has credit. Each leaves in a turn of its own, so a connection may close a cycle.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::reach::Reach;
use super::traits::{Keeps, Traits, Updates, Values};
use super::{BuildError, Item, Operator, Out, config, load, save};
use crate::event::EventId;
use crate::format_level::FormatLevel;
use crate::payload::Payload;
use crate::registry::{DELIVERY_COALESCED, DELIVERY_DROPPED, DropReason, Overflow};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    capacity: usize,
    bytes_max: usize,
    overflow: Overflow,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    waiting: VecDeque<(Item, Payload)>,
    bytes: usize,
    /// Taints that the next event must carry.
    owed: u64,
}

struct Connection {
    settings: Settings,
    state: State,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let (settings, state) = (config(with)?, State::default());
    Ok(Box::new(Connection { settings, state }))
}

impl Connection {
    /// Whether an event of this size can be added only if one is dropped.
    fn is_full(&self, bytes: usize) -> bool {
        let (settings, count) = (&self.settings, self.state.waiting.len());
        let is_over = count >= settings.capacity || self.state.bytes + bytes > settings.bytes_max;
        count > 0 && is_over && !settings.overflow.keeps()
    }
}

impl Operator for Connection {
    fn traits(&self) -> Traits {
        Traits {
            reach: Reach::instant_if(self.settings.overflow.keeps()),
            sides: &["out"],
            takes_events: true,
            boundary: true,
            has_side_results: true,
            updates: Updates::Final,
            ..Traits::delaying(Keeps::Nothing, Values::Other)
        }
    }

    fn window(&self, _port: usize) -> Option<usize> {
        let settings = &self.settings;
        settings.overflow.keeps().then_some(settings.capacity)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let payload = match std::mem::take(&mut item.value) {
            Value::Event(event, ..) if event.is_lazy() => {
                item.value = Value::Forwarded(event);
                Some(Payload::copy(&[]))
            }
            Value::Event(event, ..) => event.payload.clone(),
            _ => None,
        };
        let Some(payload) = payload else {
            return out.fail("the event has no payload that could wait in the connection");
        };
        while self.is_full(payload.len()) {
            let state = &mut self.state;
            let (lost, reason, taint) = match self.settings.overflow {
                Overflow::DropOldest => (
                    state.waiting.pop_front(),
                    DropReason::OverflowOldest,
                    DELIVERY_DROPPED,
                ),
                Overflow::Latest => (
                    state.waiting.pop_back(),
                    DropReason::Coalesced,
                    DELIVERY_COALESCED,
                ),
                _ => (None, DropReason::OverflowNewest, DELIVERY_DROPPED),
            };
            state.owed |= taint;
            let Some((lost, its_payload)) = lost else {
                return out.drop(reason, &item);
            };
            state.bytes -= its_payload.len();
            out.drop_held(reason, &lost);
        }
        out.hold(&item);
        self.state.bytes += payload.len();
        self.state.waiting.push_back((item, payload));
    }

    fn backlog(&self) -> Option<usize> {
        self.busy().then_some(0)
    }

    fn on_credit(&mut self, now: i64, out: &mut Out) {
        if let Some((mut item, payload)) = self.state.waiting.pop_front() {
            self.state.bytes -= payload.len();
            out.release(&item);
            item.ingest = now;
            item.mark(std::mem::take(&mut self.state.owed));
            if !matches!(item.value, Value::Forwarded(_)) {
                item.value = Value::encoded(payload);
            }
            out.side(0, item.made());
        }
    }

    fn busy(&self) -> bool {
        !self.state.waiting.is_empty()
    }

    fn rejoin(&mut self, inputs: &[(u32, usize)]) -> Option<Vec<(usize, EventId)>> {
        let edge = inputs.first()?.0;
        let pending = self.state.waiting.iter_mut().map(|(item, _)| {
            item.edge = edge;
            (0, item.id)
        });
        Some(pending.collect())
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("depth", self.state.waiting.len() as u64)]
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    /// An empty connection has no state, so it can be removed without a trace.
    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        if self.busy() {
            save(&self.state)
        } else {
            Ok(Vec::new())
        }
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        Ok(())
    }
}
