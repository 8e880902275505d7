//! Watermarks: how far event time has advanced. A watermark `w` promises that no more items at or before `w` will
//! arrive. It only goes back if the clock that dates the items was set back, or was ahead (`future.rs`).
//!
//! The slowest source determines the watermark. A producer with a name keeps its place when it restarts. A producer
//! without a name looks like a new one after a restart. So if a new nameless producer is ahead of an older one on the
//! same route, the older one may be its previous run. It then no longer holds the watermark back, until it sends
//! another item.
//!
//! A source whose time has not advanced for `idle` no longer holds the watermark back. Without that setting it is
//! `IDLE_DEFAULT`, and only the time counts in which some source sends: after an outage, all inputs have time to catch
//! up. `lag.rs` has the rule for a source whose time advances too slowly, and `hold.rs` limits the total wait.
//!
//! Behind a join or a window, the sources are different: see `upstream.rs`.

mod arrival;
mod future;
mod hold;
mod lag;
mod progress;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use serde::{Deserialize, Serialize};

pub use self::arrival::Arrival;
pub(super) use self::future::credible;
use self::hold::Hold;
use self::progress::{Progress, Standing};
use super::ahead::Ahead;
use super::producers::ProducerFault;
use super::wall_clock_monitor::WallClockMonitor;
use super::{BuildError, Item, Out, PROGRESS, Upstream};
use crate::event::{EventId, NAMELESS, Tag};
use crate::expr::{Expr, Fault};
use crate::value::Value;

const SECOND: i64 = 1_000_000_000;
/// Maximum number of tracked sources. Beyond that, the one that was silent for the longest time is removed.
const SOURCES_MAX: usize = 65_536;
/// Beyond this number it is removed if it no longer holds the watermark back, or may be an earlier run of another.
const SOURCES_KEPT: usize = 1024;
/// With more sources than this, the slowest is found with a heap.
const SOURCES_FEW: usize = 16;
/// Not since this graph was created. Steady times are not part of a checkpoint, because a new run has another clock.
const NEVER: i64 = i64::MIN;
/// An input of a join that is behind by more than this, and silent, is not waited for. In ns of event time.
const LAG_MAX: i64 = 60_000_000_000;
/// See the top of the file, ns.
const IDLE_DEFAULT: i64 = 300_000_000_000;
/// A time in which no source sends counts towards `IDLE_DEFAULT` with at most this, ns.
const PAUSE_MAX: i64 = 60_000_000_000;
/// The step of a `Beat` for an operator that may act at any time, ns.
const STEP_DEFAULT: i64 = 1_000_000_000;
/// The one source of all results of an earlier stage.
const RESULTS: EventId = stand_in(0);
/// The source of the watermark that an earlier stage passes on.
const PASSED: EventId = stand_in(1);

/// Return an id for a source that is a stage, and not a producer.
const fn stand_in(number: u8) -> EventId {
    EventId {
        producer: STAGE,
        incarnation: STAGE,
        route: [number; 8],
        seq: 0,
    }
}

/// The producer in the id of a source that is a stage.
const STAGE: Tag = [u8::MAX; 8];

fn never() -> i64 {
    NEVER
}

/// The times at which an operator may have something to do: `offset` plus the multiples of `step`, ns.
#[derive(Clone, Copy, Debug)]
pub struct Beat {
    step: i64,
    offset: i64,
}

impl Beat {
    /// Return the beat of an operator that acts at these times.
    pub(super) fn exactly(step: i64, offset: i64) -> Self {
        Self { step, offset }
    }

    /// Return a beat for an operator that may act at any time, and combines items up to `span` ns apart.
    pub(super) fn within(span: i64) -> Self {
        Self::exactly(span.clamp(1, STEP_DEFAULT), 0)
    }

    /// Return the latest of these times that is not after `time`, and the last ns before the next one.
    pub(super) fn around(self, time: i64) -> (i64, i64) {
        let over = time.saturating_sub(self.offset).rem_euclid(self.step);
        let first = time.saturating_sub(over);
        (first, first.saturating_add(self.step - 1))
    }
}

