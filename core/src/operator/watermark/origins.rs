//! The origins of a stage: when each begins to count, how far it has advanced, and when it stops counting.
//!
//! An origin that is `WAIT_MAX` behind the most advanced one is **stale**: only keys without another writer wait for it.
//! One that has not advanced for that long, by the time of storage, has ended.

use serde::{Deserialize, Serialize};

use super::keys::READY;
use super::{Arrival, NOTHING, PORTS, SECOND, UNKNOWN, Watermarks};
use crate::event::{EventId, Tag};
use crate::operator::Out;
use crate::operator::ahead::Ahead;
use crate::operator::keyed::Key;
use crate::operator::producers::{ProducerFault, of_heaviest};
use crate::origin::OriginId;
use crate::progress::SKEW_MAX;

const MINUTE: i64 = 60 * SECOND;
const DAY: i64 = 1440 * MINUTE;
/// For how long an origin is waited for, ns.
pub(in crate::operator) const WAIT_MAX: i64 = 8 * DAY;
/// Maximum number of origins. Beyond that, the producer with the most loses half of them.
const ORIGINS_MAX: usize = 1 << 16;
/// The name of the origin that stands for a producer which has not reported its origins yet.
const UNREPORTED: u64 = u64::MAX;
/// Maximum number of origins that `waiting_for` returns.
const NAMED_MAX: usize = 4096;

/// How far an origin has advanced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OriginTime {
    pub(super) port: usize,
    pub(super) id: OriginId,
    epoch: u16,
    pub(super) watermark: i64,
    /// The minute of storage in which it began, or last advanced.
    advanced_at: i64,
    /// Its watermark in `Watermarks::slowest`, which is a lower bound. None if it does not count.
    pub(super) indexed: Option<i64>,
    /// No key waits for it with an earlier due time.
    pub(super) due: i64,
    /// If its progress is passed on by itself: the last time that was.
    pub(super) told: Option<i64>,
    /// The first of its latest items whose times were all ahead. A clock with a constant offset advances by these.
    deferred: Option<i64>,
    pub(super) ahead: Ahead,
    pub(super) is_derived: bool,
    /// See `News::Reached`. For an expected producer, the one that has named it.
    pub(super) root: Tag,
    /// The key that it is named after, if there is one.
    pub(super) key: Key,
}

impl OriginTime {
    /// An earlier stage gets a day longer, so that it can close the windows of an origin that it has given up.
    fn wait_max(&self) -> i64 {
        WAIT_MAX + i64::from(self.is_derived) * DAY
    }

    pub(super) fn set_root(&mut self, root: Tag) {
        if root != Tag::default() {
            self.root = root;
        }
    }

    /// The id of an event of this origin, as far as it is known.
    fn source(&self) -> EventId {
        EventId {
            producer: self.id.producer,
            route: self.id.route,
            ..EventId::default()
        }
    }
}

/// An origin that results wait for.
#[derive(Clone, Debug)]
pub struct Waiting {
    /// The origin.
    pub id: OriginId,
    /// The producer at the start of its chain of stages.
    pub root: Tag,
    /// The key that it is named after, if there is one.
    pub key: Key,
    /// The time of storage at which it last advanced, ns.
    pub since: i64,
}

impl Watermarks {
    /// Return the number of an origin. Its first use creates it.
    #[inline]
    pub(super) fn number_of(
        &mut self,
        port: usize,
        id: OriginId,
        epoch: u16,
        out: &mut Out,
    ) -> u64 {
        let number = match self.last {
            Some((on, last, number)) if (on, last) == (port, id) => number,
            _ => match self.numbers.get(&(port, id)) {
                Some(number) => *number,
                None => self.begin(port, id, epoch, out),
            },
        };
        if epoch != 0
            && let Some(known) = self.origins.get_mut(&number)
        {
            known.epoch = epoch;
        }
        self.last = Some((port, id, number));
        number
    }

