//! Watermarks: how far event time has advanced. A watermark `w` promises that no more items at or before `w` will
//! arrive.
//!
//! Each origin has a watermark (`origins.rs`). That of a key is the minimum of the origins that have written it
//! (`keys.rs`). A stage says at which watermark each key is due, and takes the keys that have become due. Afterwards it
//! passes the progress on to the later stages (`passing.rs`).
//!
//! Origins belong to writers (`writers.rs`), whose clocks can fire timers early (`early.rs`), and whose gaps taint results
//! (`coverage.rs`). A writer counts from before its first event (`declared.rs`). `lagging.rs` limits the wait for a slow origin.
//! `own_keys.rs` has the keys that an origin can leave. `finality.rs` tells a repair what is final, and what has changed since.
//!
//! Invariants
//! - No clock decides what is late or final. Only the items, the progress reports and their times of storage do.
//! - The work for an item does not grow with the number of origins or keys, but for the depth of a few trees.
//! - A stage takes all keys that are due before it passes progress on, and before it takes the next item.
//!
//! The watermark of an origin is one nanosecond before its latest time, less the out-of-orderness. Otherwise the
//! first of several events with equal times would make the others late.

mod clock;
mod coverage;
mod declared;
mod early;
mod few;
mod finality;
mod keys;
mod lagging;
mod origins;
mod own_keys;
mod passing;
mod resets;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

pub use self::clock::{Beat, TimeSettings};
pub(super) use self::clock::{Clock, PASS_STEP_MAX, SECOND};
use self::coverage::Widen;
use self::keys::{KeyTime, READY};
use self::origins::OriginTime;
pub(super) use self::origins::WAIT_MAX;
pub use self::origins::Waiting;
pub(super) use self::passing::Pending;
use self::writers::{Writer, WriterTime};
use super::ahead::Fits;
use super::gaps::Gaps;
use super::invalid::LateSignal;
use super::keyed::{Key, Keyed, Undone, keys_default};
use super::producers::ProducerFault;
use super::sorted::Sorted;
use super::wall_clock_monitor::WallClockMonitor;
use super::{Item, Out, Table};
use crate::event::Tag;
use crate::gap::Cause;
use crate::origin::{
    AHEAD, BOUNDED, BY_DEVICE, BY_KEY, DERIVED, EXPLICIT, NONE, OriginId, SHARED, STAND_IN,
    WriterId,
};
use crate::progress::{MaxAge, News, Progress, SKEW_MAX};

/// Stands for no time at which something is due.
pub(super) const NOTHING: i64 = i64::MAX;
/// Stands for no watermark.
pub(super) const UNKNOWN: i64 = i64::MIN;
/// Maximum number of inputs. The numbers below it stand for all origins of an input, and the others for one origin.
const PORTS: u64 = 2;

/// All origins of an input together.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Input {
    /// The minimum of the origins that count. It never goes back.
    watermark: i64,
    /// Whether that is kept up to date, because a key or a later stage depends on it.
    is_used: bool,
    /// The watermark of its most advanced origin.
    newest: i64,
    /// Whether it has had an origin, or has been waited for.
    has_begun: bool,
}

/// The state that is not in tables.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct State {
    inputs: [Input; PORTS as usize],
    next_number: u64,
    /// No origin expires before this time of storage.
    expires_at: i64,
    /// If the minimum of all origins is passed on: the last time of it that was.
    merged_told: Option<i64>,
    day: WallClockMonitor,
    /// No `News::WrittenBefore` applies from this time of storage on.
    limits_end_at: i64,
    /// The longest wait of any writer that is not retired, ns.
    pub(super) wait_max: i64,
    /// Up to this time, the later stages know which results may be missing within `Clock::horizon` of a gap.
    extended_until: i64,
    /// The gaps that end at or before this time are accepted.
    pub(super) accepted_until: i64,
    /// Whether it has had a key that any origin may write.
    pub(super) has_shared_keys: bool,
    /// Whether a key has been due in an open gap.
    has_given_up: bool,
    /// Whether a gap ends with the next event of its writer.
    has_unfinished_gaps: bool,
}

