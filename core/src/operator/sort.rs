//! `sort`: passes the items of each key in the order of their event times. Each waits for the watermark of its key.
//!
//! An item is late if the watermark of its origin has passed it, or if a later item of its key has been passed on.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::invalid::FinalTimes;
use super::keyed::{Key, Keyed, keys_default};
use super::producers::of_heaviest;
use super::reach::{Bounds, Order, Reach};
use super::sorted::Sorted;
use super::traits::{Dating, Keeps, Traits, Updates, Values};
use super::watermark::{self, Beat, Clock, NOTHING, TimeSettings, Waiting, Watermarks};
use super::window::ITEMS_DEFAULT;
use super::{BuildError, Item, Lead, Operator, Out, Table, config, load, save};
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Scope};
use crate::origin::Origin;
use crate::progress::Progress;
use crate::registry::{DropReason, STATE_EARLY, STATE_PARTIAL};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    clock: TimeSettings,
}

/// The number of a key, the event time and the order of arrival.
type Place = (u64, i64, u64);

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct State {
    order: u64,
    late: u64,
}

struct Sort {
    watermarks: Watermarks,
    state: State,
    at_savepoint: State,
    /// The number of each key that has items.
    keys: Keyed<u64>,
    held: Sorted<Place, Item>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let mut clock = Clock::compile(&config::<Settings>(with)?.clock)?;
    (clock.waits_for_unread, clock.lookback) = (true, 0);
    Ok(Box::new(Sort {
        watermarks: Watermarks::new(clock),
        state: State::default(),
        at_savepoint: State::default(),
        keys: Keyed::new(keys_default()),
        held: Sorted::default(),
    }))
}

impl Sort {
    fn take(&mut self, mut item: Item, out: &mut Out) {
        let time = match self.watermarks.clock.time_of(&item) {
            Ok(time) => time,
            Err(fault) => return out.fail(fault),
        };
        let (key, now) = (item.key.clone(), item.ingest);
        if self.watermarks.begins_anew(&item, time, out) {
            self.on_end(now, out);
        }
        if self.held.len() >= ITEMS_DEFAULT {
            self.release_oldest(out);
        }
        let Some(arrival) = self.watermarks.arrive(0, &key, &item, time, out) else {
            return out.drop(DropReason::Ahead, &item);
        };
        if time <= arrival.watermark.max(arrival.floor) {
            self.watermarks
                .lose_item(Cause::Late, &key, &item, time, out);
            if self.watermarks.signal.loses_items() {
                self.state.late += 1;
                out.drop(DropReason::Late, &item);
            }
        } else {
            self.watermarks.record_publication(&mut item, time, out);
            self.state.order += 1;
            let number = self.keys.touch_or(&key, || self.state.order).state;
            (item.time, item.origin) = (time, Origin::LOCAL);
            out.hold(&item);
            self.held.insert((number, time, self.state.order), item);
            self.watermarks.schedule(&key, time.min(NOTHING - 1));
        }
        self.watermarks.advance(&arrival, out);
        self.sweep(now, out);
    }

    fn first_of(&self, key: &Key) -> Option<Place> {
        let number = self.keys.get(key)?.state;
        let all = (number, i64::MIN, 0)..=(number, i64::MAX, u64::MAX);
        self.held.range(all).next().map(|(place, _)| place)
    }

    fn sweep(&mut self, now: i64, out: &mut Out) {
        while let Some((key, due)) = self.watermarks.take_due() {
            while let Some(place) = self.first_of(&key).filter(|place| place.1 <= due) {
                self.release(place, None, now, out);
            }
            self.schedule(&key);
        }
        while let Some((key, due)) = self.watermarks.take_early(out) {
            let first = self.first_of(&key).filter(|place| place.1 <= due);
            if let Some(mut item) = first.and_then(|place| self.held.remove(&place)) {
                out.release(&item);
                item.origin = self.watermarks.fire_early(&key, due, out);
                item.origin.set_ordered();
                item.mark(STATE_EARLY);
                item.ingest = now;
                out.emit(item);
            }
            self.schedule(&key);
        }
        self.watermarks.pass_on(out);
    }

