//! `tick`: collects the inputs of an actor. Each result is a list: the number of the port whose event completed it, then
//! the events.
//!
//! - `any`: each event alone, in the order of arrival.
//! - `zip`: the oldest event of every port. Publishing on a port waits while `capacity` of its events wait here. If
//!   their keys differ, the tick has none.
//! - `by_cause`: as `zip`, for branches that make one event of each event of a common source. It takes events with the
//!   same first cause. Older ones have lost their partner, and are dropped as `expired`.
//! - `latest`: the newest event of every port, once for each event after all ports have one. An event that is replaced
//!   before that is dropped as `sampled`.
//! - `by_key`: one event of every port, all with the same key. If more than `capacity` events of a port wait, the oldest
//!   is dropped as `expired`.

use std::collections::VecDeque;
use std::iter;
use std::sync::Arc;

use serde::Deserialize;
use serde_json::Value as Config;

use super::compute::Keys;
use super::reach::Reach;
use super::scatter::{NUMBERED, WAYS_MAX};
use super::traits::{Flow, GapEffect, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, config, load, save};
use crate::event::{Event, EventId};
use crate::expr::Fault;
use crate::format_level::FormatLevel;
use crate::registry::DropReason;
use crate::value::Value;

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum Wait {
    Any,
    Zip,
    ByCause,
    Latest,
    ByKey,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    wait: Wait,
    /// How many events of each port may wait. There is one entry for each port.
    capacity: Vec<usize>,
    /// The key as an expression, one for each port. Without it, the key is that of the event.
    #[serde(default)]
    by: Vec<Config>,
    /// Whether complete ticks may wait in the next stage.
    #[serde(default)]
    queued: bool,
}

pub(super) struct Tick {
    wait: Wait,
    capacity: Vec<usize>,
    by: Keys,
    queued: bool,
    /// The events of each port, oldest first. With `latest`, the newest one of each port.
    waiting: Vec<VecDeque<Item>>,
    /// Those that `isolate` has put aside.
    aside: Option<Vec<VecDeque<Item>>>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    Ok(Box::new(Tick::new(with)?))
}

/// Take a result apart: the port whose event completed it, and the events with their ports.
pub fn inputs_of(value: &Value) -> (Option<usize>, impl Iterator<Item = (usize, &Arc<Event>)>) {
    let (last, events) = match value {
        Value::List(parts) => match &parts[..] {
            [Value::Int(last), events @ ..] => (usize::try_from(*last).ok(), events),
            _ => (None, &[][..]),
        },
        _ => (None, &[][..]),
    };
    let first = last.filter(|_| events.len() == 1).unwrap_or(0);
    let events = (first..)
        .zip(events)
        .filter_map(|(port, value)| match value {
            Value::Event(event, ..) => Some((port, event)),
            _ => None,
        });
    (last, events)
}

/// Put the number of the port and the events into one list.
fn list<'a>(port: usize, events: impl Iterator<Item = &'a Item>) -> Value {
    let number = Value::Int(i64::try_from(port).unwrap_or(i64::MAX));
    let events = events.map(|item| item.value.clone());
    Value::List(iter::once(number).chain(events).collect())
}

/// Join the events of all ports. All are parents of the results.
fn together(port: usize, events: &[&Item]) -> Item {
    let mut item = events[port].clone().made();
    for (_, other) in events.iter().enumerate().filter(|(at, _)| *at != port) {
        item.also(other);
    }
    item.value = list(port, events.iter().copied());
    item
}

impl Tick {
    pub(super) fn new(with: &Config) -> Result<Self, BuildError> {
        let Settings {
            wait,
            capacity,
            by,
            queued,
        } = config(with)?;
        if !(1..=WAYS_MAX).contains(&capacity.len()) || capacity.contains(&0) {
            return Err(BuildError(format!(
                "an actor needs 1 to {WAYS_MAX} inputs, each with a capacity above 0"
            )));
        }
        Ok(Self {
            wait,
            by: Keys::compile(&by)?,
            queued,
            waiting: vec![VecDeque::new(); capacity.len()],
            aside: None,
            capacity,
        })
    }