    #[cold]
    fn begin(&mut self, port: usize, id: OriginId, epoch: u16, out: &mut Out) -> u64 {
        if self.origins.len() >= ORIGINS_MAX {
            self.shed_origins(out);
        }
        let number = self.add(port, id, out);
        if epoch != 0 {
            self.expect(port, id, id.producer, out);
        }
        // An input that has sent nothing yet is waited for like an origin.
        let silent = OriginId::local(UNREPORTED);
        if let Some(number) = self.numbers.get(&(port, silent)).copied() {
            self.end(&[number]);
        }
        self.state.inputs[port].has_begun = true;
        for other in 0..self.clock.ports {
            if !std::mem::replace(&mut self.state.inputs[other].has_begun, true) {
                self.add(other, silent, out);
            }
        }
        number
    }

    fn add(&mut self, port: usize, id: OriginId, out: &Out) -> u64 {
        let number = self.state.next_number;
        self.state.next_number += 1;
        let known = OriginTime {
            port,
            id,
            epoch: 0,
            watermark: UNKNOWN,
            advanced_at: minute_of(out.storage_time()),
            indexed: Some(UNKNOWN),
            due: NOTHING,
            told: None,
            deferred: None,
            ahead: Ahead::default(),
            is_derived: false,
            root: id.producer,
            key: None,
        };
        if may_end(&known, out) {
            let ends_at = known.advanced_at.saturating_add(WAIT_MAX);
            self.state.expires_at = self.state.expires_at.min(ends_at);
        }
        self.origins.insert(number, known);
        self.numbers.insert((port, id), number);
        self.slowest[port].insert((UNKNOWN, number));
        number
    }

    /// Wait for a producer that `by` has named until it has reported its origins, unless it has done so.
    pub(super) fn expect(&mut self, port: usize, by: OriginId, producer: Tag, out: &mut Out) {
        let id = OriginId::remote(by.route, producer, UNREPORTED);
        if !self.numbers.contains_key(&(port, id)) {
            let number = self.begin(port, id, 0, out);
            if let Some(known) = self.origins.get_mut(&number) {
                known.root = by.producer;
            }
            self.pass_merged(out);
        }
    }

    /// See `News::Complete`. The producer is remembered as an origin that does not count.
    pub(super) fn complete(&mut self, port: usize, of: OriginId, epoch: u16, out: &mut Out) {
        let id = OriginId::remote(of.route, of.producer, UNREPORTED);
        let number = self.number_of(port, id, 0, out);
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        (known.advanced_at, known.root) = (minute_of(out.storage_time()), of.producer);
        let has_changed = std::mem::replace(&mut known.epoch, epoch) != epoch;
        if let Some(time) = known.indexed.take() {
            self.slowest[port].remove(&(time, number));
        }
        if has_changed || epoch == 0 {
            self.end_where(|known| {
                (known.port, known.id.route, known.id.producer) == (port, id.route, id.producer)
                    && (epoch == 0 || ![0, epoch].contains(&known.epoch))
            });
        }
        self.refresh(port);
    }

    /// Record that an origin has reached a time.
    #[inline]
    pub(super) fn reach(&mut self, number: u64, mut time: i64, is_ahead: bool, out: &mut Out) {
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        let mut limit = out.arrival().saturating_add(SKEW_MAX);
        if known.id.is_local() {
            // An actor may date its results by the clock.
            limit = limit.max(out.wall(out.now).saturating_add(SKEW_MAX));
        }
        if is_ahead || (time > limit && may_end(known, out)) {
            let source = known.source();
            if !known.id.is_local() {
                (out.producer_faults).record(&source, ProducerFault::Ahead, out.now);
            }
            let earlier = known.deferred.filter(|earlier| *earlier <= time);
            let confirmed = earlier.filter(|earlier| *earlier <= limit);
            known.deferred = earlier.filter(|_| confirmed.is_none()).or(Some(time));
            let Some(confirmed) = confirmed else { return };
            time = confirmed;
        } else {
            known.deferred = None;
        }
        let watermark = time.saturating_sub(self.clock.behind);
        if watermark <= known.watermark {
            return;
        }
        (known.watermark, known.advanced_at) = (watermark, minute_of(out.storage_time()));
        let (port, due, told) = (known.port, known.due, known.told);
        let input = &mut self.state.inputs[port];
        input.newest = input.newest.max(watermark);
        let horizon = input.newest.saturating_sub(WAIT_MAX);
        if known.indexed.is_none() && watermark >= horizon {
            known.indexed = Some(watermark);
            self.slowest[port].insert((watermark, number));
        }
        let is_used = input.is_used;
        if let Some(&(least, slowest)) = self.slowest[port].first()
            && ((is_used && slowest == number) || least < horizon)
        {
            self.refresh(port);
        }
        if due <= watermark {
            self.wake(number, watermark);
        }
        if self.lead.is_some() && told.is_some() && watermark >= self.next_told(told) {
            self.untold.push(number);
        }
    }