impl Default for State {
    fn default() -> Self {
        let input = Input {
            watermark: UNKNOWN,
            is_used: false,
            newest: UNKNOWN,
            has_begun: false,
        };
        Self {
            inputs: [input; PORTS as usize],
            next_number: PORTS,
            expires_at: NOTHING,
            merged_told: None,
            limits_end_at: UNKNOWN,
            day: WallClockMonitor::default(),
            wait_max: WAIT_MAX,
            has_shared_keys: false,
            has_given_up: false,
            extended_until: UNKNOWN,
            accepted_until: UNKNOWN,
            has_unfinished_gaps: false,
        }
    }
}

/// An item whose origins are registered, and whose time has not advanced them yet.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrival {
    /// The number of its origin. 0 if it has none.
    pub(super) origin: u64,
    /// The origin that its time advances.
    advances: Option<u64>,
    /// Its event time.
    time: i64,
    /// Whether that was already ahead where it was first stored.
    is_ahead: bool,
    /// If its time must not fire the timers of other keys sooner than its writer's clock would: that clock. Otherwise 0.
    writer_clock: i64,
    /// The watermark by which it is late: that of its own origin, or of all origins if its key is shared.
    pub(super) watermark: i64,
    /// That of its own origin in any case.
    pub(super) own_watermark: i64,
    /// The results of its key up to this time are final.
    pub(super) floor: i64,
}

/// What the results of a stage are computed from.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Results {
    OfItems,
    /// Windows on event time.
    OfWindows,
}

/// The watermarks of a stage.
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub(super) struct Watermarks {
    pub(super) clock: Clock,
    pub(super) state: State,
    at_savepoint: State,
    origins: Sorted<u64, OriginTime>,
    keys: Keyed<KeyTime>,
    writers: Sorted<Writer, WriterTime>,
    gaps: Gaps,
    /// The gaps of whole producers, for their writers that are not known yet.
    producer_gaps: Gaps,
    /// What `after_watermark` has returned at the present time of storage.
    gap_starts: BTreeMap<Writer, i64>,
    pub(super) widen: Widen,
    pub(super) results: Results,
    /// The keys that may be due early, by writer and the time of its clock.
    early: BTreeSet<(WriterId, i64, Key)>,
    /// The present `News::Clock`, unless it advances a watermark.
    clock_report: Option<(WriterId, i64, MaxAge)>,
    /// The origin, the time and a number of each item that the stage holds although its origin has advanced. Each is also
    /// listed under the origin 0.
    holds: BTreeSet<(u64, i64, u64)>,
    /// Whether `TICK` may have to be passed on.
    has_tick: bool,
    /// The present time of storage.
    now: i64,
    /// The number of each origin, by input.
    numbers: BTreeMap<(usize, OriginId), u64>,
    /// The input, the route and the number of each declared origin.
    declared: BTreeSet<(usize, Tag, u64)>,
    /// False if none of them has advanced or ended since `release_held`.
    may_release: bool,
    /// The last result of a lookup in `numbers`.
    last: Option<(usize, OriginId, u64)>,
    /// For each input, the origins that count, by a watermark that each has had.
    slowest: [BTreeSet<(i64, u64)>; PORTS as usize],
    /// The keys that have something due, by the origin that each waits for, or `READY`.
    waiting: BTreeSet<(u64, i64, Key)>,
    /// False if no key is `READY`.
    has_ready: bool,
    /// The time of storage that has made the `READY` keys due. It may also apply to what is due next for them.
    followed: Option<i64>,
    /// The origins whose progress has to be passed on.
    untold: Vec<u64>,
    /// The origins of results whose end has to be passed on, by number. The results that they held back still name them.
    ended: BTreeMap<u64, OriginId>,
    /// The key that the present input has given a writer, which is already past results of the key's ended writers. The
    /// later stages know that writer's time, so these results have the merged origin.
    adopted: Option<Key>,
    /// The beat of the later stages, if there are any.
    lead: Option<Beat>,
    /// Tells the origins of the results from those of other stages. 0 if the items keep their origins.
    stage: u64,
    pub(super) signal: LateSignal,
    /// See `Lead::has_own_keys`.
    pub(super) has_own_keys: bool,
    /// No key that follows the most advanced origin is due earlier.
    followers_due: i64,
}