/// The settings of an operator for event time.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TimeSettings {
    /// Event time as an expression that returns ns. None: the device time.
    #[serde(default)]
    pub time: Option<serde_json::Value>,
    /// Whether watermarks arrive on a port of their own.
    #[serde(default)]
    pub watermark: bool,
    /// Without that port: how much earlier than the latest time an item may be and still be in time, ns.
    #[serde(default)]
    pub out_of_orderness: i64,
    /// How far behind the watermark a result can still be corrected, ns.
    #[serde(default)]
    pub grace: i64,
    /// A source that was silent for this long no longer holds the watermark back, in ns of the steady clock.
    #[serde(default)]
    pub idle: Option<i64>,
    /// An item that is further ahead of the others than this is treated as late, ns.
    #[serde(default)]
    pub ahead_max: Option<i64>,
}

/// An input port, a producer and a route.
type Source = (usize, Tag, Tag);

/// Whether two sources may be the same nameless producer, before and after a restart.
fn may_be_one(a: &Source, b: &Source) -> bool {
    let nameless = |source: &Source| source.1.starts_with(&NAMELESS);
    a.0 == b.0 && a.2 == b.2 && a.1 != b.1 && nameless(a) && nameless(b)
}

/// The watermark of an operator.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Watermark {
    at: Option<i64>,
    /// The sources by name, not by incarnation. The earlier incarnation of a producer sends no more items and must not
    /// hold the watermark back.
    sources: BTreeMap<Source, Progress>,
    /// The minimum time of the active sources.
    #[serde(skip)]
    least: i64,
    /// The active sources by a time that they had, if there are many and none is doubted.
    #[serde(skip)]
    slowest: BinaryHeap<Reverse<(i64, Source)>>,
    /// Until when `least` is valid if no item arrives, on the steady clock.
    #[serde(skip, default = "never")]
    until: i64,
    /// When the first and the last item of any source arrived, on the steady clock.
    #[serde(skip, default = "never")]
    began: i64,
    #[serde(skip, default = "never")]
    heard: i64,
    /// The wall-clock time of the present item or timer.
    #[serde(skip)]
    wall: i64,
    /// Whether it has sources that are peers.
    is_shared: bool,
    /// The number of sources that are not ahead, and the last watermark that was not.
    sound: usize,
    sound_at: Option<i64>,
    /// Whether one of those sources is idle.
    #[serde(skip)]
    is_capped: bool,
    /// When the sources were last reviewed, on the steady clock, and the seconds from then to the last item.
    #[serde(skip, default = "never")]
    reviewed_at: i64,
    since_review_s: Option<i64>,
    /// The routes that held the watermark back at the last review, by port and route.
    holds: BTreeMap<(usize, Tag), Hold>,
    ahead: Ahead,
    day: WallClockMonitor,
}

impl Default for Watermark {
    fn default() -> Self {
        Self {
            at: None,
            sources: BTreeMap::new(),
            least: 0,
            slowest: BinaryHeap::new(),
            until: NEVER,
            began: NEVER,
            heard: NEVER,
            wall: 0,
            is_shared: false,
            sound: 0,
            sound_at: None,
            is_capped: false,
            reviewed_at: NEVER,
            since_review_s: None,
            holds: BTreeMap::new(),
            ahead: Ahead::default(),
            day: WallClockMonitor::default(),
        }
    }
}

/// The compiled settings of an operator for event time.
#[derive(Clone, Debug)]
pub struct Clock {
    time: Option<Expr>,
    /// See `TimeSettings`.
    pub watermark: bool,
    out_of_orderness: i64,
    /// See `TimeSettings`.
    pub grace: i64,
    idle: Option<i64>,
    ahead_max: Option<i64>,
    /// Number of inputs that must have sent an item before there is a watermark.
    ports: usize,
    upstream: Upstream,
    /// With `Upstream::Mixed`: how far a silent route may be behind and still be waited for, ns.
    lag: i64,
    /// The watermarks at which the operator may have something to do.
    pub(super) beat: Beat,
}

impl Clock {
    /// Whether silent sources are ignored after some time. The watermark may then advance without an item.
    pub fn timed(&self) -> bool {
        self.idle.is_some()
    }

    /// Return the settings with a watermark that needs items of this many inputs.
    #[must_use]
    pub fn of_ports(mut self, ports: usize) -> Self {
        self.ports = ports;
        self
    }

