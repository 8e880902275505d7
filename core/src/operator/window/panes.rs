//! The common part of all windows on event time.
//!
//! A window is **final** when the watermark of its key has passed its last ns by `grace`. It then emits its one final
//! result, unless it has no items. An item is added to each of its windows that is not final. If there is none, or its
//! own origin has passed them all, the item is late. `provisional.rs` has the results before the final one.

mod cuts;
mod known_keys;
mod limits;
mod outages;
mod pause;
mod provisional;
mod repairs;
mod rows;

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

use self::known_keys::Known;
pub(super) use self::known_keys::Memory;
use self::pause::{Deferred, Input, Pause, without_pause};
use super::content::{Before, Content};
use super::frame::Frame;
use super::rare::{Empty, Rare};
use super::slice::{Fit, Pane, Place, Shape, Slice, Slices};
use super::summary::Summary;
use crate::chunk::Chunk;
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Scope};
use crate::hash::digest;
use crate::operator::invalid::FinalTimes;
use crate::operator::keyed::{Key, Keyed, Undone};
use crate::operator::outages::Outages;
use crate::operator::producers::{Usage, party_of};
use crate::operator::sorted::Sorted;
use crate::operator::traits::{Keeps, Traits, Updates, Values};
use crate::operator::watermark::{
    self, Arrival, Beat, Clock, NOTHING, Results, UNKNOWN, Waiting, Watermarks,
};
use crate::operator::{
    BuildError, Cuts, Item, Lead, Operator, Out, Ran, Table, load_extended, save_extended,
};
use crate::origin::{Origin, SHARED};
use crate::progress::{News, Progress};
use crate::registry::{DropReason, STATE_EARLY};
use crate::value::Value;

/// A key that has slices, or is known.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Open {
    /// Its number in the table of slices.
    number: u64,
    /// Its windows up to this time are final.
    done: i64,
    provisional: Rare<Provisional>,
    known: Option<Box<Known>>,
}

/// The provisional results of a key.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Provisional {
    /// Its windows up to this time have had a provisional result.
    shown: i64,
    /// The ends of such windows that have changed since, and the time of storage at which they are published again.
    changed: BTreeSet<i64>,
    update_at: i64,
    /// The time of storage at which a provisional result may be due. `Windowed::timers` has the same value.
    timer: i64,
}

impl Empty for Provisional {
    fn empty() -> &'static Self {
        static EMPTY: Provisional = Provisional {
            shown: UNKNOWN,
            changed: BTreeSet::new(),
            update_at: NOTHING,
            timer: NOTHING,
        };
        &EMPTY
    }

    fn is_empty(&self) -> bool {
        self == Self::empty()
    }
}

#[derive(Clone, Copy, Default, Serialize, Deserialize)]
struct State {
    late: u64,
    ahead: u64,
    next_number: u64,
    /// How many items were added to slices. It numbers them in the order of arrival.
    added: i64,
    /// The difference between the time of storage and the steady time at the last item, ns.
    offset: i64,
}

/// How many items an operator may hold one by one, and how many keys.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub(super) items: usize,
    pub(super) keys: usize,
}

/// An operator with windows on event time.
pub(super) struct Windowed<S> {
    shape: S,
    content: Content,
    /// Whether a result is `[start, end, key, value, device]`.
    shows_bounds: bool,
    items_max: usize,
    memory: Memory,
    watermarks: Watermarks,
    state: State,
    at_savepoint: (State, Option<Pause>),
    keys: Keyed<Open>,
    slices: Slices,
    /// The key and the slice that have the last update of each provisional item, by its id.
    updates: Sorted<u64, (Key, Place)>,
    timers: BTreeSet<(i64, Key)>,
    items: Usage,
    outages: Outages,
    /// Whether anything takes its provisional results.
    is_provisional: bool,
    /// See `TimeWindow::update_every`.
    update_every: Option<i64>,
    /// How many keys have been due in the present step.
    swept: usize,
    pause: Option<Pause>,
    deferred: Sorted<u64, Deferred>,
    cuts: Cuts,
}