    /// Take the time that the clock of a quiet origin shows.
    ///
    /// A clock that was ahead may have been corrected since, and its report may have been stored much later. So that
    /// only shows that the later events follow the storage of the report before it.
    pub(super) fn take_clock(&mut self, number: u64, time: i64, out: &mut Out) {
        let (arrival, max) = (out.arrival(), self.clock.ahead_max);
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        let is_ahead = time > arrival.saturating_add(SKEW_MAX);
        let credible = match known.deferred {
            Some(earlier) if earlier <= arrival => Some(time.min(earlier)),
            _ => (!is_ahead).then_some(time),
        };
        if is_ahead {
            (out.producer_faults).record(&known.source(), ProducerFault::Ahead, out.now);
        }
        let admits = |time: &i64| {
            *time <= arrival || max.is_none_or(|max| known.ahead.admits(max, *time, arrival))
        };
        if let Some(time) = credible.filter(admits) {
            self.reach(number, time, false, out);
        }
        if let Some(known) = self.origins.get_mut(&number) {
            known.deferred = is_ahead.then_some(arrival);
        }
    }

    /// Whether an item follows one of its origin that was ahead, too, and not later. Its clock then has an offset.
    pub(in crate::operator) fn has_clock_offset(&self, arrival: &Arrival) -> bool {
        let known = arrival.advances.and_then(|own| self.origins.get(&own));
        (known.and_then(|known| known.deferred)).is_some_and(|earlier| earlier <= arrival.time)
    }

    /// Keep the minimum of an input up to date from now on.
    pub(super) fn use_input(&mut self, port: usize) {
        if !std::mem::replace(&mut self.state.inputs[port].is_used, true) {
            self.refresh(port);
        }
    }

    /// Find the slowest origin of an input that counts, and advance the minimum to it.
    pub(super) fn refresh(&mut self, port: usize) {
        let input = self.state.inputs[port];
        while let Some((indexed, number)) = self.slowest[port].first().copied() {
            let Some(known) = self.origins.get(&number) else {
                return;
            };
            let is_stale = !self.keeps_origins
                && known.watermark != UNKNOWN
                && known.watermark < input.newest.saturating_sub(known.wait_max())
                && known.id != OriginId::default();
            let time = if self.clock.is_exact && !self.clock.watermark {
                self.clock.beat.floor(known.watermark)
            } else {
                known.watermark
            };
            if !is_stale && time <= indexed {
                let least = self.limited(indexed);
                if input.is_used && least > input.watermark {
                    self.state.inputs[port].watermark = least;
                    self.wake(port as u64, least);
                }
                return;
            }
            self.slowest[port].pop_first();
            let next = (!is_stale).then_some(time);
            self.slowest[port].extend(next.map(|time| (time, number)));
            if let Some(known) = self.origins.get_mut(&number) {
                known.indexed = next;
            }
            if is_stale {
                self.wake(number, NOTHING);
            }
        }
    }

    /// Let the keys of an input without origins follow the time of storage.
    #[inline]
    pub(super) fn follow_storage(&mut self, out: &Out) {
        self.follow_until(out.arrival());
    }

    #[inline]
    pub(super) fn follow_until(&mut self, arrival: i64) {
        for port in 0..self.clock.ports {
            if self.slowest[port].is_empty() && !self.clock.watermark {
                let passed = (port as u64, self.limited(arrival), None);
                let last = self.waiting.range((port as u64, UNKNOWN, None)..passed);
                if let Some(due) = last.map(|(_, due, _)| *due).next_back() {
                    let input = &mut self.state.inputs[port];
                    input.watermark = input.watermark.max(due);
                    self.wake(port as u64, due);
                    self.followed = Some(arrival);
                }
            }
        }
    }