    fn schedule(&mut self, key: &Key) {
        match self.first_of(key) {
            Some((_, time, _)) => self.watermarks.schedule(key, time.min(NOTHING - 1)),
            None => self.keys.remove(key),
        }
    }

    /// Pass on the first item of its key.
    ///
    /// * `forced`: if the watermark has not reached it, the taints for that
    fn release(&mut self, place: Place, forced: Option<u64>, now: i64, out: &mut Out) {
        let Some(mut item) = self.held.remove(&place) else {
            return;
        };
        let (key, before) = (item.key.clone(), place.1.saturating_sub(1));
        out.release(&item);
        self.watermarks.finalize(&key, before);
        let implies = forced.map_or(before, |_| NOTHING);
        item.origin = self.watermarks.result_origin(&key, implies, out);
        item.origin.set_ordered();
        item.mark(forced.unwrap_or(0));
        item.ingest = now;
        out.emit(item);
    }

    /// Pass on items without waiting, sorted by time, and with each the earlier ones of its key.
    fn force(&mut self, mut places: Vec<Place>, taints: u64, now: i64, out: &mut Out) {
        places.sort_unstable_by_key(|place| (place.1, place.2));
        let mut keys = BTreeSet::new();
        for until in places {
            let Some(key) = self.held.get(&until).map(|item| item.key.clone()) else {
                continue;
            };
            while let Some(place) = self.first_of(&key).filter(|place| *place <= until) {
                self.release(place, Some(taints), now, out);
            }
            keys.insert(key);
        }
        for key in keys {
            self.watermarks.unschedule(&key);
            self.schedule(&key);
        }
    }

    /// Pass on the oldest items of the producer that has the most. Returns false if there are none.
    fn release_oldest(&mut self, out: &mut Out) -> bool {
        let all = self.held.range(..).map(|(place, item)| (item.id, place));
        let (mut places, _) = of_heaviest(all.collect());
        places.sort_unstable_by_key(|place| (place.1, place.2));
        places.truncate(places.len().div_ceil(8));
        let has_any = !places.is_empty();
        self.force(places, STATE_PARTIAL, out.now, out);
        has_any
    }
}

impl Operator for Sort {
    fn traits(&self) -> Traits {
        let (dating, mut bounds) = (self.watermarks.clock.dating(), Bounds::near(0, 0));
        bounds.order = Order::ByKey;
        Traits {
            reach: if dating == Dating::Items {
                Reach::Bounded(bounds)
            } else {
                Reach::Unbounded
            },
            updates: Updates::Final,
            dating,
            collects: true,
            ..Traits::on_event_time(Keeps::Sorted, Values::Input)
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.watermarks.lead(lead);
    }

    fn seal(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        Some(self.watermarks.seal(scope, out))
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        self.take(item, out);
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        self.watermarks.take_progress(port, progress, out);
        self.sweep(out.now, out);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        let all = self.held.range(..).map(|(place, _)| place).collect();
        self.force(all, 0, now, out);
        self.watermarks.reset();
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let has_shed = self.watermarks.shed(self.held.len(), out) || self.release_oldest(out);
        self.sweep(out.now, out);
        has_shed
    }

    fn rows(&self) -> usize {
        self.held.len() + self.watermarks.rows()
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        self.watermarks.waiting_for(now)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("items", self.held.len() as u64), ("late", self.state.late)]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks
            .with_tables([&mut self.keys, &mut self.held])
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(&self.state, &self.watermarks.state))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (state, watermarks): (State, watermark::State) = load(state)?;
        self.state = state;
        self.watermarks.load(watermarks);
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        self.at_savepoint = self.state;
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.keys.roll_back();
        self.held.roll_back();
        self.watermarks.roll_back();
        self.state = self.at_savepoint;
        Ok(())
    }
}