    /// Return the settings for an operator that combines items up to `span` ns apart. Behind a join, it waits no longer
    /// than that for a silent input.
    #[must_use]
    pub fn spanning(mut self, span: i64) -> Self {
        self.lag = span.min(LAG_MAX);
        self.beat = Beat::within(span);
        self
    }

    /// See `Operator::beat_of`.
    pub fn beat_of(&self, port: usize) -> Option<Beat> {
        let has_sources = port < self.ports && (port > 0 || self.upstream == Upstream::Events);
        let offset = self.beat.offset.saturating_add(self.behind());
        let beat = Beat::exactly(self.beat.step, offset);
        (has_sources && !self.watermark && self.time.is_none()).then_some(beat)
    }

    /// Return for how long a silent source holds the watermark back, ns.
    fn patience(&self) -> i64 {
        self.idle.unwrap_or(IDLE_DEFAULT)
    }

    /// Whether two sources may have different clocks: they have different producers, or are two routes of a fleet.
    fn are_peers(&self, a: &Source, b: &Source) -> bool {
        let in_fleet = a.0 == b.0 && a.2 != b.2 && (a.0 > 0 || self.upstream == Upstream::Events);
        let are_nameless = a.1.starts_with(&NAMELESS) && b.1.starts_with(&NAMELESS);
        a.1 != STAGE && b.1 != STAGE && (in_fleet || (a.1 != b.1 && !are_nameless))
    }

    /// See `Operator::follow`.
    pub fn follow(&mut self, upstream: Upstream) -> bool {
        self.upstream = match upstream {
            _ if self.watermark => Upstream::Events,
            // That watermark is about other times.
            Upstream::Watermark(_) if self.time.is_some() => Upstream::Results,
            _ => upstream,
        };
        matches!(self.upstream, Upstream::Watermark(_))
    }

    /// Return the source that an item on the first port advances. None if its time does not move the watermark.
    pub fn source_of(&self, id: EventId) -> Option<EventId> {
        match self.upstream {
            _ if self.watermark => None,
            Upstream::Events | Upstream::Mixed => Some(id),
            Upstream::Results => Some(RESULTS),
            // With `idle`, the results take over when the watermark of the earlier stage stands still.
            Upstream::Watermark(_) => self.idle.map(|_| RESULTS),
        }
    }

    /// Compile the settings.
    pub fn compile(settings: &TimeSettings) -> Result<Self, BuildError> {
        let below = |given: Option<i64>, least: i64| given.is_some_and(|ns| ns < least);
        if settings.out_of_orderness < 0
            || settings.grace < 0
            || below(settings.idle, 1)
            || below(settings.ahead_max, 0)
        {
            return Err(BuildError(
                "out_of_orderness, grace and ahead_max cannot be negative, and idle must be above 0".into(),
            ));
        }
        Ok(Self {
            time: settings.time.as_ref().map(Expr::compile).transpose()?,
            watermark: settings.watermark,
            out_of_orderness: settings.out_of_orderness,
            grace: settings.grace,
            idle: settings.idle,
            ahead_max: settings.ahead_max,
            ports: 1,
            upstream: Upstream::Events,
            lag: LAG_MAX,
            beat: Beat::within(STEP_DEFAULT),
        })
    }

    /// Return how far the watermark stays behind the latest time, ns. A watermark from a route is used as it is. A
    /// computed watermark must be 1 ns before the earliest item that `out_of_orderness` still allows,
    /// because it excludes items at its own time.
    fn behind(&self) -> i64 {
        if self.watermark {
            0
        } else {
            self.out_of_orderness.saturating_add(1)
        }
    }

    /// Whether the event time is the device time, without a limit for times in the future.
    pub fn is_plain(&self) -> bool {
        self.time.is_none() && self.ahead_max.is_none()
    }

    /// Return the event time of an item.
    pub fn time_of(&self, item: &Item) -> Result<i64, Fault> {
        let Some(expr) = &self.time else {
            return Ok(item.time);
        };
        whole(&expr.eval(item)?).ok_or("the event time is not a number of ns")
    }
}

