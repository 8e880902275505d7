//! The writers of a stage: what each has stated about its origins, and when the stage stops waiting for it.
//!
//! A writer that has been silent for its wait, by the time of storage, is **given up**: its origins end, and it has an open
//! gap until it returns. `lagging.rs` has the origins of a writer that is heard.

use serde::{Deserialize, Serialize};

use super::origins::{DAY, OriginTime, WAIT_MAX, may_end, minute_of};
use super::own_keys::ALL_ROUTES;
use super::{NOTHING, UNKNOWN, Watermarks};
use crate::event::Tag;
use crate::gap::{Cause, OPEN};
use crate::operator::Out;
use crate::origin::{ANY_PRODUCER, ANY_SOURCE, OriginId, STORE, WriterId};
use crate::progress::{MaxAge, News};

/// The names of origins that stand for others: those of a producer that has not reported them yet, the same as another
/// producer expects them, and those of a backlog.
pub(super) const UNREPORTED: u64 = u64::MAX;
pub(super) const EXPECTED: u64 = u64::MAX - 3;
pub(super) const BACKLOG: u64 = u64::MAX - 4;

const HOUR: i64 = DAY / 24;

/// An input and a writer on it.
pub(super) type Writer = (usize, WriterId);

/// What is known of a writer. `wait`, `stored_until`, `written_before` and `backlog` of the source 0 apply to all sources
/// of its producer.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct WriterTime {
    /// The minute of storage in which it was last heard.
    pub(super) heard_at: i64,
    /// See `News::Waits`, with the minute of storage at which that was stated.
    wait: (i64, i64),
    /// See `News::Stored`.
    stored_until: i64,
    /// See `News::WrittenBefore`, with the time of storage at which it ends if the producer does not end it.
    pub(super) written_before: Option<(i64, i64)>,
    /// See `News::Backlog`.
    pub(super) backlog: Option<i64>,
    /// Its last `News::Clock`.
    pub(super) clock: Option<(i64, MaxAge)>,
    /// Whether its silence is no gap.
    has_stopped: bool,
    /// See `News::Missing`.
    pub(super) is_paused: bool,
    /// Whether one of its origins ends if it is heard again.
    has_idle_origins: bool,
}

impl Watermarks {
    /// Return the known writers in `WriterId::range`.
    pub(super) fn writers_in(&self, (port, writer): Writer) -> Vec<Writer> {
        let (first, last) = writer.range().into_inner();
        let found = self.writers.range((port, first)..=(port, last));
        found.map(|(writer, _)| writer).collect()
    }

    /// Iterate over the origins of the writers in `WriterId::range`, with their numbers.
    pub(super) fn origins_of(
        &self,
        (port, writer): Writer,
    ) -> impl Iterator<Item = (u64, &OriginTime)> {
        let (first, last) = writer.range().into_inner();
        let numbers = (self.numbers).range((port, first.origin(0))..=(port, last.origin(u64::MAX)));
        numbers.filter_map(|(_, number)| Some((*number, self.origins.get(number)?)))
    }

    /// Return a writer to change it. Its first use creates it.
    pub(super) fn writer(&mut self, writer: Writer, out: &mut Out) -> Option<&mut WriterTime> {
        if self.writers.get(&writer).is_none() {
            self.limit_writers(out);
            let heard_at = minute_of(out.storage_time());
            let fresh = WriterTime {
                heard_at,
                ..WriterTime::default()
            };
            self.writers.insert(writer, fresh);
            if may_end(writer.1, out) {
                self.check_at(heard_at.saturating_add(WAIT_MAX));
            }
            self.inherit_gaps(writer, out);
        }
        self.writers.get_mut(&writer)
    }

    pub(super) fn check_at(&mut self, time: i64) {
        self.state.expires_at = self.state.expires_at.min(time);
    }

    /// Record that a writer is running.
    #[cold]
    pub(super) fn hear(&mut self, writer: Writer, out: &mut Out) {
        let now = minute_of(out.storage_time());
        // Nothing proves that an input without reports has had events.
        let is_unreported = out.is_live || !out.gets_reports;
        let Some(known) = self.writer(writer, out).filter(|known| !known.is_paused) else {
            return;
        };
        known.has_stopped = is_unreported;
        if std::mem::replace(&mut known.heard_at, now) != now && known.has_idle_origins {
            self.check_at(now);
        }
        self.fill_own_gap(writer, Cause::Offline, out);
    }

