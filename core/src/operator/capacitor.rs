//! `capacitor`: stores events until a reader asks for them.
//!
//! Each request is one credit. If an event is stored, the oldest is emitted. Otherwise the credit is kept, up to
//! `capacity`, and used for the next event. Memory use is bounded. Lost events are counted on the edge and mark the
//! next result.

use std::collections::VecDeque;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::traits::{Keeps, Traits, Values};
use super::{BuildError, Chunk, Item, Operator, Out, Ran, config, load, save};
use crate::format_level::FormatLevel;
use crate::registry::{DELIVERY_COALESCED, DELIVERY_DROPPED, DropReason, Overflow};
use crate::value::Value;

const CAPACITY_MAX: usize = 1 << 20;
/// Side outputs: the number of events that there is still room for, whenever it changes, and rejected events.
const UPSTREAM: usize = 0;
const REJECTED: usize = 1;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    capacity: usize,
    overflow: Overflow,
    /// Whether a route provides the requests.
    demand: bool,
    /// Whether the credit is unlimited.
    immediate: bool,
}

struct Capacitor {
    settings: Settings,
    state: State,
}

#[derive(Default, Serialize, Deserialize)]
struct State {
    held: VecDeque<Item>,
    credit: usize,
    /// Taints that the next result must carry.
    owed: u64,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings: Settings = config(with)?;
    let wrong = |what: &str| Err(BuildError(what.into()));
    if settings.capacity == 0 || settings.capacity > CAPACITY_MAX {
        return wrong("capacity must be 1 to 1048576");
    }
    if settings.overflow == Overflow::Block {
        return wrong(
            "a capacitor never makes producers wait, so it does not support the rule block",
        );
    }
    match (settings.demand, settings.immediate) {
        (true, true) => return wrong("demand and immediate exclude each other: choose one"),
        (false, false) => {
            return wrong("set demand or immediate; without them the capacitor would never emit");
        }
        _ => {}
    }
    let state = State::default();
    Ok(Box::new(Capacitor { settings, state }))
}

impl Capacitor {
    fn emit(&mut self, mut item: Item, now: i64, out: &mut Out) {
        item.ingest = item.ingest.max(now);
        item.mark(std::mem::take(&mut self.state.owed));
        out.emit(item);
    }

    fn room(&self) -> i64 {
        i64::try_from(self.settings.capacity - self.state.held.len()).unwrap_or(i64::MAX)
    }

    fn store(&mut self, item: Item, out: &mut Out) {
        let held = &mut self.state.held;
        if held.len() < self.settings.capacity {
            out.hold(&item);
            held.push_back(item);
            self.tell(out);
            return;
        }
        match self.settings.overflow {
            Overflow::Reject | Overflow::DropNewest | Overflow::Block => {
                out.drop(DropReason::OverflowNewest, &item);
                self.state.owed |= DELIVERY_DROPPED;
                out.side(REJECTED, item.made());
            }
            Overflow::DropOldest => {
                if let Some(lost) = held.pop_front() {
                    out.drop_held(DropReason::OverflowOldest, &lost);
                }
                out.hold(&item);
                held.push_back(item);
                self.state.owed |= DELIVERY_DROPPED;
            }
            Overflow::Latest => {
                if let Some(lost) = held.pop_back() {
                    out.drop_held(DropReason::Coalesced, &lost);
                }
                out.hold(&item);
                held.push_back(item);
                self.state.owed |= DELIVERY_COALESCED;
            }
        }
    }

    /// Publish how many more events there is room for.
    fn tell(&self, out: &mut Out) {
        let room = self.room();
        if let Some(last) = self.state.held.back() {
            out.side(UPSTREAM, last.clone().made().with(Value::Int(room)));
        }
    }
}

impl Operator for Capacitor {
    fn traits(&self) -> Traits {
        Traits {
            ports: &["in", "demand"],
            sides: &["upstream", "rejected"],
            ..Traits::delaying(Keeps::All, Values::Input)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        let now = item.ingest;
        if port == 0 {
            if self.settings.immediate {
                out.emit(item);
            } else if self.state.credit > 0 {
                self.state.credit -= 1;
                self.emit(item, now, out);
            } else {
                self.store(item, out);
            }
            return;
        }
        let Some(held) = self.state.held.pop_front() else {
            self.state.credit = (self.state.credit + 1).min(self.settings.capacity);
            return;
        };
        out.release(&held);
        let room = self.room();
        out.side(UPSTREAM, item.made().with(Value::Int(room)));
        self.emit(held, now, out);
    }

    fn on_chunk(&mut self, port: usize, chunk: Chunk, _out: &mut Out) -> Ran {
        if port == 0 && self.settings.immediate {
            return Ran::Done(chunk);
        }
        Ran::Alone(chunk.len(), chunk)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let depth = self.state.held.len() as u64;
        vec![
            ("depth", depth),
            ("credit", self.state.credit as u64),
            ("demand", self.settings.capacity as u64 - depth),
        ]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let mut state: State = load(state)?;
        if state.held.len() > self.settings.capacity {
            return Err(BuildError(
                "the saved state has more events than the capacity".into(),
            ));
        }
        // Edge numbers of an earlier run mean nothing in this one.
        for item in &mut state.held {
            item.edge = 0;
        }
        self.state = state;
        Ok(())
    }
}