impl<S: Shape> Windowed<S> {
    pub(super) fn new(
        shape: S,
        content: Content,
        shows_bounds: bool,
        mut clock: Clock,
        limits: Limits,
        memory: Memory,
    ) -> Self {
        clock.beat = clock.beat.with(clock.beat.delayed(clock.grace));
        clock.delay = clock.grace;
        let (frame, gap) = (shape.frame().cloned(), shape.gap());
        (clock.waits_for_unread, clock.fires_early) = (true, frame.is_none());
        if let Some(frame) = frame.as_ref().filter(|_| !content.has_meters()) {
            // Twice a length, because those of calendar windows vary.
            let end = frame.end_after(0).unwrap_or(0);
            clock.lookback = end.saturating_sub(frame.begin(end)).saturating_mul(2);
        }
        match memory.expire.filter(|_| memory.has_empty) {
            Some(ns) if memory.is_default => clock.lookback = clock.lookback.saturating_add(ns),
            expire => clock.horizon = expire.unwrap_or(0),
        }
        let mut watermarks = Watermarks::new(clock);
        watermarks.results = Results::OfWindows;
        watermarks.widen = Box::new(move |since, until| match &frame {
            Some(frame) => frame.ends_between(since, until),
            None => (since, until.saturating_add(gap)),
        });
        Self {
            shape,
            content,
            shows_bounds,
            items_max: limits.items.max(1),
            memory,
            watermarks,
            state: State::default(),
            at_savepoint: Default::default(),
            keys: Keyed::new(limits.keys),
            slices: Slices::packing(Slice::pack),
            updates: Sorted::default(),
            timers: BTreeSet::new(),
            items: Usage::default(),
            outages: Outages::default(),
            is_provisional: false,
            update_every: None,
            swept: 0,
            pause: None,
            deferred: Sorted::default(),
            cuts: Cuts::new(),
        }
    }

