//! The origins of a stage: when each begins to count, how far it has advanced, and when it stops counting.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::keys::READY;
use super::writers::{BACKLOG, EXPECTED, UNREPORTED};
use super::{Arrival, NOTHING, PORTS, SECOND, UNKNOWN, Watermarks};
use crate::event::{EventId, Tag};
use crate::gap::{Cause, Gap};
use crate::operator::Out;
use crate::operator::ahead::Ahead;
use crate::operator::keyed::Key;
use crate::operator::producers::{ProducerFault, of_heaviest};
use crate::origin::{ANY_SOURCE, OriginId, STORE, WriterId};
use crate::progress::{MaxAge, SKEW_MAX};

const MINUTE: i64 = 60 * SECOND;
pub(super) const DAY: i64 = 1440 * MINUTE;
/// For how long a writer is waited for unless it states more, ns.
pub(in crate::operator) const WAIT_MAX: i64 = 8 * DAY;
/// Maximum number of origins, and of writers. Beyond that, the producer with the most loses half of them.
pub(super) const ORIGINS_MAX: usize = 1 << 16;

/// How far an origin has advanced.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct OriginTime {
    pub(super) port: usize,
    pub(super) id: OriginId,
    pub(super) epoch: u16,
    pub(super) watermark: i64,
    /// The minute of storage in which it began, or last advanced.
    pub(super) advanced_at: i64,
    /// The one in which it last sent something.
    heard_at: i64,
    /// For a merged origin, the one in which its stage has last named it. For a declared one, when it ends. For any
    /// other, the one since which it has advanced only far behind the others, or 0.
    pub(super) renewed_at: i64,
    /// `Origin::published` of its last item, and about the greatest age of its recent ones, ns.
    pub(super) published: i64,
    pub(super) age: Option<i64>,
    /// While its writer is paused, or a declared origin holds it: the time that it has reached.
    pub(super) paused: Option<i64>,
    /// Whether it is stale. See `lagging.rs`.
    pub(super) is_behind: bool,
    /// Its watermark in `Watermarks::slowest`, which is a lower bound. None if it does not count.
    pub(super) indexed: Option<i64>,
    /// No key waits for it with an earlier due time.
    pub(super) due: i64,
    /// If its progress is passed on by itself: the last time that was.
    pub(super) told: Option<i64>,
    /// The first of its latest items whose times were all ahead. A clock with a constant offset advances by these.
    pub(super) deferred: Option<i64>,
    pub(super) ahead: Ahead,
    pub(super) is_derived: bool,
    /// See `News::Reached`.
    pub(super) root: Tag,
    /// The key that it is named after, if there is one.
    pub(super) key: Key,
    /// A Bloom filter of the shared keys that it has written in this run. Only messages depend on it.
    #[serde(skip)]
    pub(super) written: u64,
}

impl OriginTime {
    /// Whether an earlier stage passes it on, and ends it.
    pub(super) fn is_relayed(&self) -> bool {
        self.is_derived || self.epoch != 0
    }

    /// Whether it may be the merged origin of an earlier stage, which decides for how long that stands still.
    pub(super) fn is_merged(&self) -> bool {
        self.is_derived && self.id.source == 0
    }

    /// Return for how long it counts without advancing. An earlier stage may wait for it, and then for its writer.
    pub(super) fn idle_max(&self, wait: i64) -> i64 {
        if self.is_relayed() {
            wait.saturating_add(DAY).saturating_mul(2)
        } else {
            wait
        }
    }