    /// End the origins that have not advanced for too long.
    #[inline]
    pub(super) fn expire(&mut self, out: &Out) {
        let now = out.storage_time();
        self.keeps_origins = now < out.keeps_origins_until;
        self.follow_limit(out);
        if now >= self.state.expires_at && !self.keeps_origins {
            let ends_at = |known: &OriginTime| {
                may_end(known, out).then(|| known.advanced_at.saturating_add(known.wait_max()))
            };
            self.end_where(|known| ends_at(known).is_some_and(|at| at <= now));
            let next = self
                .origins
                .range(..)
                .filter_map(|(_, known)| ends_at(known));
            self.state.expires_at = next.min().unwrap_or(NOTHING);
        }
    }

    fn end_where(&mut self, is_over: impl Fn(&OriginTime) -> bool) {
        let over = self.origins.range(..).filter(|(_, known)| is_over(known));
        let over: Vec<u64> = over.map(|(number, _)| number).collect();
        self.end(&over);
    }

    /// Let origins stop counting.
    pub(super) fn end(&mut self, numbers: &[u64]) {
        self.last = None;
        for number in numbers {
            let Some(known) = self.origins.remove(number) else {
                continue;
            };
            self.numbers.remove(&(known.port, known.id));
            (known.indexed).map(|time| self.slowest[known.port].remove(&(time, *number)));
            if known.told.is_some() {
                self.ended
                    .insert(*number, self.output_id(known.port, known.id));
            }
        }
        for number in numbers {
            self.wake(*number, NOTHING);
        }
        (0..self.clock.ports).for_each(|port| self.refresh(port));
    }

    /// End the newer half of the origins of the producer that has the most.
    pub(in crate::operator) fn shed_origins(&mut self, out: &mut Out) {
        let all = self.origins.range(..);
        let all = all.map(|(number, known)| (known.source(), number));
        let (mut numbers, culprit) = of_heaviest(all.collect());
        if let Some(culprit) = culprit {
            (out.producer_faults).record(&culprit, ProducerFault::Origins, out.now);
        }
        let newer = numbers.split_off(numbers.len() / 2);
        self.end(&newer);
    }

    /// Return the origins that keys have waited for since more than `idle`, the slowest first.
    pub(in crate::operator) fn waiting_for(&self, now: i64) -> Vec<Waiting> {
        let since = now.saturating_sub(self.clock.patience());
        let first_due = |number| self.first_waiting(number).map_or(NOTHING, |(due, _)| due);
        let shared = [first_due(0), first_due(1)];
        let mut found = Vec::new();
        for (number, known) in self.origins.range(PORTS..READY) {
            let own = first_due(number);
            let due = known.indexed.map_or(own, |_| own.min(shared[known.port]));
            // An origin that is uploading its backlog is not to blame, unless the others are far ahead of it.
            let overtaken_at = self.state.inputs[known.port].newest.min(now);
            let is_slow = known.advanced_at < since
                || due < overtaken_at.saturating_sub(self.clock.patience());
            if known.watermark < due && due < since && is_slow && !known.id.is_local() {
                found.push(known);
            }
        }
        found.sort_by_key(|known| known.watermark);
        let named = |known: &OriginTime| Waiting {
            id: known.id,
            root: if known.id.name == UNREPORTED {
                known.id.producer
            } else {
                known.root
            },
            key: known.key.clone(),
            since: known.advanced_at,
        };
        found.into_iter().take(NAMED_MAX).map(named).collect()
    }

    /// Return the earliest time of storage at which an origin that counts last advanced.
    pub(in crate::operator) fn advanced_at(&self) -> Option<i64> {
        let origins = self.origins.range(PORTS..READY).map(|(_, known)| known);
        let counting = origins.filter(|known| known.indexed.is_some());
        counting.map(|known| known.advanced_at).min()
    }
}

/// Whether the time of storage applies to an origin. It does not to the events that are published in a local graph.
#[inline]
fn may_end(known: &OriginTime, out: &Out) -> bool {
    out.is_durable() || !known.id.is_local()
}

#[inline]
fn minute_of(time: i64) -> i64 {
    time - time.rem_euclid(MINUTE)
}
