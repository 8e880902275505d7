//! `interval_join`: emits each pair of items that have the same key, if the right one is at most `before` earlier and
//! at most `after` later than the left one in event time. The absence of a key is one key. The stage reports a failure
//! if only one of its inputs has had devices, or keys. An item whose key expression is null has no match.
//!
//! An item is stored until no matching item can arrive in time any more, by the watermark of its key across both inputs.
//! So no pair is missed.
//!
//! A pair has the later of its two times, whichever item arrived last. So the pairs of items that are in time are in
//! time as well, and the progress of the origins also holds for the results.
//!
//! `left_join` also emits each left item that has found no match, with None, when its interval has passed. The result
//! keeps its time, so the progress of the results is `after` behind. So that no match follows, an item is late there as
//! soon as its own time has passed.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::compute::Keys;
use super::invalid::FinalTimes;
use super::keyed::{Key, Keyed, Undone, keys_default};
use super::producers::{ProducerFault, Usage, of_heaviest, party_of};
use super::reach::{Bounds, Order, Reach};
use super::sorted::Sorted;
use super::traits::{Keeps, Keying, Traits, Values};
use super::watermark::{self, Beat, Clock, NOTHING, TimeSettings, Waiting, Watermarks};
use super::window::ITEMS_DEFAULT;
use super::{BuildError, Item, Lead, Operator, Out, Table, config, load, save};
use crate::event::EventId;
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Scope};
use crate::key;
use crate::origin::{Origin, SHARED};
use crate::progress::Progress;
use crate::registry::{DropReason, STATE_PARTIAL};
use crate::value::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    before: i64,
    after: i64,
    clock: TimeSettings,
    /// Whether to pair all items, whatever their keys. It must be set explicitly.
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

/// The number of a key, the input, the event time and the order of arrival.
type Place = (u64, usize, i64, u64);

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct State {
    order: u64,
    late: u64,
    ahead: u64,
    duplicates: u64,
    /// For each input, one bit for each combination that it has had: with or without a device, and a key.
    key_parts: [u8; 2],
}

impl State {
    /// Whether both inputs have had items, but never with the same parts of a full key.
    fn is_mismatched(&self) -> bool {
        let [left, right] = self.key_parts;
        left != 0 && right != 0 && left & right == 0
    }
}

const MISMATCH: &str = "the interval join cannot pair its inputs, because only one of them has devices or keys; \
    set them on both, pass key_by=(mf.key, mf.key) to ignore the devices, or unsafe_cross=True to ignore both";

/// What is derived from the stored items.
#[derive(Default)]
struct Index {
    /// The events among them, by input. Results of an earlier stage may share an id, and are not in here.
    ids: BTreeSet<(usize, EventId)>,
    lengths: [usize; 2],
    /// How many of them have a device, by input.
    with_device: [usize; 2],
    /// How many of them have a key, by input.
    with_key: [usize; 2],
    items: Usage,
}

impl Index {
    fn add(&mut self, port: usize, item: &Item) {
        self.lengths[port] += 1;
        let (device, key) = key::split(item.key.as_deref());
        self.with_device[port] += usize::from(device.is_some());
        self.with_key[port] += usize::from(key.is_some());
        self.items.add(party_of(&item.id), 1);
        self.ids.extend((item.edge != 0).then_some((port, item.id)));
    }

    fn remove(&mut self, port: usize, item: &Item) {
        self.lengths[port] -= 1;
        let (device, key) = key::split(item.key.as_deref());
        self.with_device[port] -= usize::from(device.is_some());
        self.with_key[port] -= usize::from(key.is_some());
        self.items.remove(party_of(&item.id), 1);
        self.ids.remove(&(port, item.id));
    }
}

struct Interval {
    by: Keys,
    /// For each side, how much earlier than its item the other one may be.
    earlier: [i64; 2],
    /// The greater of the two.
    within: i64,
    is_left: bool,
    unsafe_cross: bool,
    items_max: usize,
    watermarks: Watermarks,
    state: State,
    at_savepoint: State,
    /// The number of each key that has items.
    keys: Keyed<u64>,
    kept: Sorted<Place, Item>,
    /// In a left join, the left ones among them that have had no match, each with the number of its origin. They hold
    /// back its progress, because they may wait for origins that the later stages do not know as writers of their key.
    unmatched: Sorted<Place, u64>,
    index: Index,
}