impl Watermarks {
    pub(super) fn new(clock: Clock) -> Self {
        Self {
            clock,
            state: State::default(),
            at_savepoint: State::default(),
            origins: Sorted::default(),
            keys: Keyed::new(keys_default()),
            writers: Sorted::default(),
            gaps: Gaps::default(),
            producer_gaps: Gaps::default(),
            gap_starts: BTreeMap::new(),
            widen: Box::new(|since, until| (since, until)),
            results: Results::OfItems,
            early: BTreeSet::new(),
            clock_report: None,
            holds: BTreeSet::new(),
            has_tick: false,
            now: 0,
            numbers: BTreeMap::new(),
            declared: BTreeSet::new(),
            may_release: false,
            last: None,
            slowest: Default::default(),
            waiting: BTreeSet::new(),
            has_ready: false,
            followed: None,
            untold: Vec::new(),
            ended: BTreeMap::new(),
            adopted: None,
            lead: None,
            stage: 0,
            signal: LateSignal::default(),
            has_own_keys: false,
            followers_due: NOTHING,
        }
    }

    /// Register the origins of an item as writers of a key. None if its time is further ahead than `ahead_max` allows.
    pub(super) fn arrive(
        &mut self,
        port: usize,
        key: &Key,
        item: &Item,
        time: i64,
        out: &mut Out,
    ) -> Option<Arrival> {
        let is_shared = item.origin.has(SHARED) || self.clock.watermark;
        let port = if self.clock.watermark { 0 } else { port };
        let (mut arrival, own) = self.register(port, item, time, out)?;
        let has_writers = own.is_some() && !is_shared;
        if let Some(own) = own.filter(|_| has_writers && !item.origin.has(STAND_IN)) {
            arrival.floor = self.add_writer(key, own, out);
        }
        if let (Some(others), Some(_), false) =
            (&item.origin.others, own, self.clock.has_own_time())
        {
            for id in others.iter() {
                let number = self.number_of(port, *id, item.origin.epoch, out);
                if has_writers {
                    self.add_writer(key, number, out);
                }
                arrival.watermark = arrival.watermark.min(self.watermark_of(number));
            }
        }
        if time <= arrival.watermark
            && self.clock.waits_for_unread
            && !self.clock.has_late_route
            && let Some(unread) = self.unread_of(port, item.origin.id.route)
        {
            // In a replay, the results have waited for this item, although its origin had passed it.
            let waits_for = |number| {
                (self.keys.get(key)).is_some_and(|entry| entry.state.writers.contains(&number))
            };
            if is_shared || waits_for(unread) || waits_for(port as u64) {
                arrival.watermark = arrival.watermark.min(self.watermark_of(unread));
            }
        }
        if is_shared {
            arrival.floor = self.add_writer(key, port as u64, out);
            arrival.watermark = arrival.watermark.max(self.state.inputs[port].watermark);
        } else if (own.is_none() || item.origin.has(STAND_IN))
            && let Some(entry) = self.keys.get(key)
        {
            arrival.floor = entry.state.floor;
        }
        Some(arrival)
    }