    /// Whether each event is a tick of its own.
    pub(super) fn is_any(&self) -> bool {
        self.wait == Wait::Any
    }

    /// Forget the events that wait.
    pub(super) fn clear(&mut self) {
        self.waiting.iter_mut().for_each(VecDeque::clear);
    }

    /// The number of events that are kept here.
    pub(super) fn depth(&self) -> usize {
        self.waiting.iter().map(VecDeque::len).sum()
    }

    /// The window of a port if complete ticks wait, too. Events that later ones may replace must not fill it.
    pub(super) fn queue_window(&self, port: usize) -> Option<usize> {
        self.capacity.get(port).map(|capacity| match self.wait {
            Wait::Any | Wait::Zip | Wait::ByCause => *capacity,
            Wait::Latest => (*capacity).max(2),
            Wait::ByKey => capacity.saturating_mul(2),
        })
    }

    /// Set the key of an event by the expression of its port.
    fn set_key(&self, port: usize, item: &mut Item) -> Result<(), Fault> {
        let mut open = item.clone().with(item.value.open());
        self.by.set(port, &mut open)?;
        if self.by.is_null(&open.key) {
            return Err("the key is null, so the event has no partners");
        }
        item.key.clone_from(&open.key);
        Ok(())
    }

    fn pair(&mut self, port: usize, item: Item, out: &mut Out) {
        let (wait, key, cause) = (self.wait, item.key.clone(), item.lineage.causality);
        out.hold(&item);
        self.waiting[port].push_back(item);
        let place = |queue: &VecDeque<Item>| {
            let fits = |item: &Item| match wait {
                Wait::ByKey => item.key == key,
                Wait::ByCause => item.lineage.causality == cause,
                _ => true,
            };
            queue.iter().position(fits)
        };
        if wait != Wait::ByKey && self.waiting.iter().any(VecDeque::is_empty) {
            return;
        }
        let places: Option<Vec<usize>> = self.waiting.iter().map(place).collect();
        let Some(places) = places else {
            if wait == Wait::ByKey
                && self.waiting[port].len() > self.capacity[port]
                && let Some(oldest) = self.waiting[port].pop_front()
            {
                out.drop_held(DropReason::Expired, &oldest);
            }
            return;
        };
        let queues = self.waiting.iter_mut().zip(places);
        let events: Vec<Item> = queues
            .filter_map(|(queue, place)| queue.remove(place))
            .collect();
        for event in &events {
            out.release(event);
        }
        let mut tick = together(port, &events.iter().collect::<Vec<_>>());
        let mut keys = events.iter().filter_map(|event| event.key.as_ref());
        // What is made of the events of two keys must not pass as a result of one of them.
        tick.key = keys
            .next()
            .filter(|first| keys.all(|key| key == *first))
            .cloned();
        out.emit(tick);
    }

    /// Drop the events whose partners cannot come any more, now that another one arrives. Each branch keeps the order.
    fn drop_unpaired(&mut self, port: usize, new: &Item, out: &mut Out) {
        let others = || {
            let queues = self.waiting.iter().enumerate();
            queues.filter(|(at, _)| *at != port).map(|(_, queue)| queue)
        };
        if others().any(VecDeque::is_empty) {
            return;
        }
        let is_partner = |item: &Item| item.lineage.causality == new.lineage.causality;
        if others().all(|queue| queue.iter().any(is_partner)) {
            for queue in &mut self.waiting {
                let older = queue.iter().position(is_partner).unwrap_or(queue.len());
                for unpaired in queue.drain(..older) {
                    out.drop_held(DropReason::Expired, &unpaired);
                }
            }
            return;
        }
        // No port is empty, and nothing fits. A full port would keep the source from ever sending what does.
        for (at, queue) in self.waiting.iter_mut().enumerate() {
            if queue.len() + usize::from(at == port) >= self.capacity[at]
                && let Some(oldest) = queue.pop_front()
            {
                out.drop_held(DropReason::Expired, &oldest);
            }
        }
    }