pub(super) fn build(with: &Config, is_left: bool) -> Result<Box<dyn Operator>, BuildError> {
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
    let (within, mut clock) = (before.max(after), Clock::compile(&clock)?);
    clock.ports = if clock.watermark { 1 } else { 2 };
    clock.beat = Beat::within(within).delayed(-1);
    let wait = if is_left { after } else { 0 };
    clock.delay = clock.grace.saturating_add(wait);
    clock.tolerance = if is_left { 0 } else { within };
    (clock.waits_for_unread, clock.lookback) = (true, within.saturating_mul(3));
    let mut watermarks = Watermarks::new(clock);
    watermarks.widen =
        Box::new(move |since, until| (since.saturating_sub(wait), until.saturating_add(within)));
    Ok(Box::new(Interval {
        by: Keys::compile(&by)?,
        earlier: [before, after],
        within,
        is_left,
        unsafe_cross,
        items_max: items_max.max(1),
        watermarks,
        state: State::default(),
        at_savepoint: State::default(),
        keys: Keyed::new(keys_default()),
        kept: Sorted::default(),
        unmatched: Sorted::default(),
        index: Index::default(),
    }))
}

impl Interval {
    fn pair(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if let Err(fault) = self.by.set(port, &mut item) {
            return out.fail(fault);
        }
        let time = match self.watermarks.clock.time_of(&item) {
            Ok(time) => time,
            Err(fault) => return out.fail(fault),
        };
        if self.unsafe_cross {
            item.origin.flags |= SHARED;
        }
        if self.watermarks.begins_anew(&item, time, out) {
            // Stored items would otherwise match later items with the same time of day.
            self.on_end(item.ingest, out);
        }
        let key = item.key.clone().filter(|_| !self.unsafe_cross);
        let Some(arrival) = self.watermarks.arrive(port, &key, &item, time, out) else {
            self.state.ahead += 1;
            return reject(port, item, DropReason::Ahead, out);
        };
        if self.is_left {
            // A result without a match may wait for all origins of the other input.
            self.watermarks.pass_merged(out);
        }
        let closed = (arrival.watermark).saturating_sub(self.watermarks.clock.grace);
        // The floor is the latest time of a match for an item that is no longer stored.
        let has_lost_partner = time <= arrival.floor && arrival.floor > i64::MIN;
        let is_null = self.by.is_null(&item.key);
        if is_null && !(self.is_left && port == 0) {
            out.drop(DropReason::Expired, &item);
        } else if time.saturating_add(self.tolerance()) <= closed || has_lost_partner {
            self.state.late += 1;
            self.watermarks
                .lose_item(Cause::Late, &key, &item, time, out);
            if self.watermarks.signal.loses_items() {
                reject(port, item, DropReason::Late, out);
            }
        } else if item.edge != 0 && self.index.ids.contains(&(port, item.id)) {
            self.state.duplicates += 1;
            out.drop(DropReason::Coalesced, &item);
        } else if self.has_room(&item, arrival.own_watermark, out) {
            if !is_null {
                self.check_key_parts(port, &key, time, out);
            }
            self.report_missing_part(port, &item, out);
            self.state.order += 1;
            let number = self.keys.touch_or(&key, || self.state.order).state;
            let place = (number, port, time, self.state.order);
            if !self.meet(port, (&key, number), time, &item, out) && self.is_left && port == 0 {
                self.unmatched.insert(place, arrival.origin);
                hold(&mut self.watermarks, arrival.origin, place);
            }
            item.origin = Origin::LOCAL;
            self.index.add(port, &item);
            self.kept.insert(place, item);
            self.watermarks.schedule(&key, self.due_of(place));
        } else {
            self.watermarks
                .lose_item(Cause::Dropped, &key, &item, time, out);
            out.drop(DropReason::OverflowNewest, &item);
            if self.index.items.is_shared() {
                out.blame(&item, ProducerFault::Items);
            }
        }
        // Time continues even if an item is dropped, because that makes room.
        self.watermarks.advance(&arrival, out);
        self.sweep(out);
    }