    /// Take what a writer, or its reader, states about all its origins.
    pub(super) fn take_statement(&mut self, writer: Writer, news: News, out: &mut Out) {
        match news {
            News::Clock { time, max_age } => self.take_clock(writer, time, max_age, out),
            News::Backlog(time) => self.begin_backlog(writer, time, out),
            News::CaughtUp(time) => self.end_backlog(writer, time, out),
            News::Declared { time, wait, root } => {
                self.take_declared(writer, time, wait, root, out);
            }
            News::Retired(time) => self.retire(writer, time, out),
            News::WaitsLess(ns) => self.lower_wait(writer, ns, out),
            News::Waits(_) | News::Stored(_) => {
                let now = minute_of(out.storage_time());
                let Some(known) = self.writer(writer, out) else {
                    return;
                };
                let (wait, stated_at) = known.wait;
                match news {
                    News::Stored(until) => known.stored_until = known.stored_until.max(until),
                    News::Waits(ns) if ns >= wait || now.saturating_sub(stated_at) > wait => {
                        known.wait = (ns, now);
                        self.state.wait_max = self.state.wait_max.max(ns);
                    }
                    _ => {}
                }
                self.tell(writer.1.origin(0), news, out);
            }
            News::Stopped => {
                for own in self.writers_in(writer) {
                    if let Some(known) = self.writers.get_mut(&own) {
                        known.has_stopped = true;
                    }
                    self.tell(own.1.origin(0), News::Stopped, out);
                }
            }
            News::Resumed => {
                for own in self.writers_in(writer) {
                    if let Some(known) = self.writers.get_mut(&own) {
                        known.has_stopped = false;
                    }
                }
            }
            News::WrittenBefore(limit) => {
                let ends_at = out.storage_time().saturating_add(HOUR);
                self.state.limits_end_at = self.state.limits_end_at.max(ends_at);
                if let Some(known) = self.writer(writer, out) {
                    known.written_before = limit.map(|limit| (limit, ends_at));
                }
                self.tell(writer.1.origin(0), news, out);
            }
            News::Missing(is_missing) => self.pause(writer, is_missing, out),
            _ => {}
        }
    }

    /// Whether a time is from a clock that was ahead, and has been corrected since.
    #[cold]
    pub(super) fn was_ahead(&self, (port, writer): Writer, time: i64) -> bool {
        let known = self.writers.get(&(port, writer.with_source(0)));
        (known.and_then(|known| known.written_before))
            .is_some_and(|(limit, ends_at)| time > limit && self.now < ends_at)
    }

    fn take_clock(&mut self, writer: Writer, time: i64, mut max_age: MaxAge, out: &mut Out) {
        if self.clock.has_own_time() {
            max_age = max_age.without_promise();
        }
        self.hear(writer, out);
        if self.now < self.state.limits_end_at && self.was_ahead(writer, time) {
            return;
        }
        let known = self.writers.get_mut(&writer);
        let Some(known) = known.filter(|known| !known.is_paused) else {
            return;
        };
        let before = known.clock.replace((time, max_age));
        let (port, own) = (writer.0, writer.1.origin(0));
        if !matches!(max_age, MaxAge::Declared(_)) {
            self.end_declared(writer);
        }
        let is_named =
            |known: &OriginTime| !known.is_derived && (1..BACKLOG).contains(&known.id.name);
        if let MaxAge::Declared(age) = max_age {
            let number = self.number_of(port, own, 0, out);
            self.pass_merged_for(number, out);
            let reached = time.saturating_sub(age.max(0));
            self.follow_clock(number, reached, out);
            // These are from before the declaration.
            let named = self.origins_of(writer).filter(|(_, known)| is_named(known));
            for number in named.map(|(number, _)| number).collect::<Vec<_>>() {
                self.follow_clock(number, reached, out);
            }
        } else {
            // The origin of the events that it stamped before it began to set times would not advance any more.
            let mut origins = self.origins_of(writer);
            let stamped = (origins.next())
                .filter(|(_, it)| it.id == own && it.published == 0 && !it.is_relayed());
            let stamped = stamped.filter(|_| origins.next().is_some_and(|(_, it)| is_named(it)));
            let stamped = stamped.map(|(number, _)| number);
            drop(origins);
            self.end(stamped.as_slice());
            // Behind a window, the reports only have to show that the writer is running.
            let is_news = before.is_none_or(|(before, _)| before / HOUR != time / HOUR);
            let is_needed = is_news || self.clock.passes.is_none() || self.clock.fires_early;
            self.clock_report = is_needed.then_some((writer.1, time, max_age));
        }
        self.end_backlog(writer, time, out);
    }

