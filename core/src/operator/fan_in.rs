//! `fan_in`: merges several routes into one, in a chosen order.
//!
//! - `timestamp`: by device time. An event waits until every source has reached its time or was silent for `wait_ns`.
//!   An event that is older than the last result goes to `late` and is counted. A source whose time runs at less than
//!   half speed counts as silent for other producers, and a result in the future does not make their events late.
//! - `priority`: events that arrive within `wait_ns` of each other are sorted by the order of their sources.
//! - `partition`: a key belongs to the source that sent it first, so its order is kept. Events with this key from other
//!   sources are refused. If there are too many keys, the one that was silent for the longest time is forgotten, and
//!   its next item is tainted.
//! - `unsafe`: in order of arrival, tainted.
//!
//! At most `budget` items wait. Beyond that, the first in order is emitted early and tainted.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::Keyed;
use super::producers::{ProducerFault, party_of};
use super::scatter::{NUMBERED, WAYS_MAX};
use super::traits::{Flow, Keeps, Traits, Values};
use super::wall_clock_monitor::WallClockMonitor;
use super::{BuildError, Item, Operator, Out, Table, config, load, save};
use crate::event::Tag;
use crate::format_level::FormatLevel;
use crate::progress::SKEW_MAX;
use crate::registry::{DropReason, ORDER_POSSIBLY_OUT_OF_ORDER};

const BUDGET_MAX: usize = 1 << 20;
const KEYS_MAX: usize = 65_536;
const LATE: usize = 0;

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum Order {
    Timestamp,
    Priority,
    Partition,
    Unsafe,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    sources: usize,
    order: Order,
    budget: usize,
    wait_ns: i64,
}

struct FanIn {
    settings: Settings,
    state: State,
    owners: Keyed<usize>,
}

/// The sort order of waiting items: (time or source, number of arrival).
type Place = (i64, u64);

#[derive(Serialize, Deserialize)]
struct State {
    waiting: BTreeMap<Place, Item>,
    came: u64,
    /// For each source, the device time of its newest event and the time when it last made progress.
    heard: Vec<Option<(i64, i64)>>,
    /// The device time that each source had then.
    progress: Vec<i64>,
    /// When the first event of any source arrived. A source without events counts as silent since then.
    began: Option<i64>,
    /// The latest time of a result, with its producer, and the latest one that is `credible`.
    emitted: Option<(i64, Tag)>,
    credible: Option<i64>,
    /// When the waiting items are emitted by priority.
    due: Option<i64>,
    /// The latest time seen on the steady clock.
    now: i64,
    day: WallClockMonitor,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings: Settings = config(with)?;
    let wrong = |what: &str| Err(BuildError(what.into()));
    if !(1..=WAYS_MAX).contains(&settings.sources) {
        return wrong("sources must be 1 to 64");
    }
    if !(1..=BUDGET_MAX).contains(&settings.budget) {
        return wrong("budget must be 1 to 1048576");
    }
    if settings.wait_ns <= 0 {
        return wrong("wait_ns must be above 0");
    }
    let state = State {
        waiting: BTreeMap::new(),
        came: 0,
        heard: vec![None; settings.sources],
        began: None,
        emitted: None,
        credible: None,
        progress: vec![i64::MIN; settings.sources],
        due: None,
        now: 0,
        day: WallClockMonitor::default(),
    };
    Ok(Box::new(FanIn {
        settings,
        state,
        owners: Keyed::new(KEYS_MAX),
    }))
}

/// Return how far an event time may move the time that other sources depend on. None if it is in the future.
fn credible(time: i64, wall: i64) -> Option<i64> {
    (time <= wall.saturating_add(SKEW_MAX)).then_some(time.min(wall))
}

impl FanIn {
    fn wait(&mut self, rank: i64, item: Item, out: &mut Out) {
        out.hold(&item);
        self.state.waiting.insert((rank, self.state.came), item);
        self.state.came += 1;
        while self.state.waiting.len() > self.settings.budget {
            self.release_first(ORDER_POSSIBLY_OUT_OF_ORDER, 0, out);
        }
    }

    fn release_first(&mut self, taints: u64, now: i64, out: &mut Out) {
        if let Some((_, mut item)) = self.state.waiting.pop_first() {
            out.release(&item);
            if self.settings.order == Order::Timestamp {
                let state = &mut self.state;
                if state.emitted.is_some_and(|(time, _)| item.time < time) {
                    item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
                }
                state.emitted = state.emitted.max(Some((item.time, party_of(&item.id))));
                state.credible = state.credible.max(credible(item.time, out.wall(state.now)));
            }
            item.ingest = item.ingest.max(now);
            item.mark(taints);
            out.emit(item);
        }
    }

    /// The time that all sources have reached, except silent ones. None while a source without events may still send
    /// one.
    fn watermark(&self, now: i64) -> Option<i64> {
        let silent = |since: i64| now.saturating_sub(since) >= self.settings.wait_ns;
        let began = self.state.began.unwrap_or(now);
        let mut lowest = i64::MAX;
        for heard in &self.state.heard {
            match heard {
                None if silent(began) => {}
                None => return None,
                Some((_, came)) if silent(*came) => {}
                Some((time, _)) => lowest = lowest.min(*time),
            }
        }
        Some(lowest)
    }

    fn release_ripe(&mut self, now: i64, out: &mut Out) {
        let Some(watermark) = self.watermark(now) else {
            return;
        };
        while (self.state.waiting.first_key_value())
            .is_some_and(|((time, _), _)| *time <= watermark)
        {
            self.release_first(0, now, out);
        }
    }