    /// Fail once if the inputs are mismatched. The item is kept, because a faulty producer of the other input must not
    /// cause the loss of correct items.
    fn check_key_parts(&mut self, port: usize, full_key: &Key, time: i64, out: &mut Out) {
        let (device, key) = key::split(full_key.as_deref());
        let was_mismatched = self.state.is_mismatched();
        self.state.key_parts[port] |=
            1 << (2 * u8::from(device.is_some()) + u8::from(key.is_some()));
        if self.state.is_mismatched() && !was_mismatched {
            out.fail_result(MISMATCH, (full_key.clone(), time));
        }
    }

    /// Report the producer of an item without a device or a key if the other input has them, because they never match.
    fn report_missing_part(&self, port: usize, item: &Item, out: &mut Out) {
        let other = 1 - port;
        let stored = self.index.lengths[other];
        if self.unsafe_cross || stored == 0 {
            return;
        }
        let (device, key) = key::split(item.key.as_deref());
        match (device, self.index.with_device[other]) {
            (None, count) if count == stored => out.blame(item, ProducerFault::NoDevice),
            (Some(_), 0) => {
                let unpaired = key::join(None, key::key(&item.key));
                self.blame_stored(other, &unpaired, ProducerFault::NoDevice, out);
            }
            _ => {}
        }
        match (key, self.index.with_key[other]) {
            _ if !self.by.are_own() => {}
            (None, count) if count == stored => out.blame(item, ProducerFault::NoKey),
            (Some(_), 0) => {
                self.blame_stored(other, &key::join(device, None), ProducerFault::NoKey, out);
            }
            _ => {}
        }
    }

    /// Report the producer of the first stored item of a key on an input, if there is one.
    fn blame_stored(&self, port: usize, key: &Key, fault: ProducerFault, out: &mut Out) {
        if let Some(entry) = self.keys.get(key) {
            let all = (entry.state, port, i64::MIN, 0)..=(entry.state, port, i64::MAX, u64::MAX);
            if let Some((_, unpaired)) = self.kept.range(all).next() {
                out.blame(unpaired, fault);
            }
        }
    }

    fn tolerance(&self) -> i64 {
        self.watermarks.clock.tolerance
    }

    /// Return a bound for the times of the matches of a stored item.
    fn last_match(&self, (_, port, time, _): Place) -> i64 {
        let later = if self.is_left {
            self.earlier[1 - port]
        } else {
            self.within
        };
        time.saturating_add(later)
    }

    /// Return the watermark after which no item that is in time can match a stored one.
    fn due_of(&self, place: Place) -> i64 {
        let passed = self.last_match(place).saturating_add(self.tolerance());
        (passed.saturating_add(self.watermarks.clock.grace)).min(NOTHING - 1)
    }

    /// Whether an item may be stored. To make room, items are given up that only wait for other origins than its own.
    #[inline]
    fn has_room(&mut self, item: &Item, watermark: i64, out: &mut Out) -> bool {
        while !self.index.items.allows(party_of(&item.id), self.items_max) {
            let Some(key) = self.watermarks.overdue(watermark) else {
                return false;
            };
            self.watermarks.unschedule(&key);
            self.forget(&key, watermark, STATE_PARTIAL, out);
        }
        true
    }

    /// Emit a pair with each matching item of the other side. Returns whether there is any.
    fn meet(
        &mut self,
        port: usize,
        key: (&Key, u64),
        time: i64,
        item: &Item,
        out: &mut Out,
    ) -> bool {
        let (from, to) = (self.earlier[port], self.earlier[1 - port]);
        let from = (key.1, 1 - port, time.saturating_sub(from), 0);
        let to = (key.1, 1 - port, time.saturating_add(to), u64::MAX);
        let mut has_met = false;
        // A repair must give a pair of a cross join the same key, whichever item has arrived last.
        let has_fixed_key =
            self.unsafe_cross && (self.watermarks.signal.has_repairs() || out.batch.is_some());
        for (place, other) in self.kept.range(from..=to) {
            has_met = true;
            if let Some(origin) = self.unmatched.remove(&place) {
                release(&mut self.watermarks, origin, place);
            }
            let mut made = item.clone().made();
            made.time = time.max(place.2);
            made.also(other);
            if has_fixed_key && (place.2, place.1) > (time, port) {
                made.key.clone_from(&other.key);
            }
            let (left, right) = if port == 0 {
                (item, other)
            } else {
                (other, item)
            };
            made.value = Value::List([left.value.clone(), right.value.clone()].into());
            made.origin = self.watermarks.result_origin(key.0, NOTHING, out);
            out.emit(made);
        }
        has_met
    }