    pub(super) fn set_root(&mut self, root: Tag) {
        if root != Tag::default() {
            self.root = root;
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
    /// False if its writer has only declared its route.
    pub has_published: bool,
    /// If a maximum age would end the wait: the age that its events have had, ns.
    pub age: Option<i64>,
    /// Whether it holds back shared keys that it has never written.
    pub holds_others: bool,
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
        if id.name != BACKLOG {
            self.end_declared((port, id.writer()));
        }
        if epoch != 0 {
            self.expect(port, id, id.producer, out);
        }
        // An input that has sent nothing yet is waited for like an origin.
        let silent = OriginId::local(UNREPORTED);
        self.end_origin(port, silent);
        self.state.inputs[port].has_begun = true;
        for other in 0..self.clock.ports {
            if !std::mem::replace(&mut self.state.inputs[other].has_begun, true) {
                self.add(other, silent, out);
            }
        }
        number
    }

    pub(super) fn add(&mut self, port: usize, id: OriginId, out: &mut Out) -> u64 {
        let is_paused = (self.writer((port, id.writer()), out)).is_some_and(|it| it.is_paused);
        let number = self.state.next_number;
        self.state.next_number += 1;
        let known = OriginTime {
            port,
            id,
            epoch: 0,
            watermark: UNKNOWN,
            advanced_at: minute_of(out.storage_time()),
            heard_at: UNKNOWN,
            renewed_at: 0,
            published: 0,
            age: None,
            paused: is_paused.then_some(UNKNOWN),
            is_behind: false,
            indexed: Some(UNKNOWN),
            due: NOTHING,
            told: None,
            deferred: None,
            ahead: Ahead::default(),
            is_derived: false,
            root: id.producer,
            key: None,
            written: 0,
        };
        if may_end(id.writer(), out) {
            self.check_at(known.advanced_at.saturating_add(WAIT_MAX));
        }
        self.declared.extend(known.declared_place(number));
        self.origins.insert(number, known);
        self.numbers.insert((port, id), number);
        self.slowest[port].insert((UNKNOWN, number));
        number
    }

    /// Record that an origin has sent something.
    #[inline]
    pub(super) fn hear_origin(&mut self, number: u64, out: &mut Out) {
        let now = minute_of(self.now);
        if let Some(known) = self.origins.get_mut(&number)
            && known.heard_at != now
        {
            if known.heard_at <= known.advanced_at {
                // It was silent, and not standing still.
                known.advanced_at = known.advanced_at.max(now.saturating_sub(DAY));
            }
            known.heard_at = now;
            let writer = (known.port, known.id.writer());
            self.hear(writer, out);
            self.end_backlog(writer, 0, out);
        }
    }

    /// Wait for a producer until it has reported its origins, unless it has done so. That wait belongs to `by`.
    pub(super) fn expect(&mut self, port: usize, by: OriginId, producer: Tag, out: &mut Out) {
        let own = OriginId::remote(by.route, producer, UNREPORTED);
        if self.numbers.contains_key(&(port, own)) {
            return;
        }
        if producer == by.producer {
            self.begin_producer(port, own, out);
        } else {
            let writer = by.writer().with_source(source_of(producer));
            let number = self.number_of(port, writer.origin(EXPECTED), 0, out);
            // It has an epoch only after a `News::Reset`, and would end with that.
            self.set_epochs(&[number], 0);
        }
        self.pass_merged(out);
    }

    /// Create the origin that stands for a producer, in place of those by which others have expected it.
    fn begin_producer(&mut self, port: usize, id: OriginId, out: &mut Out) -> u64 {
        let number = self.begin(port, id, 0, out);
        let first = WriterId {
            route: id.route,
            ..WriterId::default()
        };
        let last = WriterId {
            producer: [u8::MAX; 8],
            ..first
        };
        let known = self
            .writers
            .range((port, first)..(port, last))
            .map(|((_, it), _)| it);
        let all = known.chain(self.gaps.of(first..last).map(|(writer, _)| writer));
        let expecting = all.filter(|writer| writer.source == source_of(id.producer));
        for writer in expecting.collect::<Vec<_>>() {
            self.fill_own_gap((port, writer), Cause::Offline, out);
            self.end_origin(port, writer.origin(EXPECTED));
        }
        number
    }

    /// See `News::Complete`. The producer is remembered as an origin that does not count.
    pub(super) fn complete(&mut self, port: usize, of: OriginId, epoch: u16, out: &mut Out) {
        let id = OriginId::remote(of.route, of.producer, UNREPORTED);
        let number = self.numbers.get(&(port, id)).copied();
        let number = number.unwrap_or_else(|| self.begin_producer(port, id, out));
        self.hear_origin(number, out);
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        known.advanced_at = minute_of(out.storage_time());
        let has_changed = std::mem::replace(&mut known.epoch, epoch) != epoch;
        if let Some(time) = known.indexed.take() {
            self.slowest[port].remove(&(time, number));
            // The keys of a join may have waited for it.
            self.wake(number, NOTHING);
        }
        let all = id.writer().with_source(ANY_SOURCE);
        if epoch == 0 {
            self.end_gaps(all, self.now, Gap::is_open, out);
        }
        if has_changed || epoch == 0 {
            let over = self.origins_of((port, all)).filter(|(_, known)| {
                ![0, epoch].contains(&known.epoch) || (epoch == 0 && known.id.name != EXPECTED)
            });
            self.end(&over.map(|(number, _)| number).collect::<Vec<_>>());
        }
        self.refresh(port);
    }

    /// Record that an origin has reached a time, perhaps `by` an item.
    #[inline]
    pub(super) fn reach(
        &mut self,
        number: u64,
        mut time: i64,
        by: Option<&Arrival>,
        out: &mut Out,
    ) {
        let (is_ahead, writer_clock) = by.map_or((false, 0), |it| (it.is_ahead, it.writer_clock));
        if self.now < self.state.limits_end_at
            && let Some(known) = self.origins.get(&number)
            && self.was_ahead((known.port, known.id.writer()), time)
        {
            return;
        }
        let held_at = self.held_by_declared(number);
        let Some(known) = self.origins.get_mut(&number) else {
            return;
        };
        let mut limit = out.arrival().saturating_add(SKEW_MAX);
        if known.id.is_local() {
            // An actor may date its results by the clock.
            limit = limit.max(out.wall(out.now).saturating_add(SKEW_MAX));
        }
        if is_ahead || (time > limit && may_end(known.id.writer(), out)) {
            if known.published != 0 && !known.is_derived {
                limit = limit.min(known.published.saturating_add(SKEW_MAX));
            }
            let source = event_of(known.id.writer());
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
        // Beyond that distance, it is the writer's clock that is behind.
        if writer_clock != 0 && time <= writer_clock.saturating_add(SKEW_MAX) {
            time = time.min(writer_clock);
        }
        if let Some(reached) = &mut known.paused {
            if time > *reached && !self.declared.is_empty() {
                // It must not end as idle while it is held.
                known.advanced_at = minute_of(out.storage_time());
            }
            *reached = time.max(*reached);
            return;
        }
        let mut watermark = time.saturating_sub(self.clock.behind);
        if watermark > held_at {
            (known.paused, watermark) = (Some(time), held_at);
        }
        if watermark <= known.watermark {
            return;
        }
        (known.watermark, known.advanced_at) = (watermark, minute_of(out.storage_time()));
        let (port, due, told) = (known.port, known.due, known.told);
        let input = &mut self.state.inputs[port];
        input.newest = input.newest.max(watermark);
        let (horizon, is_used) = (input.newest.saturating_sub(WAIT_MAX), input.is_used);
        let (is_stale, is_timed) = (known.indexed.is_none(), may_end(known.id.writer(), out));
        if watermark < horizon || known.renewed_at != 0 {
            self.track_lag(number, horizon);
        }
        if is_stale {
            self.advance_stale(number, out);
        }
        if let Some(&(least, slowest)) = self.slowest[port].first() {
            if (is_used && slowest == number) || least < horizon {
                self.refresh(port);
            }
            if !is_timed && self.slowest[port].first().is_some_and(|it| it.0 < horizon) {
                self.check_at(self.now.saturating_add(WAIT_MAX));
            }
        }
        if due <= watermark {
            self.wake(number, watermark);
        }
        self.wake_followers(watermark);
        if self.lead.is_some() && told.is_some() && watermark >= self.next_told(told) {
            self.untold.push(number);
        }
    }

    /// Take the time that the clock of a quiet origin shows.
    ///
    /// A clock that was ahead may have been corrected since, and its report may have been stored much later. So that
    /// only shows that the later events follow the storage of the report before it.
    pub(super) fn follow_clock(&mut self, number: u64, time: i64, out: &mut Out) {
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
            (out.producer_faults).record(
                &event_of(known.id.writer()),
                ProducerFault::Ahead,
                out.now,
            );
        }
        let admits = |time: &i64| {
            *time <= arrival || max.is_none_or(|max| known.ahead.admits(max, *time, arrival))
        };
        if let Some(time) = credible.filter(admits) {
            self.reach(number, time, None, out);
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
            let time = if self.clock.is_exact && !self.clock.watermark {
                self.clock.beat.floor(known.watermark)
            } else {
                known.watermark
            };
            if time <= indexed {
                // Only a declared origin can be ahead of the newest one.
                let least = indexed.min(input.newest);
                if input.is_used && least > input.watermark {
                    self.state.inputs[port].watermark = least;
                    self.wake(port as u64, least);
                }
                return;
            }
            self.slowest[port].pop_first();
            self.slowest[port].insert((time, number));
            if let Some(known) = self.origins.get_mut(&number) {
                known.indexed = Some(time);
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
        // A key that the second input of a join releases may then wait for the first one.
        for port in (0..self.clock.ports).chain(0..self.clock.ports - 1) {
            if let Some(limit) = self.free_until(port).filter(|_| !self.clock.watermark) {
                let until = arrival.min(limit);
                let passed = (port as u64, until, None);
                let last = self.waiting.range((port as u64, UNKNOWN, None)..passed);
                let due = last.map(|(_, due, _)| *due).next_back();
                if let Some(due) = due.max(self.other_input_reached(port, until)) {
                    let input = &mut self.state.inputs[port];
                    input.watermark = input.watermark.max(due);
                    self.wake(port as u64, due);
                }
                self.followed = Some(arrival);
            }
        }
    }

    /// Return how far an input without origins follows the other one. The merged origin does not end while that has
    /// origins, so the later stages would wait for this input for ever.
    fn other_input_reached(&self, port: usize, arrival: i64) -> Option<i64> {
        let other = (0..self.clock.ports).find(|other| self.free_until(*other).is_none())?;
        let reached = self.state.inputs[other].watermark.min(arrival);
        (self.merged_told().is_some() && reached > self.state.inputs[port].watermark)
            .then_some(reached)
    }

    pub(super) fn end_origin(&mut self, port: usize, id: OriginId) {
        if let Some(number) = self.numbers.get(&(port, id)).copied() {
            self.end(&[number]);
        }
    }

    /// Let origins stop counting.
    pub(super) fn end(&mut self, numbers: &[u64]) {
        self.last = None;
        for number in numbers {
            let Some(known) = self.origins.remove(number) else {
                continue;
            };
            self.numbers.remove(&(known.port, known.id));
            if let Some(place) = known.declared_place(*number) {
                self.declared.remove(&place);
                self.may_release = true;
            }
            (known.indexed).map(|time| self.slowest[known.port].remove(&(time, *number)));
            if known.told.is_some() || known.is_declared() {
                self.ended
                    .insert(*number, self.output_id(known.port, known.id));
            }
        }
        for number in numbers {
            self.wake(*number, NOTHING);
        }
        (0..self.clock.ports).for_each(|port| self.refresh(port));
        if self.is_free() {
            self.wake_followers(NOTHING);
        }
    }

    /// End the newer half of the origins of the producer that has the most.
    pub(in crate::operator) fn shed_origins(&mut self, out: &mut Out) {
        let all = self.origins.range(..);
        let all = all.map(|(number, known)| (event_of(known.id.writer()), number));
        let (mut numbers, culprit) = of_heaviest(all.collect());
        if let Some(culprit) = culprit {
            (out.producer_faults).record(&culprit, ProducerFault::Origins, out.now);
        }
        let newer = numbers.split_off(numbers.len() / 2);
        let mut since = BTreeMap::new();
        let ended = newer.iter().filter_map(|number| self.origins.get(number));
        for known in ended.filter(|known| !known.is_declared()) {
            let least = since
                .entry((known.port, known.id.writer()))
                .or_insert(NOTHING);
            *least = known.watermark.saturating_add(1).min(*least);
        }
        for (writer, since) in since {
            self.add_own_gap(writer, Cause::StateLimit, since, self.now, out);
        }
        self.end(&newer);
    }

    /// At the limit, remove half of the writers of the producer that has the most.
    pub(super) fn limit_writers(&mut self, out: &mut Out) {
        if self.writers.len() >= ORIGINS_MAX {
            self.shed_writers(out);
        }
    }

    pub(super) fn shed_writers(&mut self, out: &mut Out) {
        let all = self
            .writers
            .range(..)
            .map(|(writer, _)| (event_of(writer.1), writer));
        let (mut writers, culprit) = of_heaviest(all.collect());
        if let Some(culprit) = culprit {
            (out.producer_faults).record(&culprit, ProducerFault::Origins, out.now);
        }
        for writer in writers.split_off(writers.len() / 2) {
            if let Some(since) = self.unproven_since(writer) {
                self.add_own_gap(writer, Cause::StateLimit, since, self.now, out);
            }
            self.remove_writer(writer);
        }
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
            let reached = known.paused.map(|it| it.saturating_sub(self.clock.behind));
            if reached >= Some(due)
                && let Some(holder) = self.holder_of(known)
            {
                found.extend((holder.watermark == UNKNOWN || due < since).then_some(holder));
                continue;
            }
            // An origin that is uploading its backlog is not to blame, unless the others are far ahead of it.
            let overtaken_at = self.state.inputs[known.port].newest.min(now);
            let is_slow = known.advanced_at < since
                || due < overtaken_at.saturating_sub(self.clock.patience());
            let is_silent_input = known.port == 1 && known.id == OriginId::local(UNREPORTED);
            // A declared origin is named as soon as it holds anything back, until it has reported a time.
            let is_unheard = known.is_declared()
                && known.watermark == UNKNOWN
                && due <= self.state.inputs[known.port].newest;
            if known.watermark < due
                && (is_unheard || (due < since && is_slow))
                && (is_silent_input || !known.id.is_local())
                && known.id.producer != STORE
            {
                found.push(known);
            }
        }
        found.sort_by_key(|known| known.watermark);
        // Each writer is named once, so that one with many origins hides no other.
        let mut writers = BTreeSet::new();
        found.retain(|known| writers.insert(known.id.writer()));
        let named = |known: &OriginTime| {
            let writer = self.writers.get(&(known.port, known.id.writer()));
            let is_idle = writer.is_some_and(|it| {
                it.heard_at > known.advanced_at && matches!(it.clock, Some((_, MaxAge::Undeclared)))
            });
            Waiting {
                id: known.id,
                root: known.root,
                key: known.key.clone(),
                since: known.advanced_at,
                has_published: !known.is_declared(),
                age: known.age.filter(|_| is_idle),
                holds_others: !known.is_merged()
                    && self.holds_keys_of_others(known.watermark, known.written),
            }
        };
        found.into_iter().map(named).collect()
    }
}

/// Whether the time of storage applies to a writer. It does not to the events that are published in a local graph.
#[inline]
pub(super) fn may_end(writer: WriterId, out: &Out) -> bool {
    out.is_durable() || !writer.is_local()
}

/// Return the source under which another producer expects this one.
fn source_of(producer: Tag) -> u64 {
    u64::from_be_bytes(producer).clamp(1, ANY_SOURCE - 1)
}

/// Return the id of an event of a writer, as far as it is known.
fn event_of(writer: WriterId) -> EventId {
    EventId {
        producer: writer.producer,
        route: writer.route,
        ..EventId::default()
    }
}

#[inline]
pub(super) fn minute_of(time: i64) -> i64 {
    time - time.rem_euclid(MINUTE)
}