    fn begin_backlog(&mut self, writer: Writer, time: i64, out: &mut Out) {
        let is_announced = time != 0;
        if !is_announced
            && self
                .origins_of((writer.0, writer.1.with_source(ANY_SOURCE)))
                .next()
                .is_some()
        {
            return;
        }
        self.number_of(writer.0, writer.1.origin(BACKLOG), 0, out);
        if let Some(known) = self.writers.get_mut(&writer) {
            known.backlog = Some(time);
        }
        self.pass_merged(out);
        if is_announced {
            self.hear(writer, out);
        }
    }

    /// End the backlog of a writer if it was announced up to this time, and any that only says that its producer exists.
    pub(super) fn end_backlog(&mut self, writer: Writer, time: i64, out: &Out) {
        for (writer, time) in [(writer, time), ((writer.0, writer.1.with_source(0)), 0)] {
            let backlog = self.writers.get(&writer).and_then(|known| known.backlog);
            if backlog.is_some_and(|announced| announced <= time)
                && let Some(known) = self.writers.get_mut(&writer)
            {
                known.backlog = None;
                if known.has_idle_origins {
                    self.check_at(out.storage_time());
                }
                self.end_origin(writer.0, writer.1.origin(BACKLOG));
            }
        }
    }

    /// See `News::Missing`.
    pub(super) fn pause(&mut self, all: Writer, is_paused: bool, out: &mut Out) {
        if is_paused && self.writers_in(all).is_empty() {
            self.writer((all.0, *all.1.range().start()), out);
        }
        for writer in self.writers_in(all) {
            if let Some(known) = self.writers.get_mut(&writer) {
                known.is_paused = is_paused;
            }
            if self.stage == 0 {
                self.tell(writer.1.origin(0), News::Missing(is_paused), out);
            }
        }
        for number in self
            .origins_of(all)
            .map(|(number, _)| number)
            .collect::<Vec<_>>()
        {
            let Some(known) = self.origins.get_mut(&number) else {
                continue;
            };
            if is_paused {
                known.paused.get_or_insert(UNKNOWN);
            } else if let Some(time) = known.paused.take() {
                self.reach(number, time, None, out);
            }
        }
    }

    /// See `News::Unread`.
    pub(super) fn take_unread(
        &mut self,
        writer: Writer,
        since: Option<i64>,
        is_shared: bool,
        out: &mut Out,
    ) {
        if self.stage != 0 && !self.clock.waits_for_unread && (is_shared || since.is_none()) {
            // Its results do not name the unread writers, so a later window has to wait for them itself.
            let has_own_time = self.clock.has_own_time();
            let since = since.map(|since| if has_own_time { UNKNOWN } else { since });
            self.tell(writer.1.origin(0), News::Unread { since, is_shared }, out);
        }
        let Some(since) = since else {
            self.remove_writer(writer);
            self.follow_unread(writer.0, None, out);
            if !self.holds.is_empty() && !self.awaits_unread() {
                self.check_at(self.now);
            }
            return;
        };
        let number = self.number_of(writer.0, writer.1.origin(is_shared.into()), 0, out);
        self.pass_merged(out);
        if !self.clock.has_own_time() {
            self.reach(number, since.min(out.arrival()), None, out);
        }
        self.follow_unread(writer.0, Some(self.watermark_of(number)), out);
    }

    /// Return the origin that stands for the unread events of a route, if each of its keys has to wait for them.
    pub(super) fn unread_of(&self, port: usize, route: Tag) -> Option<u64> {
        let route = if self.has_own_keys { ALL_ROUTES } else { route };
        let id = OriginId::remote(route, STORE, 1);
        self.numbers.get(&(port, id)).copied()
    }