/// Convert a value to ns. An int must not become a float: floats have 53 bits, but a current time needs 61.
fn whole(value: &Value) -> Option<i64> {
    if let Value::Int(ns) = value {
        return Some(*ns);
    }
    #[allow(clippy::cast_precision_loss, reason = "a bound")]
    let fits = |number: &f64| number.is_finite() && number.abs() < i64::MAX as f64;
    value.number().filter(fits).map(|number| number as i64)
}

impl Watermark {
    /// Return the watermark, if there is one yet.
    pub fn at(&self) -> Option<i64> {
        self.at
    }

    /// Return the watermark as a metric for listings.
    pub(super) fn gauge(&self) -> Option<(&'static str, u64)> {
        Some(("watermark", u64::try_from(self.at?).ok()?))
    }

    /// Return the time up to which windows are closed and no longer corrected. None if no window is closed.
    pub fn closed(&self, clock: &Clock) -> Option<i64> {
        self.at.map(|at| at.saturating_sub(clock.grace))
    }

    /// Whether this is the first item dated by a clock that was set back. The watermark has then started again, and the
    /// operator must do the same.
    pub(super) fn begins_anew(&mut self, clock: &Clock, time: i64, now: i64, wall: i64) -> bool {
        let sources = &self.sources;
        let latest = || sources.values().map(|source| source.time).max();
        if clock.watermark || !self.day.begins_anew(time, latest, now, wall) {
            return false;
        }
        let day = std::mem::take(&mut self.day);
        *self = Self {
            day,
            ..Self::default()
        };
        true
    }

    /// Whether the wall clock was set back. Items must then be checked one by one.
    pub(super) fn is_set_back(&mut self, clock: &Clock, now: i64, wall: i64) -> bool {
        !clock.watermark && self.day.step(now, wall) > 0
    }

    /// Record that a source has reached a time. Returns whether the watermark advanced.
    pub fn advance(&mut self, clock: &Clock, arrival: &Arrival, out: &mut Out) -> bool {
        let Some(id) = &arrival.source else {
            return false;
        };
        let (now, idle) = (arrival.now, clock.patience());
        self.wall = arrival.wall;
        self.discount_pause(clock, now);
        let is_suspect = arrival.time > arrival.wall && self.has_sound_peer(clock, arrival);
        if is_suspect && arrival.is_ahead() {
            arrival.blame(ProducerFault::Ahead, out);
        }
        // Whether the active sources may have changed, and whether the least of their times may have.
        let (mut changed, mut was_slowest) = (true, false);
        if let Some(source) = self.sources.get_mut(&arrival.key()) {
            source.resume(now);
            // Only the slowest source, or one that was ignored, can change the minimum.
            let was_idle = source.is_idle(idle, now);
            was_slowest = !was_idle && source.time <= self.least;
            changed = source.record(id.incarnation, arrival, self.at);
            let is_idle = source.is_idle(idle, now);
            changed |= was_idle != is_idle;
            if is_idle && self.is_shared && !arrival.is_ahead() {
                arrival.blame(ProducerFault::Behind, out);
            }
        } else {
            self.add_source(clock, id.incarnation, arrival);
        }
        changed |= self.review(clock, now);
        self.report_hold(arrival, out);
        if arrival.port == 0 && clock.upstream == Upstream::Mixed {
            let time = if is_suspect {
                credible(arrival.time, arrival.wall)
            } else {
                Some(arrival.time)
            };
            changed |=
                time.is_some_and(|time| self.overtake(id.route, time.saturating_sub(clock.lag)));
        }
        if changed || self.until <= now || (was_slowest && self.slowest.is_empty()) {
            return self.settle(clock, now, arrival.wall);
        }
        was_slowest && self.follow_slowest(clock)
    }

    fn add_source(&mut self, clock: &Clock, incarnation: Tag, arrival: &Arrival) {
        let key = arrival.key();
        self.make_room(&key, arrival.now.saturating_sub(clock.patience()));
        for (other, source) in &mut self.sources {
            self.is_shared |= clock.are_peers(&key, other);
            if may_be_one(&key, other) && source.standing != Standing::LeftBehind {
                source.standing = Standing::Doubted;
            }
        }
        self.sources
            .insert(key, Progress::new(incarnation, arrival));
    }