    /// Remove the items that are no longer needed, and pass the progress on.
    #[inline]
    fn sweep(&mut self, out: &mut Out) {
        while let Some((key, _)) = self.watermarks.take_due() {
            let watermark = self.watermarks.of_key(&key);
            self.forget(&key, watermark, 0, out);
        }
        self.watermarks.pass_on(out);
    }

    /// Remove the items of a key that are due at a watermark, and schedule the rest.
    ///
    /// * `taints`: for the results without a match
    fn forget(&mut self, key: &Key, watermark: i64, taints: u64, out: &mut Out) {
        let Some(number) = self.keys.get(key).map(|entry| entry.state) else {
            return;
        };
        let mut next = NOTHING;
        for port in 0..2 {
            let all = (number, port, i64::MIN, 0)..=(number, port, i64::MAX, u64::MAX);
            while let Some(place) = self.first_in(all.clone()) {
                if self.due_of(place) > watermark {
                    next = next.min(self.due_of(place));
                    break;
                }
                self.remove(place, taints, out);
                self.watermarks.finalize(key, self.last_match(place));
            }
        }
        match next {
            NOTHING => self.keys.remove(key),
            due => self.watermarks.schedule(key, due),
        }
    }

    fn first_in(&self, places: std::ops::RangeInclusive<Place>) -> Option<Place> {
        self.kept.range(places).next().map(|(place, _)| place)
    }

    /// Remove an item, and emit it with these taints if it is a left one without a match.
    fn remove(&mut self, place: Place, taints: u64, out: &mut Out) {
        let Some(gone) = self.kept.remove(&place) else {
            return;
        };
        self.index.remove(place.1, &gone);
        let key = gone.key.clone().filter(|_| !self.unsafe_cross);
        if taints != 0 {
            self.watermarks
                .lose(Cause::StateLimit, &key, (place.2, place.2), out);
        }
        if let Some(origin) = self.unmatched.remove(&place) {
            release(&mut self.watermarks, origin, place);
            let mut made = gone.made();
            made.value = Value::List([std::mem::take(&mut made.value), Value::None].into());
            (made.time, made.ingest) = (place.2, made.ingest.max(out.now));
            made.origin = self.watermarks.result_origin(&key, NOTHING, out);
            let first_match = place.2.saturating_sub(self.earlier[0]);
            made.mark(
                self.watermarks
                    .gap_taints(&key, first_match, self.last_match(place)),
            );
            if self.state.is_mismatched() {
                made.mark(STATE_PARTIAL);
            }
            out.emit(made);
        }
    }

    /// Give up the oldest items of the producer that has the most. Returns false if there are none.
    fn shed_oldest(&mut self, out: &mut Out) -> bool {
        let all = self.kept.range(..).map(|(place, item)| (item.id, place));
        let (mut places, _) = of_heaviest(all.collect());
        places.sort_unstable_by_key(|place| (place.2, place.3));
        places.truncate(places.len().div_ceil(4));
        let keys = self
            .keys
            .iter()
            .map(|(key, entry)| (entry.state, key.clone()));
        let mut keys: BTreeMap<u64, Key> = keys.collect();
        for place in &places {
            if let Some(item) = self.kept.get(place) {
                // Its matches may still come, and would not be late.
                let key = item.key.clone().filter(|_| !self.unsafe_cross);
                self.watermarks.invalidate(&key, item, place.2, out);
            }
            self.remove(*place, STATE_PARTIAL, out);
        }
        for key in places.iter().filter_map(|place| keys.remove(&place.0)) {
            self.watermarks.unschedule(&key);
            self.forget(&key, i64::MIN, 0, out);
        }
        !places.is_empty()
    }
}