    fn by_time(&mut self, port: usize, item: Item, out: &mut Out) {
        let now = item.ingest;
        let heard = &self.state.heard;
        let latest = || heard.iter().flatten().map(|(time, _)| *time).max();
        if (self.state.day).begins_anew(item.time, latest, now, out.wall(now)) {
            self.release_all(now, out);
            self.state.heard.fill(None);
            self.state.progress.fill(i64::MIN);
            (self.state.emitted, self.state.credible, self.state.began) = (None, None, None);
        }
        self.state.began.get_or_insert(now);
        let party = party_of(&item.id);
        let is_overtaken = |(time, by)| item.time < time && by == party;
        let is_late =
            Some(item.time) < self.state.credible || self.state.emitted.is_some_and(is_overtaken);
        self.hear(port, &item, is_late, out);
        if is_late {
            out.drop(DropReason::Late, &item);
            return out.side(LATE, item.made());
        }
        self.wait(item.time, item, out);
        self.release_ripe(now, out);
    }

    /// Record the time of a source.
    fn hear(&mut self, port: usize, item: &Item, is_late: bool, out: &mut Out) {
        let (state, now, party) = (&mut self.state, item.ingest, party_of(&item.id));
        let (mut newest, mut came) = state.heard[port].unwrap_or((item.time, now));
        let is_ahead = |time| credible(time, out.wall(now)).is_none();
        if item.time > newest || (is_ahead(newest) && !is_ahead(item.time)) {
            newest = item.time;
        }
        let waiting = state
            .waiting
            .values()
            .next_back()
            .map(|last| party_of(&last.id));
        let leader = waiting.or(state.emitted.map(|(_, by)| by));
        let elapsed = now.saturating_sub(came);
        let is_slow = is_late || newest.abs_diff(state.progress[port]) < elapsed.unsigned_abs() / 2;
        if !is_slow || leader.is_none_or(|leader| leader == party) {
            (came, state.progress[port]) = (now, newest);
        } else if elapsed >= self.settings.wait_ns {
            out.blame(item, ProducerFault::Behind);
        }
        state.heard[port] = Some((newest, came));
    }

    fn by_priority(&mut self, port: usize, item: Item, out: &mut Out) {
        let now = item.ingest;
        if self.state.due.is_some_and(|due| now >= due) {
            self.release_all(now, out);
        }
        self.state
            .due
            .get_or_insert(now.saturating_add(self.settings.wait_ns));
        self.wait(i64::try_from(port).unwrap_or(i64::MAX), item, out);
    }

    fn release_all(&mut self, now: i64, out: &mut Out) {
        while !self.state.waiting.is_empty() {
            self.release_first(0, now, out);
        }
        self.state.due = None;
    }

    fn by_partition(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if item.key.is_none() {
            return out.fail("the item has no key");
        }
        self.owners.charge(&item.key, &item, out);
        let known = self.owners.touch_or(&item.key, || port);
        if known.state == port {
            if std::mem::take(&mut known.mark) != 0 {
                // The key was forgotten, so it may have belonged to another source.
                item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
            }
            out.emit(item);
        } else {
            out.fail("the item's key belongs to another source");
        }
    }
}

impl Operator for FanIn {
    fn traits(&self) -> Traits {
        Traits {
            ports: &NUMBERED[..self.settings.sources],
            sides: &["late"],
            timed: true,
            flow: Flow::Merge,
            ..Traits::delaying(Keeps::Clocked, Values::Other)
        }
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        self.state.now = self.state.now.max(item.ingest);
        match self.settings.order {
            Order::Timestamp => self.by_time(port, item, out),
            Order::Priority => self.by_priority(port, item, out),
            Order::Partition => self.by_partition(port, item, out),
            Order::Unsafe => {
                item.mark(ORDER_POSSIBLY_OUT_OF_ORDER);
                out.emit(item);
            }
        }
    }

    fn deadline(&self) -> Option<i64> {
        if self.settings.order == Order::Priority {
            return self.state.due;
        }
        if self.state.waiting.is_empty() {
            return None;
        }
        // The first moment at which a source that the others wait for counts as silent.
        let began = self.state.began?;
        let since = self
            .state
            .heard
            .iter()
            .map(|heard| heard.map_or(began, |(_, came)| came));
        let silent = since.map(|came| came.saturating_add(self.settings.wait_ns));
        silent.filter(|moment| *moment > self.state.now).min()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.state.now = self.state.now.max(now);
        match self.settings.order {
            Order::Priority if self.state.due.is_some_and(|due| now >= due) => {
                self.release_all(now, out);
            }
            Order::Timestamp => self.release_ripe(now, out),
            _ => {}
        }
    }

    fn resume(&mut self, now: i64) {
        for came in self.state.heard.iter_mut().flatten().map(|(_, came)| came) {
            *came = now.min(*came);
        }
        self.state.now = self.state.now.min(now);
        self.state.began = self.state.began.map(|began| began.min(now));
        let due = now.saturating_add(self.settings.wait_ns);
        self.state.due = self.state.due.map(|at| at.min(due));
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("depth", self.state.waiting.len() as u64)]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.owners]
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let mut state: State = load(state)?;
        if [state.heard.len(), state.progress.len()] != [self.settings.sources; 2] {
            return Err(BuildError(
                "the saved state has another number of sources".into(),
            ));
        }
        for item in state.waiting.values_mut() {
            item.edge = 0; // the edges of another life are not ours
        }
        self.state = state;
        Ok(())
    }
}
