//! `interval_join`: emits each pair of items that have the same key, if the right one is at most `before` earlier and
//! at most `after` later than the left one in event time.
//!
//! An item is stored until no matching item can arrive in time any more. So no pair is missed.
//!
//! A pair has the later of its two times, whichever item arrived last. So the pairs of items that are in time are in
//! time as well, and the watermark of the join also holds for its results.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::ahead::Fits;
use super::compute::Keys;
use super::keyed::{Key, Keyed, Undone, keys_default};
use super::producers::{ProducerFault, Usage, party_of};
use super::watermark::{Arrival, Beat, Clock, TimeSettings, Watermark};
use super::window::ITEMS_DEFAULT;
use super::{BuildError, Item, Operator, Out, Table, Upstream, config, load, save};
use crate::event::{EventId, Tag};
use crate::registry::{DELIVERY_DROPPED, DropReason};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    before: i64,
    after: i64,
    clock: TimeSettings,
    /// Whether to pair all items, without a key. It must be set explicitly.
    #[serde(default)]
    unsafe_cross: bool,
    /// The key as an expression, one for each side.
    #[serde(default)]
    by: Vec<Config>,
    #[serde(default = "items_default")]
    items_max: usize,
}

fn items_default() -> usize {
    ITEMS_DEFAULT
}

type ByTime = BTreeMap<(i64, u64), Item>;

struct Side {
    /// Items by key, then by time and order.
    kept: Keyed<ByTime>,
    /// The events among them. Results of an earlier stage may share an id, and are not in here.
    ids: BTreeSet<EventId>,
    len: usize,
}

impl Side {
    fn new() -> Self {
        Self {
            kept: Keyed::new(keys_default()),
            ids: BTreeSet::new(),
            len: 0,
        }
    }
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct State {
    watermark: Watermark,
    order: u64,
    late: u64,
    ahead: u64,
    duplicates: u64,
    mark: u64,
}

struct Interval {
    by: Keys,
    /// For each side, how much earlier than its item the other one may be.
    earlier: [i64; 2],
    /// The greater of the two.
    within: i64,
    unsafe_cross: bool,
    clock: Clock,
    items_max: usize,
    /// Whether a later stage wants the watermark.
    leads: bool,
    state: State,
    /// A copy of it, because saved bytes leave out when each source was heard.
    at_savepoint: State,
    sides: [Side; 2],
    /// The items of both sides.
    items: Usage,
    /// The place of each item, oldest first. This saves a search when items are removed.
    places: BTreeMap<(i64, u64), (usize, Key)>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let Settings {
        before,
        after,
        clock,
        unsafe_cross,
        by,
        items_max,
    } = config(with)?;
    if before < 0 || after < 0 {
        return Err(BuildError("before and after cannot be negative".into()));
    }
    let within = before.max(after);
    Ok(Box::new(Interval {
        by: Keys::compile(&by)?,
        earlier: [before, after],
        within,
        unsafe_cross,
        clock: Clock::compile(&clock)?
            .spanning(within)
            .of_ports(if clock.watermark { 1 } else { 2 }),
        items_max: items_max.max(1),
        leads: false,
        state: State::default(),
        at_savepoint: State::default(),
        sides: [Side::new(), Side::new()],
        items: Usage::default(),
        places: BTreeMap::new(),
    }))
}

impl Interval {
    /// See `Watermark::rewind`.
    fn rewind(&mut self, arrival: &Arrival, out: &mut Out) {
        if let Some(at) = self.state.watermark.rewind(&self.clock, arrival, out)
            && self.leads
        {
            out.watermark(at, arrival.now);
        }
    }

    fn pair(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if let Err(fault) = self.by.set(port, &mut item) {
            return out.fail(fault);
        }
        let time = match self.clock.time_of(&item) {
            Ok(time) => time,
            Err(fault) => return out.fail(fault),
        };
        if !self.unsafe_cross && item.key.is_none() {
            return out.fail("the item has no partition key, which a join by key needs");
        }
        let arrival = Arrival::of_item(&self.clock, port, &item, time, out);
        let (now, wall, watermark) = (arrival.now, arrival.wall, &mut self.state.watermark);
        if watermark.begins_anew(&self.clock, time, now, wall) {
            // Stored items would otherwise match later items with the same time of day.
            self.forget_all();
        }
        self.rewind(&arrival, out);
        let fits = self.state.watermark.fits(&self.clock, &arrival, out);
        if fits == Fits::No {
            self.state.ahead += 1;
            out.drop(DropReason::Ahead, &item);
            return out.side(port, item.made());
        }
        let closed = self.state.watermark.closed(&self.clock);
        if closed.is_some_and(|closed| time.saturating_add(self.within) <= closed) {
            self.state.late += 1;
            self.state.watermark.note_late(&self.clock, &arrival, out);
            out.drop(DropReason::Late, &item);
            return out.side(port, item.made());
        }
        if item.edge != 0 && self.sides[port].ids.contains(&item.id) {
            self.state.duplicates += 1;
            return out.drop(DropReason::Coalesced, &item);
        }
        if self.items.allows(party_of(&item.id), self.items_max) {
            let key = item.key.clone().filter(|_| !self.unsafe_cross);
            self.meet(port, &key, time, &item, out);
            self.keep(port, key, time, item);
        } else {
            // Time continues even if an item is dropped, because that makes room.
            self.state.mark |= DELIVERY_DROPPED;
            out.drop(DropReason::OverflowNewest, &item);
            if self.items.is_shared() {
                out.blame(&item, ProducerFault::Items);
            }
        }
        if fits == Fits::Yes && self.state.watermark.advance(&self.clock, &arrival, out) {
            self.advanced(now, out);
        }
    }