    /// Whether a key without a writer has to wait for events that a replay has yet to read.
    fn awaits_unread(&self) -> bool {
        let counting = self.slowest.iter().flatten();
        let mut known = counting.filter_map(|(_, number)| self.origins.get(number));
        self.clock.waits_for_unread && known.any(|known| known.id.producer == STORE)
    }

    /// See `News::WaitsLess`.
    fn lower_wait(&mut self, all: Writer, ns: i64, out: &mut Out) {
        let longest = self.state.wait_max;
        if longest <= ns.max(WAIT_MAX) {
            return;
        }
        // The writer that has stated it may have been evicted.
        let mut was_longest = all.1.producer == ANY_PRODUCER;
        for writer in self.writers_in(all) {
            if let Some(known) = self.writers.get_mut(&writer) {
                was_longest |= known.wait.0 == longest;
                known.wait.0 = known.wait.0.min(ns);
            }
        }
        if was_longest {
            let waits = self.writers.range(..).map(|(_, known)| known.wait.0);
            self.state.wait_max = waits.fold(WAIT_MAX, i64::max);
        }
        // Its next visit of the writers finds when each is given up now.
        self.check_at(self.now.saturating_add(HOUR));
        self.tell(all.1.origin(0), News::WaitsLess(ns), out);
    }

    fn retire(&mut self, all: Writer, time: i64, out: &mut Out) {
        self.lower_wait(all, 0, out);
        let mut writers = self.writers_in(all);
        writers.retain(|(_, writer)| writer.producer != STORE);
        for writer in writers.iter().copied() {
            let clock = self.writers.get(&writer).and_then(|known| known.clock);
            let is_own = self.origins_of(writer).all(|(_, known)| !known.is_derived);
            let reported = clock.filter(|(_, age)| is_own && *age == MaxAge::Undeclared);
            let is_expected = self
                .origins_of(writer)
                .any(|(_, it)| it.id.name == EXPECTED);
            if let Some(since) = self.unproven_since(writer).filter(|_| !is_expected) {
                let since = since.max(reported.map_or(UNKNOWN, |(clock, _)| clock));
                self.add_own_gap(writer, Cause::Retired, since, time, out);
            }
        }
        self.end_all_gaps(all.1, time, out);
        if all.1.producer != ANY_PRODUCER {
            return self.remove_writer(all);
        }
        writers.dedup_by_key(|(_, writer)| writer.producer);
        for (port, writer) in writers {
            self.remove_writer((port, writer.with_source(ANY_SOURCE)));
        }
    }

    /// Whether a writer is known, and has not stated that it has stopped.
    pub(super) fn is_running(&self, writer: Writer) -> bool {
        self.writers.get(&writer).is_some_and(|it| !it.has_stopped)
    }

    /// Return the time from which a writer may have events that have not arrived. None if it has none.
    pub(super) fn unproven_since(&self, writer: Writer) -> Option<i64> {
        let counts =
            (self.origins_of(writer)).any(|(_, it)| it.indexed.is_some() && !it.is_declared());
        (self.is_running(writer) && counts).then(|| self.after_watermark(writer))
    }

    /// Forget the writers in `WriterId::range`, and end their origins.
    pub(super) fn remove_writer(&mut self, all: Writer) {
        let numbers: Vec<_> = self.origins_of(all).map(|(number, _)| number).collect();
        for writer in self.writers_in(all) {
            self.writers.remove(&writer);
        }
        self.end(&numbers);
    }

    /// Return for how long a writer is waited for, when it was last heard, and whether earlier events are still to come.
    pub(super) fn standing(&self, (port, writer): Writer, now: i64) -> (i64, i64, bool) {
        if writer.is_local() || writer.producer == STORE {
            return (self.state.wait_max, now, writer.producer == STORE);
        }
        let of = |writer| {
            self.writers
                .get(&(port, writer))
                .cloned()
                .unwrap_or_default()
        };
        let (own, base) = (of(writer), of(writer.with_source(0)));
        let heard_at = own.heard_at.max(base.stored_until);
        let heard_at = base
            .backlog
            .map_or(heard_at, |_| heard_at.max(base.heard_at));
        let is_pending = own.backlog.or(base.backlog).is_some() || base.stored_until >= now.max(1);
        (base.wait.0.max(WAIT_MAX), heard_at, is_pending)
    }