    fn latest(&mut self, port: usize, item: Item, out: &mut Out) {
        let full = |waiting: &[VecDeque<Item>]| waiting.iter().all(|queue| !queue.is_empty());
        let began = full(&self.waiting);
        if !began {
            out.hold(&item);
        }
        let before = self.waiting[port].pop_front();
        self.waiting[port].push_back(item);
        if let Some(before) = before.filter(|_| !began) {
            out.drop_held(DropReason::Sampled, &before);
        }
        if !full(&self.waiting) {
            return;
        }
        let events: Vec<&Item> = self.waiting.iter().flatten().collect();
        if !began {
            for event in &events {
                out.release(event);
            }
        }
        out.emit(together(port, &events));
    }
}

impl Operator for Tick {
    fn traits(&self) -> Traits {
        let is_merged = self.capacity.len() > 1;
        Traits {
            ports: &NUMBERED[..self.capacity.len()],
            takes_events: true,
            reach: Reach::instant_if(self.is_any()),
            flow: if is_merged { Flow::Merge } else { Flow::Delay },
            gaps: match self.wait {
                Wait::Any | Wait::ByCause => GapEffect::Nothing,
                Wait::Latest => GapEffect::UntilReplaced { is_keyed: false },
                // The later events get other partners.
                Wait::Zip | Wait::ByKey => GapEffect::Lasting { is_keyed: false },
            },
            keying: self.by.keying(),
            ..Traits::delaying(Keeps::All, Values::Other)
        }
    }

    fn window(&self, port: usize) -> Option<usize> {
        self.queue_window(port)
            .filter(|_| self.queued || matches!(self.wait, Wait::Zip | Wait::ByCause))
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        match self.wait {
            Wait::Any => {
                item.value = list(port, iter::once(&item));
                out.emit(item);
            }
            Wait::Latest => self.latest(port, item, out),
            Wait::Zip => self.pair(port, item, out),
            Wait::ByCause => {
                self.drop_unpaired(port, &item, out);
                self.pair(port, item, out);
            }
            Wait::ByKey => match self.set_key(port, &mut item) {
                Ok(()) => self.pair(port, item, out),
                Err(why) => out.fail(why),
            },
        }
    }

    fn newest(&self, port: usize, _key: &crate::key::FullKey) -> Option<&Item> {
        self.waiting.get(port)?.back()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("depth", self.depth() as u64)]
    }

    fn rejoin(&mut self, inputs: &[(u32, usize)]) -> Option<Vec<(usize, EventId)>> {
        let began = self.wait == Wait::Latest && self.depth() == self.waiting.len();
        let mut pending = Vec::new();
        for (port, (queue, (edge, route))) in self.waiting.iter_mut().zip(inputs).enumerate() {
            for item in queue {
                item.edge = *edge;
                if let Value::Event(_, _, index) = &mut item.value {
                    *index = *route as u32;
                }
                pending.extend((!began).then_some((port, item.id)));
            }
        }
        Some(pending)
    }

    fn isolate(&mut self, on: bool) {
        if on {
            let empty = vec![VecDeque::new(); self.capacity.len()];
            self.aside = Some(std::mem::replace(&mut self.waiting, empty));
        } else if let Some(waiting) = self.aside.take() {
            self.waiting = waiting;
        }
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.waiting)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let waiting: Vec<VecDeque<Item>> = load(state)?;
        if waiting.len() != self.capacity.len() {
            return Err(BuildError(
                "the saved state has another number of inputs".into(),
            ));
        }
        self.waiting = waiting;
        Ok(())
    }
}