    /// Act on a watermark that has advanced.
    fn advanced(&mut self, now: i64, out: &mut Out) {
        self.forget();
        if let Some(at) = self.state.watermark.at().filter(|_| self.leads) {
            out.watermark(at, now);
        }
    }

    /// Emit a pair with each matching item of the other side.
    fn meet(&mut self, port: usize, key: &Key, time: i64, item: &Item, out: &mut Out) {
        let Some(others) = self.sides[1 - port].kept.get(key) else {
            return;
        };
        let from = (time.saturating_sub(self.earlier[port]), 0);
        let to = (time.saturating_add(self.earlier[1 - port]), u64::MAX);
        for ((other_time, _), other) in others.state.range(from..=to) {
            let mut made = item.clone().made();
            made.time = time.max(*other_time);
            made.also(other);
            let (left, right) = if port == 0 {
                (item, other)
            } else {
                (other, item)
            };
            made.value = Value::List([left.value.clone(), right.value.clone()].into());
            made.mark(std::mem::take(&mut self.state.mark));
            out.emit(made);
        }
    }

    fn keep(&mut self, port: usize, key: Key, time: i64, item: Item) {
        self.state.order += 1;
        let place = (time, self.state.order);
        let side = &mut self.sides[port];
        side.len += 1;
        self.items.add(party_of(&item.id), 1);
        if item.edge != 0 {
            side.ids.insert(item.id);
        }
        side.kept.touch(&key).state.insert(place, item);
        self.places.insert(place, (port, key));
    }

    fn forget_all(&mut self) {
        for side in &mut self.sides {
            side.kept.clear();
            side.ids.clear();
            side.len = 0;
        }
        self.places.clear();
        self.items = Usage::default();
    }

    fn forget(&mut self) {
        let Some(closed) = self.state.watermark.closed(&self.clock) else {
            return;
        };
        // Future items are later than this, so they cannot match an item that is earlier by more than `within`.
        let first = closed.saturating_sub(self.within);
        let over = first.saturating_sub(self.within);
        while let Some(oldest) = self.places.first_entry().filter(|one| one.key().0 <= over) {
            let (place, (port, key)) = oldest.remove_entry();
            let side = &mut self.sides[port];
            let Some(kept) = side.kept.get_mut(&key).map(|entry| &mut entry.state) else {
                continue;
            };
            if let Some(gone) = kept.remove(&place) {
                side.len -= 1;
                side.ids.remove(&gone.id);
                self.items.remove(party_of(&gone.id), 1);
            }
            if kept.is_empty() {
                side.kept.remove(&key);
            }
        }
    }
}

impl Operator for Interval {
    fn ports(&self) -> &'static [&'static str] {
        if self.clock.watermark {
            &["left", "right", "watermark"]
        } else {
            &["left", "right"]
        }
    }

    fn sides(&self) -> &'static [&'static str] {
        &["late_left", "late_right"]
    }

    fn follow(&mut self, upstream: Upstream) -> bool {
        self.clock.follow(upstream)
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.clock.beat_of(port)
    }

    fn lead(&mut self) {
        self.leads = true;
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if port < 2 {
            return self.pair(port, item, out);
        }
        let mark = Arrival::of_mark(port, &item, out);
        self.rewind(&mark, out);
        if self.state.watermark.receive(&self.clock, port, &mark, out) {
            self.advanced(item.ingest, out);
        }
    }

    fn timed(&self) -> bool {
        self.clock.timed()
    }

    fn deadline(&self) -> Option<i64> {
        self.state.watermark.deadline()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        if self.state.watermark.settle(&self.clock, now, out.wall(now)) {
            self.advanced(now, out);
        }
    }

    fn on_end(&mut self, _now: i64, _out: &mut Out) {
        self.state.watermark = Watermark::default();
        self.forget_all();
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("left", self.sides[0].len as u64),
            ("right", self.sides[1].len as u64),
            ("late", self.state.late),
            ("ahead", self.state.ahead),
            ("duplicates", self.state.duplicates),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let [left, right] = &mut self.sides;
        vec![&mut left.kept, &mut right.kept]
    }

    fn save(&self) -> Result<Vec<u8>, BuildError> {
        save(&self.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.state = load(state)?;
        self.places.clear();
        self.items = Usage::default();
        for (port, side) in self.sides.iter_mut().enumerate() {
            side.ids.clear();
            side.len = 0;
            for (key, entry) in side.kept.iter() {
                let places = entry
                    .state
                    .keys()
                    .map(|place| (*place, (port, key.clone())));
                self.places.extend(places);
                let events = entry.state.values().filter(|item| item.edge != 0);
                side.ids.extend(events.map(|item| item.id));
                side.len += entry.state.len();
                for item in entry.state.values() {
                    self.items.add(party_of(&item.id), 1);
                }
            }
        }
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.at_savepoint.clone_from(&self.state);
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        for (port, side) in self.sides.iter_mut().enumerate() {
            side.kept.roll_back_with(|undone, entry| {
                for (place, item) in &entry.state {
                    if undone == Undone::Leaves {
                        side.len -= 1;
                        side.ids.remove(&item.id);
                        self.items.remove(party_of(&item.id), 1);
                        self.places.remove(place);
                    } else {
                        side.len += 1;
                        self.items.add(party_of(&item.id), 1);
                        side.ids.extend((item.edge != 0).then_some(item.id));
                        self.places.insert(*place, (port, entry.key.clone()));
                    }
                }
            });
        }
        self.state.clone_from(&self.at_savepoint);
        Ok(())
    }

    fn adopt(&mut self, from: Tag, to: Tag) {
        self.state.watermark.adopt(from, to);
    }
}