    /// Find the least time of the active sources again. Returns whether the watermark advanced.
    fn follow_slowest(&mut self, clock: &Clock) -> bool {
        while let Some(mut first) = self.slowest.peek_mut() {
            let Reverse((time, key)) = *first;
            self.least = self.sources.get(&key).map_or(time, |source| source.time);
            if self.least == time {
                break;
            }
            *first = Reverse((self.least, key));
        }
        self.rise(clock)
    }

    /// Move the watermark behind `least`. Returns whether it advanced.
    fn rise(&mut self, clock: &Clock) -> bool {
        let credible = credible(self.least, self.wall);
        let least = if self.is_capped {
            credible
        } else {
            Some(self.least)
        };
        let next = least.map(|least| least.saturating_sub(clock.behind()));
        if credible.is_some() {
            self.sound_at = self.sound_at.max(next);
        }
        let moved = next > self.at;
        self.at = self.at.max(next);
        moved
    }

    /// Return by how much the time since the last item exceeds what counts of it, ns.
    fn pause(&self, clock: &Clock, now: i64) -> i64 {
        if clock.idle.is_some() || self.heard == NEVER {
            return 0;
        }
        now.saturating_sub(self.heard).saturating_sub(PAUSE_MAX)
    }

    fn discount_pause(&mut self, clock: &Clock, now: i64) {
        let pause = self.pause(clock, now);
        self.heard = self.heard.max(now);
        if pause > 0 {
            let seen = self.sources.values_mut().map(|source| &mut source.seen);
            for time in seen
                .chain([&mut self.began, &mut self.reviewed_at])
                .filter(|time| **time != NEVER)
            {
                *time = time.saturating_add(pause);
            }
            self.until = NEVER;
        }
    }

    /// Take the `Arrival::of_mark` of a port. Returns whether this watermark advanced.
    pub fn receive(&mut self, clock: &Clock, port: usize, mark: &Arrival, out: &mut Out) -> bool {
        let admits = |max| {
            (self.is_shared && mark.time <= mark.wall)
                || self.ahead.admits(max, mark.time, mark.wall)
        };
        (port != PROGRESS || clock.ahead_max.is_none_or(admits)) && self.advance(clock, mark, out)
    }

    /// Record that an item of `route` has overtaken the sources of other routes that are before `time`. Returns whether
    /// there were any.
    fn overtake(&mut self, route: Tag, time: i64) -> bool {
        let mut changed = false;
        for ((port, _, other), source) in &mut self.sources {
            if *port != 0 || *other == route || source.time >= time {
                continue;
            }
            source.standing = match source.standing {
                Standing::Active | Standing::Doubted => Standing::Overtaken,
                Standing::Overtaken => Standing::LeftBehind,
                Standing::LeftBehind => continue,
            };
            changed = true;
        }
        changed
    }

    /// Whether a source is presumably the previous run of another one, which is already further ahead.
    fn is_over(&self, key: &Source) -> bool {
        let Some(source) = self.sources.get(key).filter(|source| source.is_doubted()) else {
            return false;
        };
        let mut others = self.sources.iter();
        others.any(|(other, later)| {
            !later.is_doubted() && later.time > source.time && may_be_one(key, other)
        })
    }

    /// A source that was last seen at `idle_since` or earlier is idle.
    fn make_room(&mut self, key: &Source, idle_since: i64) {
        if key.1 == STAGE {
            // A loaded state may name producers instead. They would never advance again.
            self.sources
                .retain(|other, _| other.0 != 0 || other.1 == STAGE);
        }
        if self.sources.len() >= SOURCES_KEPT && !self.sources.contains_key(key) {
            let is_full = self.sources.len() >= SOURCES_MAX;
            let oldest = self.sources.iter().min_by_key(|(_, source)| source.seen);
            let oldest = oldest.filter(|(_, source)| {
                let is_idle = source.seen != NEVER && source.seen <= idle_since;
                is_full || is_idle || source.standing != Standing::Active
            });
            let oldest = oldest.map(|(key, _)| *key);
            oldest.map(|key| self.sources.remove(&key));
        }
    }