    #[inline]
    fn take_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if port == 0 {
            return self.take_in(item, out);
        }
        self.watermarks.take_watermark(&item, out);
        self.sweep(item.ingest, out);
    }

    fn take_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        self.state.offset = out.storage_offset();
        if let News::Outage(outage) = &progress.news {
            self.add_outage(progress.origin.writer(), outage, out);
        }
        self.watermarks.take_progress(port, progress, out);
        self.sweep(out.now, out);
    }

    /// Make all windows final, because event time starts again.
    fn end(&mut self, now: i64, out: &mut Out) {
        let keys: Vec<Key> = self.keys.iter().map(|(key, _)| key.clone()).collect();
        self.force(keys.into_iter().map(|key| (key, i64::MAX)), 0, now, out);
        self.keys.clear();
        self.timers.clear();
        self.watermarks.reset();
    }

    fn take_in(&mut self, mut item: Item, out: &mut Out) {
        let clock = &self.watermarks.clock;
        let (time, value) = match (clock.time_of(&item), self.content.input(&item)) {
            (Ok(time), Ok(value)) => (time, value),
            (Err(fault), _) | (_, Err(fault)) => return out.fail(fault),
        };
        let (now, key) = (item.ingest, item.key.clone());
        self.state.offset = out.storage_offset();
        if self.watermarks.begins_anew(&item, time, out) {
            self.end(now, out);
        }
        if item.result != 0 {
            self.remove_update(item.result, now);
        }
        let Some(arrival) = self.watermarks.arrive(0, &key, &item, time, out) else {
            self.state.ahead += 1;
            return reject(item, DropReason::Ahead, out);
        };
        if item.origin.has(SHARED) && self.content.holds_values() {
            self.watermarks.add_source(&key, item.origin.id.writer());
        }
        let known = self.keys.get(&key).map(|known| &known.state);
        let (number, done) = known.map_or((u64::MAX, UNKNOWN), |open| (open.number, open.done));
        let closed = self.closed_by(&arrival).max(done);
        let fit = match self.cut_after(&key, time) {
            cut if cut <= closed.min(NOTHING - 1) => Fit::Late,
            _ => self.shape.fit(&self.slices, number, time, closed),
        };
        match fit {
            Fit::Late => {
                self.state.late += u64::from(!item.is_provisional);
                if !item.is_provisional {
                    self.watermarks
                        .lose_item(Cause::Late, &key, &item, time, out);
                }
                if self.watermarks.signal.loses_items() {
                    reject(item, DropReason::Late, out);
                }
            }
            Fit::Window if self.has_room(&key, &item, time, &arrival, out) => {
                self.watermarks.record_publication(&mut item, time, out);
                (item.value, item.time) = (value, time);
                if self.shape.frame().is_none() {
                    self.check_session(&key, &mut item, closed, out);
                }
                if out.batch.is_some() {
                    self.observe(&item, out);
                }
                self.insert(&key, item, &arrival, out);
            }
            Fit::Window | Fit::Nowhere => {}
        }
        // Time continues even if an item is dropped, because that makes room.
        self.watermarks.advance(&arrival, out);
        self.sweep(now, out);
    }

    /// Return the time up to which windows take no item with this arrival.
    #[inline]
    fn closed_by(&self, arrival: &Arrival) -> i64 {
        let passed = (arrival.watermark).saturating_sub(self.watermarks.clock.grace);
        passed.max(arrival.floor)
    }

    fn insert(&mut self, key: &Key, mut item: Item, arrival: &Arrival, out: &mut Out) {
        let (now, opened) = (item.ingest, self.opened_by(&item, out));
        let (closed, cut) = (self.closed_by(arrival), self.cut_after(key, item.time));
        let next_number = &mut self.state.next_number;
        let entry = self.keys.touch_or(key, || {
            *next_number += 1;
            Open {
                number: *next_number,
                done: arrival.floor,
                provisional: Rare::default(),
                known: None,
            }
        });
        let (open, frame) = (&mut entry.state, self.shape.frame());
        if self.watermarks.signal.has_repairs() {
            open.done = open.done.max(arrival.floor);
        }
        let has_empty = self.memory.has_empty && open.known.is_some();
        if !has_empty && frame.is_some_and(|frame| frame.ends(item.time).next() <= Some(closed)) {
            // Some windows of its slice have passed without items, and must stay without a result.
            let passed = (self.watermarks.of_key(key)).saturating_sub(self.watermarks.clock.grace);
            let next = self.shape.next(&self.slices, open.number, open.done);
            let pending = next.map_or(NOTHING, |pane| pane.end - 1);
            open.done = open.done.max(closed.min(passed).min(pending));
        }
        if item.time <= open.done
            && !item.is_provisional
            && let Some(first) = frame
                .and_then(|frame| frame.ends(item.time).next())
                .filter(|end| *end <= open.done)
        {
            // It is in time only for the later ones of its windows.
            self.state.late += 1;
            self.watermarks
                .lose_late(key, &item, (first, open.done), out);
        }
        let (number, is_shown) = (open.number, open.provisional.shown != UNKNOWN);
        let update = item.is_provisional.then_some(item.result);
        if update.is_none() {
            (self.items).add(party_of(&item.id), self.content.keeps_all().into());
        }
        (item.origin, item.result) = (Origin::LOCAL, update.unwrap_or(0));
        self.state.added += 1;
        item.ingest = self.state.added;
        let (time, is_new) =
            (self.shape).insert(&mut self.slices, number, &self.content, item, opened, cut);
        if let Some(id) = update {
            self.updates.insert(id, (key.clone(), (number, time)));
        }
        if is_shown || self.update_every.is_some() {
            self.note_change(key, time, now);
        }
        if is_new {
            self.schedule(key);
        }
    }

    /// Set when to check a key next, or remove it if it has no windows.
    fn schedule(&mut self, key: &Key) {
        let Some(open) = self.keys.get(key).map(|entry| &entry.state) else {
            return;
        };
        let grace = self.watermarks.clock.grace;
        let Some(next) = self.next_final(open) else {
            let (number, timer) = (open.number, open.provisional.timer);
            let forgotten_at = open
                .known
                .as_ref()
                .map(|known| known.until.saturating_add(grace));
            self.forget(number, i64::MAX);
            if let Some(at) = forgotten_at {
                if at > self.watermarks.of_key(key) {
                    self.set_timer(key, None);
                    return self.watermarks.schedule(key, at);
                }
                self.watermarks.record_given_up(key, at);
            }
            self.timers.remove(&(timer, key.clone()));
            return self.keys.remove(key);
        };
        let mut due = next.end.saturating_add(grace).min(NOTHING - 1);
        if self.is_provisional {
            let unshown = match open.provisional.shown {
                shown if shown < next.end && !self.memory.has_empty => Some(next),
                shown => (self.shape).next(&self.slices, open.number, shown.max(open.done)),
            };
            if let Some(pane) = unshown.filter(|_| grace > 0) {
                due = due.min(pane.end);
            }
            self.set_timer(key, unshown);
        }
        self.watermarks.schedule(key, due);
    }

    /// Emit the results that are due, sorted by time and key, and pass the progress on.
    #[inline]
    fn sweep(&mut self, now: i64, out: &mut Out) {
        self.watermarks.extend_gaps(out);
        self.emit_due(now, out);
    }

    #[inline]
    fn emit_due(&mut self, now: i64, out: &mut Out) {
        while let Some((key, due)) = self.watermarks.take_due() {
            let closed = due.saturating_sub(self.watermarks.clock.grace);
            if !self.finalize_next(&key, closed, None, now, out) {
                self.show_next(&key, |pane| pane.end <= due, now, out);
            }
            self.schedule(&key);
            self.swept += 1;
            if self.pauses(out) {
                return;
            }
        }
        while let Some((key, due)) = self.watermarks.take_early(out) {
            self.close_early(&key, due, now, out);
            self.schedule(&key);
        }
        self.watermarks.pass_on(out);
    }

    /// Emit the first session of a key if it is due at a watermark. A later item in its time begins another one.
    fn close_early(&mut self, key: &Key, due: i64, now: i64, out: &mut Out) {
        let closed = due.saturating_sub(self.watermarks.clock.grace);
        let Some(open) = self.keys.get(key).map(|entry| &entry.state) else {
            return;
        };
        let Some(pane) = self.next_final(open).filter(|pane| pane.end <= closed) else {
            return;
        };
        let (number, before) = (open.number, self.before(open, pane));
        let mut taints = self.gap_taints(key, open, pane) | STATE_EARLY;
        let summary = self.summary(number, pane, true);
        let known = (summary.as_ref()).and_then(|own| self.known_after(open, pane, own));
        if let Some(entry) = self.keys.get_mut(key) {
            taints |= std::mem::take(&mut entry.mark);
            entry.state.known = known;
        }
        self.forget(number, pane.end);
        if let Some(mut item) = self.result(key, pane, (summary, &before), NOTHING, out) {
            // The next session may have the same end.
            let last = [item.result, item.id.seq].map(u64::to_be_bytes);
            item.result = digest(&[&last[0], &last[1]]);
            item.origin = self.watermarks.fire_early(key, pane.end, out);
            item.mark(taints);
            item.ingest = now;
            out.emit(item);
        }
    }

    /// Return the taints of a window for the gaps in the items that it depends on, and for the item before a meter.
    fn gap_taints(&self, key: &Key, open: &Open, pane: Pane) -> u64 {
        let mut first = pane.start.saturating_sub(self.shape.gap());
        let mut taints = 0;
        if self.content.has_meters() {
            taints = Self::before_taints(open, pane);
            first = first.min(
                open.known
                    .as_ref()
                    .map_or(UNKNOWN, |known| known.before_time),
            );
        }
        taints | self.watermarks.gap_taints(key, first, pane.end)
    }

    /// Emit the final result of the first window of a key, if that ends at or before `until`. Returns whether it does.
    ///
    /// * `forced`: if the watermark has not passed the window, the taints for that
    fn finalize_next(
        &mut self,
        key: &Key,
        until: i64,
        forced: Option<u64>,
        now: i64,
        out: &mut Out,
    ) -> bool {
        let Some(open) = self.keys.get(key).map(|entry| &entry.state) else {
            return false;
        };
        let Some(pane) = self.next_final(open).filter(|pane| pane.end <= until) else {
            return false;
        };
        let pane = self.after_cut(key, pane);
        let (number, before) = (open.number, self.before(open, pane));
        if self.memory.is_default {
            self.omit_empty_windows(key, open, pane, out);
        }
        let gap_taints = self.gap_taints(key, open, pane);
        let mut summary = self.summary(number, pane, forced.is_some());
        let earlier = self.before_cut(key, open, pane);
        let last = summary.as_ref().or(earlier.as_ref());
        let known = last.and_then(|own| self.known_after(open, pane, own));
        let newest = known.as_ref().or(open.known.as_ref());
        if let (None, Some(known), true) = (&summary, newest, self.memory.has_empty) {
            // Without a watermark, only the windows between those with items are known to be empty.
            let is_complete = out.batch.as_ref().is_some_and(|it| pane.end <= it.until);
            let is_last = || self.shape.next(&self.slices, number, open.done).is_none();
            if forced.is_some() && !is_complete && is_last() {
                return false;
            }
            summary = Some(Summary::empty(&self.content, known.blank.clone()));
        }
        if summary.is_none() {
            self.withdraw_shown(key, open, pane, out);
        }
        let Some(entry) = self.keys.get_mut(key) else {
            return false;
        };
        let (open, taints) = (&mut entry.state, std::mem::take(&mut entry.mark));
        open.done = pane.end;
        if open.provisional.changed.contains(&pane.end) {
            open.provisional.changed.remove(&pane.end);
        }
        open.known = known.or(open.known.take());
        self.forget(number, self.shape.needless(pane.end));
        self.watermarks.finalize(key, pane.end);
        if forced.is_some_and(|taints| taints != 0) {
            self.watermarks.record_timer(key, pane.end);
            self.watermarks
                .lose_result(Cause::StateLimit, key, (pane.end, pane.end), out);
        }
        let implies = forced.map_or(pane.end, |_| NOTHING);
        if let Some(mut item) = self.result(key, pane, (summary, &before), implies, out) {
            item.origin.set_ordered();
            item.mark(taints | gap_taints | forced.unwrap_or(0));
            item.ingest = now;
            out.emit(item);
        }
        true
    }

    fn summary(&self, number: u64, pane: Pane, with_updates: bool) -> Option<Summary> {
        let mut summary = None;
        for (_, slice) in self.slices.range((number, pane.start)..=(number, pane.end)) {
            slice.add_to(&mut summary, &self.content, with_updates);
        }
        summary
    }

    /// Return the result of a window. Its time is the window's last ns, and the end that it shows is the next one.
    fn result(
        &mut self,
        key: &Key,
        pane: Pane,
        (summary, before): (Option<Summary>, &Before),
        implies: i64,
        out: &mut Out,
    ) -> Option<Item> {
        let mut outages = Vec::new();
        if !self.outages.is_empty() {
            let writers = self.watermarks.sources_of(key).iter().copied();
            outages.extend(self.outages.find(key, writers, pane.start));
        }
        let result = summary?.result(&self.content, (pane.start, pane.end), before, &outages);
        let failed = |fault| {
            out.fail_result(fault, (key.clone(), pane.end));
            self.watermarks
                .lose_result(Cause::DeadLetter, key, (pane.end, pane.end), out);
        };
        let mut item = result.map_err(failed).ok()?;
        let (stage, end) = (
            self.watermarks.stage().to_be_bytes(),
            pane.end.to_be_bytes(),
        );
        let key_bytes = key.as_deref().map_or(&[u8::MAX][..], str::as_bytes);
        (item.time, item.is_provisional) = (pane.end, false);
        item.result = digest(&[&stage, &end, key_bytes]);
        item.origin = self.watermarks.result_origin(key, implies, out);
        if self.shows_bounds {
            let text =
                |part: Option<&str>| part.map_or(Value::None, |part| Value::Str(part.into()));
            let (device, key) = crate::key::split(key.as_deref());
            let (start, end) = (pane.start, pane.end.saturating_add(1));
            let value = std::mem::take(&mut item.value);
            let parts = [
                Value::Int(start),
                Value::Int(end),
                text(key),
                value,
                text(device),
            ];
            item.value = Value::List(parts.into());
        }
        Some(item)
    }

    /// Remove the slices of a key up to a time.
    fn forget(&mut self, number: u64, until: i64) {
        let range = (number, i64::MIN)..=(number, until);
        loop {
            let Some((place, _)) = self.slices.range(range.clone()).next() else {
                return;
            };
            self.remove_slice(place);
        }
    }

    fn remove_slice(&mut self, place: Place) {
        if let Some(slice) = self.slices.remove(&place) {
            self.items -= &slice.held();
            for item in slice.updates.iter() {
                self.updates.remove(&item.result);
            }
        }
    }
}

