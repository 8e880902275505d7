//! `debounce`, `sample`, `coalesce`, `silent_for` and `throttle`: act on the steady time in the items, separately for
//! each partition key. A key has a state only while it waits. For durable inputs, see `event_pace.rs`.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::event_pace::{self, Kind, OWED_MAX};
use super::keyed::{Keyed, keys_default};
use super::traits::{Broadcast, Expiry, Flow, GapEffect, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, Table, config};
use crate::gap::Cause;
use crate::key::FullKey;
use crate::registry::{DELIVERY_COALESCED, DELIVERY_SAMPLED, DropReason};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Every {
    ns: i64,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Triggered {
    #[serde(default = "keys_default")]
    keys_max: usize,
}

fn every(with: &Config) -> Result<i64, BuildError> {
    match config::<Every>(with)?.ns {
        ns if ns > 0 => Ok(ns),
        _ => Err(BuildError("ns must be above 0".into())),
    }
}

/// When the newest item of a key is emitted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum When {
    /// After this time without another item (`debounce`).
    Quiet(i64),
    /// The same, but as a report of the silence. The items count as delivered (`silent_for`).
    Silent(i64),
    /// This long after the first item that it replaces (`coalesce`).
    Span(i64),
    /// At every multiple of this time (`sample`).
    Beat(i64),
    /// When an item with the same key, or without a key, arrives on the second port.
    Pulse,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Held {
    item: Option<Item>,
    due: i64,
    /// Taints for the items that it has replaced.
    lost: u64,
}

/// Holds the newest item of each key until its time has come.
struct Hold {
    when: When,
    /// Sorted by `due`.
    keys: Keyed<Held>,
}

fn hold(when: When) -> Box<dyn Operator> {
    let keys = Keyed::new(keys_default());
    Box::new(Hold { when, keys })
}

pub(super) fn debounce(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let ns = every(with)?;
    event_pace::build(Kind::Debounce, ns, hold(When::Quiet(ns)))
}

pub(super) fn silent_for(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    Ok(hold(When::Silent(every(with)?)))
}

pub(super) fn coalesce(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let ns = every(with)?;
    event_pace::build(Kind::Coalesce, ns, hold(When::Span(ns)))
}

pub(super) fn sample(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    if with["ns"].is_null() {
        let Triggered { keys_max } = config(with)?;
        let (when, keys) = (When::Pulse, Keyed::new(keys_max));
        return Ok(Box::new(Hold { when, keys }));
    }
    let ns = every(with)?;
    event_pace::build(Kind::Sample, ns, hold(When::Beat(ns)))
}

impl Hold {
    /// Emit the items that are due at `until`.
    fn emit(&mut self, until: i64, now: i64, out: &mut Out) {
        while let Some((_, held)) = self.keys.expire(|held| held.due <= until) {
            self.emit_held(held, now, out);
        }
    }

    fn emit_held(&self, held: Held, now: i64, out: &mut Out) {
        let Some(mut item) = held.item else {
            return;
        };
        if let When::Silent(_) = self.when {
            item.time = out.wall(held.due);
        } else {
            out.release(&item);
        }
        item.ingest = item.ingest.max(held.due.min(now));
        item.mark(held.lost);
        out.emit(item);
    }
}

impl Operator for Hold {
    fn traits(&self) -> Traits {
        match self.when {
            When::Pulse => Traits {
                ports: &["in", "pulse"],
                gaps: GapEffect::Held,
                further_gaps: Some(GapEffect::Own),
                broadcast: Broadcast::Further,
                expiry: Expiry::Keys,
                collects: true,
                ..Traits::delaying(Keeps::Period { ns: 0 }, Values::Input)
            },
            _ => Traits {
                flow: Flow::Retime,
                collects: true,
                timed: true,
                ..Traits::delaying(Keeps::Clocked, Values::Input)
            },
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        let now = item.ingest;
        if port == 1 {
            if item.key.is_none() {
                self.emit(i64::MAX, now, out);
                return;
            }
            for key in self.keys.covered_by(&item.key).iter().chain([&item.key]) {
                if let Some(entry) = self.keys.take(key) {
                    self.emit_held(entry.state, now, out);
                }
            }
            return;
        }
        // An item that arrives at the due time or later must not replace the item that was due.
        self.emit(now, now, out);
        let known = self.keys.get_mut(&item.key);
        let held = match (self.when, known) {
            (When::Span(_) | When::Beat(_) | When::Pulse, Some(entry)) => &mut entry.state,
            (when, _) => {
                self.keys.charge(&item.key, &item, out);
                let evicted = self.keys.evict_for(&item.key);
                if let Some(old) = evicted.and_then(|(_, gone)| gone.state.item) {
                    out.drop_held(DropReason::OverflowOldest, &old);
                    out.lose(Cause::StateLimit, &old);
                }
                let entry = self.keys.touch(&item.key);
                entry.state.lost |= std::mem::take(&mut entry.mark);
                let held = &mut entry.state;
                held.due = match when {
                    When::Quiet(ns) | When::Silent(ns) | When::Span(ns) => now.saturating_add(ns),
                    When::Beat(ns) => (now.div_euclid(ns) + 1).saturating_mul(ns),
                    When::Pulse => i64::MAX,
                };
                held
            }
        };
        match (self.when, held.item.take()) {
            (When::Silent(_), _) => {
                held.item = Some(item.made());
                return;
            }
            (When::Span(_), Some(old)) => {
                out.drop_held(DropReason::Coalesced, &old);
                held.lost |= DELIVERY_COALESCED;
            }
            (_, Some(old)) => {
                out.drop_held(DropReason::Sampled, &old);
                held.lost |= DELIVERY_SAMPLED | old.taints;
            }
            (_, None) => {}
        }
        out.hold(&item);
        held.item = Some(item);
    }

    fn deadline(&self) -> Option<i64> {
        self.keys.iter().next().map(|(_, entry)| entry.state.due)
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.emit(now, now, out);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        if !matches!(self.when, When::Silent(_) | When::Pulse) {
            self.emit(i64::MAX, now, out);
        }
    }

    fn resume(&mut self, now: i64) {
        if let When::Quiet(ns) | When::Silent(ns) | When::Span(ns) | When::Beat(ns) = self.when {
            for entry in self.keys.iter_mut() {
                entry.state.due = entry.state.due.min(now.saturating_add(ns));
            }
        }
    }

    fn forget(&mut self, key: &FullKey, out: &mut Out) {
        if let Some(item) = self.keys.take(key).and_then(|entry| entry.state.item) {
            out.drop_held(DropReason::Expired, &item);
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("held", self.keys.len() as u64)]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.keys]
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Closed {
    until: i64,
    has_dropped: bool,
}

/// Passes the first item of a key, and then drops its items for a fixed time.
struct Throttle {
    ns: i64,
    /// Sorted by `until`.
    closed: Keyed<Closed>,
    /// Keys that are open again, and whose next item follows dropped ones.
    owed: Keyed<()>,
}

pub(super) fn throttle(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let ns = every(with)?;
    let by_clock = Throttle {
        ns,
        closed: Keyed::new(keys_default()),
        owed: Keyed::new(OWED_MAX),
    };
    event_pace::build(Kind::Throttle, ns, Box::new(by_clock))
}

impl Operator for Throttle {
    fn traits(&self) -> Traits {
        Traits::delaying(Keeps::Clocked, Values::Input)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let now = item.ingest;
        while let Some((key, closed)) = self.closed.expire(|closed| closed.until <= now) {
            if closed.has_dropped {
                self.owed.touch(&key);
            }
        }
        if let Some(entry) = self.closed.get_mut(&item.key) {
            entry.state.has_dropped = true;
            return out.drop(DropReason::Sampled, &item);
        }
        self.closed.touch(&item.key).state.until = now.saturating_add(self.ns);
        if self.owed.take(&item.key).is_some() {
            item.mark(DELIVERY_SAMPLED);
        }
        out.emit(item);
    }

    fn resume(&mut self, now: i64) {
        for entry in self.closed.iter_mut() {
            entry.state.until = entry.state.until.min(now.saturating_add(self.ns));
        }
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.closed, &mut self.owed]
    }
}