    /// Register the origin of an item, and return its number, too. None as in `arrive`.
    #[inline]
    fn register(
        &mut self,
        port: usize,
        item: &Item,
        time: i64,
        out: &mut Out,
    ) -> Option<(Arrival, Option<u64>)> {
        self.set_time(out);
        let (origin, has_own_time) = (&item.origin, self.clock.has_own_time());
        let mut arrival = Arrival {
            origin: 0,
            advances: None,
            time,
            is_ahead: origin.has(AHEAD) && !has_own_time,
            writer_clock: 0,
            watermark: UNKNOWN,
            own_watermark: UNKNOWN,
            floor: UNKNOWN,
        };
        if self.clock.watermark || origin.has(NONE) {
            self.expire(out);
        }
        if self.clock.watermark {
            let fits = self.clock.ahead_max.is_none_or(|max| {
                let all = self.state.inputs[0].watermark.max(out.arrival());
                time <= all.saturating_add(max)
            });
            return fits.then_some((arrival, None));
        }
        if origin.has(NONE) {
            return Some((arrival, None));
        }
        let id = if has_own_time {
            origin.retimed(item.key.as_deref())
        } else {
            origin.counted()
        };
        let number = self.meet(port, id, origin.epoch, out);
        if self.state.has_unfinished_gaps {
            self.finish_gaps(id.writer(), time, out);
        }
        let known = self.origins.get_mut(&number)?;
        known.is_derived |= origin.has(DERIVED);
        if origin.has(BY_KEY | BY_DEVICE) && !origin.has(BOUNDED | SHARED) && known.key.is_none() {
            known.key.clone_from(&item.key);
        }
        if origin.has(SHARED) {
            known.written |= own_keys::key_bit(&item.key);
        }
        known.published = match origin.published {
            0 if has_own_time && !id.is_local() => item.time,
            _ if origin.has(BOUNDED) && !has_own_time => 0,
            published => published,
        };
        if known.published != 0 && !has_own_time && !known.is_derived {
            // A backlog is older than the events that follow it, so the maximum decays.
            let age = known.published.saturating_sub(time);
            known.age = Some(age.max(known.age.map_or(0, |age| age - age / 16)));
        }
        if self.clock.fires_early
            && !(known.is_derived || origin.has(BY_KEY))
            && crate::key::split(item.key.as_deref()).1.is_some()
        {
            arrival.writer_clock = known.published;
        }
        arrival.origin = number;
        (arrival.watermark, arrival.own_watermark) = (known.watermark, known.watermark);
        let fits = match self.clock.ahead_max {
            // The result of an open window has the time of its end.
            Some(max) if !item.is_provisional => known.ahead.judge(max, time, out.arrival()),
            _ => Fits::Yes,
        };
        if fits == Fits::No && !origin.id.is_local() {
            out.blame(item, ProducerFault::Ahead);
        }
        let is_implicit = if has_own_time {
            out.batch.is_none()
        } else {
            !origin.has(EXPLICIT | BOUNDED)
        };
        let is_implicit = is_implicit && !item.is_provisional;
        arrival.advances = (is_implicit && fits == Fits::Yes).then_some(number);
        (fits != Fits::No).then_some((arrival, Some(number)))
    }

    #[inline]
    fn set_time(&mut self, out: &Out) {
        if std::mem::replace(&mut self.now, out.storage_time()) != self.now
            && !self.gap_starts.is_empty()
        {
            self.gap_starts.clear();
        }
    }

    /// Return the number of an origin that has sent an item. Its writer is heard before any is given up.
    #[inline]
    fn meet(&mut self, port: usize, id: OriginId, epoch: u16, out: &mut Out) -> u64 {
        let number = self.number_of(port, id, epoch, out);
        self.hear_origin(number, out);
        if self.now < self.state.expires_at {
            return number;
        }
        self.expire(out);
        self.number_of(port, id, epoch, out)
    }

    /// Let the time of an item advance its origin. The stage has taken the item.
    #[inline]
    pub(super) fn advance(&mut self, arrival: &Arrival, out: &mut Out) {
        match arrival.advances {
            Some(number) => self.reach(number, arrival.time, Some(arrival), out),
            None => self.follow_storage(out),
        }
        self.release_held(out);
    }

    /// Like `advance`, for a later item of the same origin, if `is_steady` holds for its time.
    pub(super) fn advance_to(&mut self, arrival: &Arrival, time: i64, out: &mut Out) {
        self.advance(&Arrival { time, ..*arrival }, out);
    }

    /// Whether the items of the same origin and key as this one, up to a time, change nothing but the origin's time.
    pub(super) fn is_steady(&self, item: &Item, until: i64, out: &Out) -> bool {
        let is_credible = until <= out.arrival().saturating_add(SKEW_MAX)
            || (item.origin.id.is_local() && !out.is_durable());
        (self.clock.watermark
            || (is_credible && item.origin.flags == 0 && item.origin.published == 0))
            && out.storage_time() < self.state.expires_at
    }

    /// Return the first time after the watermark of an item's origin at which that origin may make something happen.
    pub(super) fn next_step(&self, arrival: &Arrival) -> i64 {
        let known = arrival.advances.and_then(|own| self.origins.get(&own));
        known.map_or(NOTHING, |known| {
            let beat = self.clock.beat.after(known.watermark);
            let told = self.lead.map(|_| self.next_told(known.told));
            let merged = self.merged_told().map(|told| self.next_told(told));
            let steps = [told, merged].into_iter().flatten();
            let steps = steps.filter(|step| *step > known.watermark);
            steps.fold(beat, i64::min).saturating_add(self.clock.behind)
        })
    }

    /// Take an event of the port for watermarks.
    pub(super) fn take_watermark(&mut self, item: &Item, out: &mut Out) {
        if out.batch.is_some() {
            return;
        }
        self.set_time(out);
        let number = self.meet(0, item.origin.id, 0, out);
        self.use_input(0);
        let time = clock::whole(&item.value).unwrap_or(item.time);
        self.reach(number, time, None, out);
    }