/// Drop an item, and pass it to the side output. A provisional one is followed by its final update, which counts.
fn reject(mut item: Item, reason: DropReason, out: &mut Out) {
    if !item.is_provisional {
        out.drop(reason, &item);
        item.origin.make_implicit();
        out.side(0, item.made());
    }
}

impl<S: Shape + 'static> Operator for Windowed<S> {
    fn traits(&self) -> Traits {
        let (gap, has_meters) = (self.shape.gap() + 1, self.content.has_meters());
        let (keeps, updates) = match self.shape.frame().map(Frame::longest) {
            Some(ns) => (Keeps::Window { ns, has_meters }, Updates::Replace),
            None => (Keeps::Session { gap }, Updates::Combine),
        };
        Traits {
            ports: self.watermarks.clock.port_names(),
            reach: self.reach(),
            sides: &["late"],
            updates,
            dating: self.watermarks.clock.dating(),
            collects: true,
            timed: true,
            added_tables: 1 + usize::from(self.content.holds_values()),
            ..Traits::on_event_time(keeps, Values::Aggregated)
        }
    }

    fn connect_side(&mut self) {
        self.watermarks.clock.has_late_route = true;
    }

    fn lead(&mut self, lead: Lead) {
        self.watermarks.lead(lead);
        self.is_provisional = lead.takes_provisional && self.shape.frame().is_some();
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.watermarks.clock.beat_of(port)
    }

    fn seal(&mut self, scope: &Scope, out: &Out) -> Option<FinalTimes> {
        Some(self.watermarks.seal(scope, out))
    }

    fn cut_windows(&mut self, cuts: &Cuts) -> Option<Cuts> {
        Some(self.set_cuts(cuts.clone()))
    }

    fn accept_gaps(&mut self, until: i64) {
        self.watermarks.state.accepted_until = until;
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        if self.has_unfinished_work() {
            return self.defer(port, Input::Item(item), out);
        }
        self.take_item(port, item, out);
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        if self.has_unfinished_work() {
            return self.defer(port, Input::Progress(progress), out);
        }
        self.take_progress(port, progress, out);
    }

    fn on_chunk(&mut self, port: usize, chunk: Chunk, out: &mut Out) -> Ran {
        if self.has_unfinished_work() {
            return Ran::Alone(chunk.len(), chunk);
        }
        self.take_rows(port, chunk, out)
    }

    fn deadline(&self) -> Option<i64> {
        if self.has_unfinished_work() {
            return Some(i64::MIN + 1);
        }
        let first = self.timers.first().map(|(at, _)| *at);
        first.map(|at| at.saturating_sub(self.state.offset).max(i64::MIN + 1))
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        if self.has_unfinished_work() {
            return self.proceed(now, out);
        }
        self.show_overdue(now, out);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        without_pause(out, |out| self.proceed(now, out));
        self.end(now, out);
    }

    fn resume(&mut self, now: i64) {
        self.resume_updates(now);
    }

    fn busy(&self) -> bool {
        self.has_unfinished_work()
    }

    fn is_paused(&self) -> bool {
        self.has_unfinished_work()
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        if self.has_unfinished_work() {
            return false;
        }
        let has_shed = self.watermarks.shed(self.slices.len(), out) || self.shed_oldest(out);
        self.sweep(out.now, out);
        has_shed
    }

    fn rows(&self) -> usize {
        self.slices.len() + self.watermarks.rows()
    }

    fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        self.watermarks.waiting_for(now)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let mut gauges = vec![
            ("partitions", self.keys.len() as u64),
            ("items", self.items.total() as u64),
            ("late", self.state.late),
            ("ahead", self.state.ahead),
            ("evicted", self.keys.evicted()),
        ];
        gauges.extend(self.watermarks.gauge());
        gauges
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let mut tables =
            (self.watermarks).with_tables([&mut self.keys, &mut self.slices, &mut self.updates]);
        tables.extend(self.content.holds_values().then_some(self.outages.table()));
        tables.push(&mut self.deferred);
        tables
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save_extended(&(&self.state, &self.watermarks.state), self.pause.as_ref())
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let ((state, watermarks), pause): ((State, watermark::State), _) = load_extended(state)?;
        (self.state, self.pause) = (state, pause);
        self.watermarks.load(watermarks);
        self.items = self.slices.range(..).map(|(_, slice)| slice.held()).sum();
        let timers = self.keys.iter();
        let timers = timers.map(|(key, entry)| (entry.state.provisional.timer, key.clone()));
        self.timers = timers.filter(|(at, _)| *at != NOTHING).collect();
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        (self.at_savepoint, self.swept) = ((self.state, self.pause.clone()), 0);
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.keys.roll_back_with(|undone, entry| {
            let timer = (entry.state.provisional.timer, entry.key.clone());
            if undone == Undone::Leaves {
                self.timers.remove(&timer);
            } else if timer.0 != NOTHING {
                self.timers.insert(timer);
            }
        });
        self.slices.roll_back_with(|undone, _, slice| match undone {
            Undone::Leaves => self.items -= &slice.held(),
            Undone::Returns => self.items += &slice.held(),
        });
        self.updates.roll_back();
        self.outages.table().roll_back();
        self.watermarks.roll_back();
        self.deferred.roll_back();
        (self.state, self.pause) = self.at_savepoint.clone();
        Ok(())
    }
}