    /// Whether further items of a source on the first port, which arrive at `now`, change nothing but its time.
    pub fn is_steady(&self, clock: &Clock, id: &EventId, now: i64) -> bool {
        let source = self.sources.get(&(0, id.producer, id.route));
        let known = source.is_some_and(|source| {
            source.incarnation == id.incarnation
                && !source.is_idle(clock.patience(), now)
                && source.standing == Standing::Active
        });
        let mut others = self.sources.iter().filter(|(key, _)| key.2 != id.route);
        known
            && self.until > now
            && !self.is_review_due(clock, now)
            && self.pause(clock, now) <= 0
            && (clock.upstream != Upstream::Mixed
                || others.all(|(_, other)| other.standing == Standing::LeftBehind))
    }

    /// Return the time that a known source must reach to advance the watermark to `mark`, if nothing else happens.
    /// `i64::MIN` if it has reached that time. None if other sources hold the watermark back.
    pub fn reached_at(
        &self,
        clock: &Clock,
        port: usize,
        id: &EventId,
        now: i64,
        mark: i64,
    ) -> Option<i64> {
        let own = (port, id.producer, id.route);
        let idle = clock.patience();
        let needed = mark.saturating_add(clock.behind());
        let mut others = self.sources.iter().filter(|(key, _)| **key != own);
        let held = others.any(|(key, other)| {
            // A doubted source is ignored once the new source is further ahead.
            let over = other.standing == Standing::LeftBehind
                || (other.is_doubted() && (may_be_one(&own, key) || self.is_over(key)));
            !other.is_idle(idle, now) && other.time < needed && !over
        });
        let there = self.sources.get(&own)?.time >= needed;
        (!held).then_some(if there { i64::MIN } else { needed })
    }

    /// Determine the active sources again. Returns whether the watermark advanced.
    pub fn settle(&mut self, clock: &Clock, now: i64, wall: i64) -> bool {
        (self.wall, self.sound, self.is_capped) = (wall, 0, false);
        let (mut ports, mut port) = (0, None);
        let mut least: Option<i64> = None;
        self.until = i64::MAX;
        let doubted = self
            .sources
            .iter()
            .filter(|(_, source)| source.is_doubted());
        let over = doubted.map(|(key, _)| *key).filter(|key| self.is_over(key));
        let over: Vec<_> = over.collect();
        let are_many =
            self.sources.len() > SOURCES_FEW && !self.sources.values().any(Progress::is_doubted);
        self.slowest.clear();
        for (key, source) in &mut self.sources {
            if port.replace(key.0) != Some(key.0) {
                ports += 1;
            }
            source.resume(now);
            let until = source.seen.saturating_add(clock.patience());
            let ignored = source.standing == Standing::LeftBehind || over.contains(key);
            let is_sound = !source.is_ahead && !over.contains(key);
            self.sound += usize::from(is_sound);
            if ignored || source.is_idle(clock.patience(), now) {
                self.is_capped |= is_sound && self.is_shared;
            } else {
                self.until = self.until.min(until);
                least = Some(least.map_or(source.time, |least| least.min(source.time)));
                if are_many {
                    self.slowest.push(Reverse((source.time, *key)));
                }
            }
        }
        if self.began == NEVER && ports > 0 {
            self.began = now;
        }
        // An input that has not sent anything is idle, too.
        let given_up = self.began.saturating_add(clock.patience());
        let lacks_input = ports < clock.ports && now < given_up;
        if lacks_input {
            self.until = self.until.min(given_up);
            self.slowest.clear();
        }
        let Some(least) = least else { return false };
        self.least = least;
        !lacks_input && self.rise(clock)
    }

    /// Return when a silent source may stop to hold the watermark back.
    pub fn deadline(&self) -> Option<i64> {
        (!self.sources.is_empty() && self.until < i64::MAX).then_some(self.until)
    }

    /// Adjust a loaded state that comes from another graph. Sources of the producer `from` now belong to `to`.
    pub fn adopt(&mut self, from: Tag, to: Tag) {
        let sources = std::mem::take(&mut self.sources).into_iter();
        let own = |producer: Tag| if producer == from { to } else { producer };
        self.sources = sources
            .map(|((port, producer, route), source)| ((port, own(producer), route), source))
            .collect();
    }
}