fn hold(watermarks: &mut Watermarks, origin: u64, (.., time, order): Place) {
    watermarks.hold(origin, time.saturating_add(watermarks.clock.delay), order);
}

fn release(watermarks: &mut Watermarks, origin: u64, (.., time, order): Place) {
    watermarks.release(origin, time.saturating_add(watermarks.clock.delay), order);
}

fn reject(port: usize, mut item: Item, reason: DropReason, out: &mut Out) {
    out.drop(reason, &item);
    item.origin.make_implicit();
    out.side(port, item.made());
}

impl Operator for Interval {
    fn traits(&self) -> Traits {
        let ([before, after], is_left) = (self.earlier, self.is_left);
        let keeps = Keeps::Interval {
            before,
            after,
            is_left,
        };
        let ports = 2 + usize::from(self.watermarks.clock.watermark);
        let mut bounds = Bounds::near(if is_left { after } else { 0 }, self.within);
        (bounds.order, bounds.ports) = (if is_left { Order::Any } else { Order::Kept }, 2);
        Traits {
            reach: Reach::Bounded(bounds),
            ports: &["left", "right", "watermark"][..ports],
            sides: &["late_left", "late_right"],
            keying: if self.unsafe_cross {
                vec![Keying::Any; ports]
            } else {
                self.by.keying()
            },
            dating: self.watermarks.clock.dating(),
            collects: is_left,
            ..Traits::on_event_time(keeps, Values::Joined)
        }
    }

    fn connect_side(&mut self) {
        self.watermarks.clock.has_late_route = true;
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn lead(&mut self, lead: Lead) {
        self.watermarks.lead(lead);
    }

    fn seal(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        if self.unsafe_cross {
            let only = self.watermarks.seal(&Scope::Key(None), out);
            return Some(FinalTimes::all(only.others));
        }
        Some(self.watermarks.seal(scope, out))
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if port < 2 {
            return self.pair(port, item, out);
        }
        self.watermarks.take_watermark(&item, out);
        self.sweep(out);
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        self.watermarks.take_progress(port, progress, out);
        self.sweep(out);
    }

    fn on_end(&mut self, _now: i64, out: &mut Out) {
        let mut places: Vec<_> = self.unmatched.range(..).map(|(place, _)| place).collect();
        places.sort_unstable_by_key(|place| (place.2, place.3));
        for place in places {
            self.remove(place, 0, out);
        }
        self.watermarks.reset();
        self.keys.clear();
        self.kept.clear();
        self.index = Index::default();
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let has_shed = self.watermarks.shed(self.kept.len(), out) || self.shed_oldest(out);
        self.sweep(out);
        has_shed
    }

    fn rows(&self) -> usize {
        self.kept.len() + self.watermarks.rows()
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        let mut waiting = self.watermarks.waiting_for(now);
        // Only a left join has results that wait for an input without any events.
        waiting.retain(|origin| self.is_left || !origin.id.is_local());
        waiting
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![
            ("left", self.index.lengths[0] as u64),
            ("right", self.index.lengths[1] as u64),
            ("late", self.state.late),
            ("ahead", self.state.ahead),
            ("duplicates", self.state.duplicates),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks
            .with_tables([&mut self.keys, &mut self.kept, &mut self.unmatched])
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(&self.state, &self.watermarks.state))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (state, watermarks): (State, watermark::State) = load(state)?;
        self.state = state;
        self.watermarks.load(watermarks);
        self.index = Index::default();
        for (place, item) in self.kept.range(..) {
            self.index.add(place.1.min(1), item);
        }
        for (place, origin) in self.unmatched.range(..) {
            hold(&mut self.watermarks, *origin, place);
        }
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        self.at_savepoint = self.state;
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.kept
            .roll_back_with(|undone, place, item| match undone {
                Undone::Leaves => self.index.remove(place.1, item),
                Undone::Returns => self.index.add(place.1, item),
            });
        self.keys.roll_back();
        self.unmatched
            .roll_back_with(|undone, place, origin| match undone {
                Undone::Leaves => release(&mut self.watermarks, *origin, place),
                Undone::Returns => hold(&mut self.watermarks, *origin, place),
            });
        self.watermarks.roll_back();
        self.state = self.at_savepoint;
        Ok(())
    }
}