    /// Take the progress of an input.
    pub(super) fn take_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        self.set_time(out);
        let writer = (port, progress.origin.writer());
        let Progress {
            origin,
            epoch,
            news,
        } = progress;
        self.has_tick = origin.name == passing::TICK || matches!(news, News::Retired(_));
        match news {
            News::GapsEnd(time) => return self.take_gaps_end(writer.1, time, out),
            News::Outage(outage) => return self.pass_outage(writer.1, outage, out),
            News::Retired(time) if self.clock.watermark => self.end_all_gaps(writer.1, time, out),
            _ if self.clock.watermark && !matches!(news, News::Gap(_) | News::Reset) => {}
            News::Writes(key, News::LEFT) => self.take_leave(port, origin, &key, out),
            News::Reached { .. } | News::Writes(..) if self.clock.has_own_time() => {}
            News::Reached {
                time,
                is_derived,
                root,
            } => {
                let number = self.number_of(port, origin, epoch, out);
                let (max, arrival) = (self.clock.ahead_max, out.arrival());
                let is_plausible = self.origins.get_mut(&number).is_some_and(|known| {
                    known.is_derived |= is_derived;
                    known.set_root(root);
                    if known.is_merged() {
                        known.renewed_at = origins::minute_of(out.storage_time());
                    }
                    // The time of a report or of a stage jumps ahead after an outage.
                    let is_past = time <= arrival && (is_derived || !origin.is_local());
                    let admits = |max| is_past || known.ahead.admits(max, time, arrival);
                    max.is_none_or(admits)
                });
                self.pass_merged_for(number, out);
                if is_plausible && time != UNKNOWN {
                    self.hear_origin(number, out);
                    self.reach(number, time, None, out);
                }
            }
            News::Writes(key, News::MOVED) if !self.numbers.contains_key(&(port, origin)) => {
                self.add_former_writer(&key, writer.1, out);
            }
            News::Writes(key, after) => {
                let after = if after == News::MOVED { UNKNOWN } else { after };
                let number = self.number_of(port, origin, epoch, out);
                if self.stage == 0 {
                    self.pass_writer(&key, after, number, out);
                }
                // A stage whose items keep their origins may still have keys that wait, for their expiry.
                if self.stage != 0 || self.keys.get(&key).is_some() {
                    self.add_writer(&key, number, out);
                }
            }
            News::Ended => {
                // The earlier stage has reported what is missing, and may never name this writer again.
                self.fill_own_gap(writer, Cause::Offline, out);
                self.end_origin(port, origin);
            }
            News::Expects(producer) => self.expect(port, origin, producer, out),
            News::Complete => self.complete(port, origin, epoch, out),
            News::Reset => self.reset_producer(writer, epoch, out),
            News::Keeps => self.keep_origin(port, origin, epoch),
            News::Gap(gap) => self.take_gap(writer, gap, out),
            News::Unread { since, is_shared } => self.take_unread(writer, since, is_shared, out),
            News::Replayed(since) => {
                let causes = [Cause::Retired, Cause::Offline];
                self.end_gaps(
                    writer.1,
                    since.saturating_sub(1),
                    |gap| causes.contains(&gap.cause),
                    out,
                );
            }
            other => self.take_statement(writer, other, out),
        }
        self.expire(out);
        self.release_held(out);
        self.follow_storage(out);
    }

    /// Whether this is the first item dated by a clock that was set back. The stage must then close everything, and call
    /// `reset`. A durable input has no such clock.
    pub(super) fn begins_anew(&mut self, item: &Item, time: i64, out: &Out) -> bool {
        let newest = self.state.inputs.iter().map(|input| input.newest).max();
        let behind = self.clock.behind;
        let latest = || newest.map(|newest| newest.saturating_add(behind));
        !self.clock.watermark
            && !out.is_durable()
            && (self.state.day).begins_anew(time, latest, item.ingest, out.wall(item.ingest))
    }

    /// Whether the wall clock was set back. Items must then be checked one by one.
    pub(super) fn is_set_back(&mut self, now: i64, out: &Out) -> bool {
        !self.clock.watermark && !out.is_durable() && self.state.day.step(now, out.wall(now)) > 0
    }

    /// Forget all origins and keys, because event time starts again.
    pub(super) fn reset(&mut self) {
        self.origins.clear();
        self.keys.clear();
        self.writers.clear();
        self.gaps.clear();
        self.producer_gaps.clear();
        self.state = State {
            day: std::mem::take(&mut self.state.day),
            ..State::default()
        };
        self.index();
    }

    /// Return the minimum of all origins as a metric for listings.
    pub(super) fn gauge(&self) -> Option<(&'static str, u64)> {
        let counting = self.origins.range(..).map(|(_, known)| known);
        let counting = counting.filter(|known| known.indexed.is_some());
        let least = counting.map(|known| known.watermark).min()?;
        Some(("watermark", u64::try_from(least).ok()?))
    }

    /// The number of rows in its tables.
    pub(super) fn rows(&self) -> usize {
        self.origins.len().max(self.writers.len()) + self.keys.len()
    }

    /// See `Operator::tables`.
    pub(super) fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![
            &mut self.origins,
            &mut self.keys,
            &mut self.writers,
            &mut self.gaps,
            &mut self.producer_gaps,
        ]
    }

    /// Return its tables, and those of its stage.
    pub(super) fn with_tables<'a, const N: usize>(
        &'a mut self,
        others: [&'a mut dyn Table; N],
    ) -> Vec<&'a mut dyn Table> {
        self.tables().into_iter().chain(others).collect()
    }

    /// Restore the state, after the tables.
    pub(super) fn load(&mut self, state: State) {
        self.state = state;
        self.index();
    }

    fn index(&mut self) {
        self.numbers.clear();
        self.declared.clear();
        self.slowest = Default::default();
        self.waiting.clear();
        self.untold.clear();
        self.ended.clear();
        self.adopted = None;
        self.last = None;
        for (number, known) in self.origins.range(..) {
            self.numbers.insert((known.port, known.id), number);
            self.declared.extend(known.declared_place(number));
            self.may_release |= known.paused.is_some();
            self.slowest[known.port].extend(known.indexed.map(|time| (time, number)));
        }
        let due = self.keys.iter().map(|(key, entry)| entry.state.place(key));
        self.waiting.extend(due.flatten());
        (self.has_ready, self.followers_due) = (true, UNKNOWN);
        let early = self.keys.iter().map(|(key, it)| it.state.early_place(key));
        self.early = early.flatten().collect();
        self.holds.clear();
    }

    /// See `Operator::savepoint`. The caller begins those of the tables.
    pub(super) fn savepoint(&mut self) {
        self.at_savepoint.clone_from(&self.state);
    }

    /// See `Operator::roll_back`.
    pub(super) fn roll_back(&mut self) {
        self.origins.roll_back_with(|undone, number, known| {
            let (name, slowest) = ((known.port, known.id), &mut self.slowest[known.port]);
            if undone == Undone::Returns {
                self.numbers.insert(name, number);
                self.declared.extend(known.declared_place(number));
                self.may_release |= known.paused.is_some();
                slowest.extend(known.indexed.map(|time| (time, number)));
                return;
            }
            if self.numbers.get(&name) == Some(&number) {
                self.numbers.remove(&name);
            }
            (known.declared_place(number)).map(|place| self.declared.remove(&place));
            known.indexed.map(|time| slowest.remove(&(time, number)));
        });
        self.keys.roll_back_with(|undone, entry| {
            match (undone, entry.state.place(&entry.key)) {
                (Undone::Leaves, Some(place)) => self.waiting.remove(&place),
                (Undone::Returns, Some(place)) => self.waiting.insert(place),
                (_, None) => false,
            };
            match (undone, entry.state.early_place(&entry.key)) {
                (Undone::Leaves, Some(place)) => self.early.remove(&place),
                (Undone::Returns, Some(place)) => self.early.insert(place),
                (_, None) => false,
            };
        });
        self.writers.roll_back();
        self.gaps.roll_back();
        self.producer_gaps.roll_back();
        self.gap_starts.clear();
        self.clock_report = None;
        self.state.clone_from(&self.at_savepoint);
        self.untold.clear();
        self.ended.clear();
        self.adopted = None;
        self.last = None;
        self.has_ready = self.first_waiting(READY).is_some();
        self.followers_due = UNKNOWN;
    }
}