    /// Give up the writers that have been silent for too long, and stop waiting for the slow origins of the others.
    #[inline]
    pub(super) fn expire(&mut self, out: &mut Out) {
        if self.now >= self.state.expires_at {
            self.expire_all(out);
        }
    }

    #[cold]
    fn expire_all(&mut self, out: &mut Out) {
        let (now, mut next) = (self.now, NOTHING);
        let (mut idle, mut silent, mut stale) = (Vec::new(), Vec::new(), Vec::new());
        // The later stages must wait for an origin until its held items are released, which a replay puts off.
        let keeps_held = !self.holds.is_empty() && self.awaits_unread();
        let all = self.writers.range(..).map(|(writer, _)| writer);
        for writer in all.collect::<Vec<_>>() {
            let (wait, heard_at, is_pending) = self.standing(writer, now);
            let mut silent_from = heard_at;
            if !self.is_running(writer) {
                // No gap marks its results, so they wait in full. It may run only once for each window.
                let origins = self.origins_of(writer).filter(|(_, it)| !it.is_declared());
                let held = origins.map(|(_, known)| self.holds_back_from(known));
                silent_from = held.fold(heard_at, i64::max);
            }
            // An earlier stage gets a day longer, so that it can close the windows of a writer that it has given up.
            let is_relayed = self.origins_of(writer).any(|(_, known)| known.is_relayed());
            let ends_at =
                (silent_from.saturating_add(wait)).saturating_add(i64::from(is_relayed) * DAY);
            if ends_at <= now {
                silent.push(writer);
                continue;
            }
            let mut has_idle = false;
            next = next.min(ends_at);
            for (number, known) in self.origins_of(writer) {
                if !may_end(writer.1, out) && !self.is_far_behind(known) {
                    continue;
                }
                if known.is_declared() {
                    if known.renewed_at <= now {
                        idle.push(number);
                    } else {
                        next = next.min(known.renewed_at);
                    }
                    continue;
                }
                let idle_at = (self.holds_back_from(known)).saturating_add(known.idle_max(wait));
                match Self::stale_at(known, wait) {
                    at if at > now => next = next.min(at),
                    // It has had nothing more to send, so it ends without a gap.
                    at if idle_at <= at && !is_pending => next = next.min(now.saturating_add(DAY)),
                    _ if self.is_far_behind(known) => stale.push(number),
                    _ => next = next.min(now.saturating_add(DAY)),
                }
                match idle_at {
                    at if at > now => next = next.min(at),
                    _ if keeps_held && self.held_at(number) != NOTHING => {
                        next = next.min(now.saturating_add(DAY));
                    }
                    at if at <= heard_at && !is_pending => idle.push(number),
                    _ => has_idle = true,
                }
            }
            if (self.writers.get(&writer)).is_some_and(|it| it.has_idle_origins != has_idle)
                && let Some(known) = self.writers.get_mut(&writer)
            {
                known.has_idle_origins = has_idle;
            }
        }
        self.state.expires_at = next;
        for number in stale {
            self.make_stale(number, out);
        }
        for writer in &silent {
            if let Some(since) = self.unproven_since(*writer) {
                self.add_own_gap(*writer, Cause::Offline, since, OPEN, out);
            }
            self.end_gaps(writer.1, now, |gap| gap.cause == Cause::Behind, out);
            idle.extend(self.origins_of(*writer).map(|(number, _)| number));
        }
        for (port, writer) in silent.into_iter().rev() {
            // The other sources of the producer still need the settings of the source 0.
            let others = (port, writer.with_source(1))..=(port, writer.with_source(ANY_SOURCE));
            if writer.source != 0 || self.writers.range(others).next().is_none() {
                self.writers.remove(&(port, writer));
            } else if let Some(known) = self.writers.get_mut(&(port, writer)) {
                (known.backlog, known.is_paused) = (None, false);
            }
        }
        self.forget_passed_gaps();
        self.end(&idle);
        self.end_lag_gaps(out);
        self.renew_merged(out);
        self.renew_held(out);
    }
}
