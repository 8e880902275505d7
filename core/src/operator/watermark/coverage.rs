//! The gaps of a stage on event time: how it finds them, which results they taint, and how it passes them on.
//!
//! Invariant: a gap is passed on before any result or progress that follows it.

use std::collections::BTreeSet;

use super::writers::Writer;
use super::{Arrival, NOTHING, UNKNOWN, Watermarks};
use crate::gap::{AT_NEXT_EVENT, AT_WATERMARK, Cause, Gap, Scope, TIMES};
use crate::hash::mix;
use crate::operator::gaps::Source;
use crate::operator::keyed::Key;
use crate::operator::{Item, Out};
use crate::origin::{ANY_SOURCE, WriterId};
use crate::outage::Outage;
use crate::progress::{News, SKEW_MAX};
use crate::registry::STATE_PARTIAL;

/// Gaps are extended in steps of this length, so that accepting them has an effect, ns.
const EXTENSION: i64 = 600 * super::SECOND;

/// Returns the first and the last time of the results that may be missing if items between two times are.
pub(in crate::operator) type Widen = Box<dyn Fn(i64, i64) -> (i64, i64) + Send>;

impl Watermarks {
    /// Return the taints of a result of a key that depends on its items from `first` to `last`.
    #[inline]
    pub(in crate::operator) fn gap_taints(&self, key: &Key, first: i64, last: i64) -> u64 {
        if self.gaps.is_empty() || !self.has_gap(key, |gap| gap.overlaps(first, last)) {
            return 0;
        }
        STATE_PARTIAL
    }

    /// Record that a key is due, if that is only because the stage does not wait for one of its writers.
    pub(in crate::operator) fn record_given_up(&mut self, key: &Key, due: i64) {
        let may_return = |gap: &Gap| gap.is_open() || gap.cause == Cause::Retired;
        if !self.gaps.is_empty()
            && self.has_gap(key, |gap| may_return(gap) && gap.overlaps(due, due))
            && let Some(entry) = self.keys.get_mut(key)
        {
            entry.state.given_up = entry.state.given_up.max(Some(due));
            self.state.has_given_up = true;
        }
    }

    /// Whether a session, a timer or a state of a key has ended without waiting for an item with this time.
    #[inline]
    pub(in crate::operator) fn has_given_up(&self, key: &Key, time: i64) -> bool {
        self.state.has_given_up
            && self
                .keys
                .get(key)
                .is_some_and(|it| Some(time) <= it.state.given_up)
    }

    /// Record that the watermark of a key has fired its timers up to a time.
    pub(in crate::operator) fn record_timer(&mut self, key: &Key, due: i64) {
        if let Some(entry) = self.keys.get_mut(key) {
            entry.state.given_up = entry.state.given_up.max(Some(due));
        }
    }

    /// Taint and report an item if a timer has fired without it, and return whether one has.
    ///
    /// Its origin was not waited for, or its clock was set back. An item that is merely out of order is left to the stage.
    pub(in crate::operator) fn check_timers(
        &self,
        item: &mut Item,
        arrival: &Arrival,
        out: &mut Out,
    ) -> bool {
        let (key, time) = (&item.key, arrival.time);
        let fired = self.keys.get(key).and_then(|it| it.state.given_up);
        let Some(fired) = fired.filter(|due| time <= *due) else {
            return false;
        };
        // The watermark of a shared key does not go back for a new origin.
        let is_in_order =
            time > self.of_key(key) || (arrival.origin != 0 && time > arrival.own_watermark);
        let is_late = is_in_order || self.gap_taints(key, time, time) != 0;
        if is_late {
            self.lose_late(key, item, (time, fired), out);
            item.mark(STATE_PARTIAL);
        }
        is_late
    }

    fn has_gap(&self, key: &Key, which: impl Fn(&Gap) -> bool) -> bool {
        self.first_gap(key, which).is_some()
    }

    fn first_gap(&self, key: &Key, which: impl Fn(&Gap) -> bool) -> Option<i64> {
        let mut writers = self.sources_of(key).to_vec();
        let count = writers.len();
        writers.push(WriterId::default());
        let source = Source {
            key,
            writers: &writers,
            is_shared: self.is_shared(key),
        };
        // A key waits for its only writer, however far behind that is.
        let has_one_writer = count <= 1 && !source.is_shared;
        let is_of_writer = |gap: &Gap| match gap.scope {
            Scope::Writer => true,
            // See `Announcer::name_devices`.
            Scope::Device(_) => (self.gaps.of(writers[0]..=writers[0])).any(|(_, own)| own == gap),
            _ => false,
        };
        let applies =
            |gap: &Gap| !(has_one_writer && gap.cause == Cause::Behind && is_of_writer(gap));
        // See `is_gap_of`.
        let is_of_other = |gap: &Gap| {
            let mut own = writers.iter().flat_map(|own| own.covering());
            self.has_own_keys
                && !source.is_shared
                && (gap.cause, &gap.scope) == (Cause::Retired, &Scope::Writer)
                && !own.any(|own| self.gaps.of(own..=own).any(|(_, known)| known == gap))
        };
        let found = self
            .gaps
            .find(source)
            .filter(|(_, gap)| which(gap) && applies(gap) && !is_of_other(gap));
        found.map(|(_, gap)| gap.since).min()
    }

    /// Record that this stage has lost items of a key, or has stopped waiting for them.
    #[cold]
    pub(in crate::operator) fn lose(
        &mut self,
        cause: Cause,
        key: &Key,
        times: (i64, i64),
        out: &mut Out,
    ) {
        let (writer, gap) = self.find_gap(cause, key, times, None, out);
        self.set_gap(writer, &gap, out);
    }

    /// Like `lose`, for one item, whose writer the gap then names.
    #[cold]
    pub(in crate::operator) fn lose_item(
        &mut self,
        cause: Cause,
        key: &Key,
        item: &Item,
        time: i64,
        out: &mut Out,
    ) {
        if cause == Cause::Late {
            self.invalidate(key, item, time, out);
            if !self.signal.loses_items() {
                return;
            }
        }
        let (writer, gap) = self.find_gap(cause, key, (time, time), Some(item), out);
        self.set_gap(writer, &gap, out);
    }

    /// Like `lose_result`, for the results that an item is too late for.
    #[cold]
    pub(in crate::operator) fn lose_late(
        &self,
        key: &Key,
        item: &Item,
        times: (i64, i64),
        out: &mut Out,
    ) {
        self.invalidate(key, item, item.time, out);
        if self.signal.loses_items() {
            let (writer, gap) = self.find_gap(Cause::Late, key, times, Some(item), out);
            self.tell(writer.origin(0), News::Gap(gap), out);
        }
    }

    /// Like `lose`, for the results between two times. It affects no other result of this stage.
    #[cold]
    pub(in crate::operator) fn lose_result(
        &self,
        cause: Cause,
        key: &Key,
        times: (i64, i64),
        out: &mut Out,
    ) {
        let (writer, gap) = self.find_gap(cause, key, times, None, out);
        self.tell(writer.origin(0), News::Gap(gap), out);
    }

    fn find_gap(
        &self,
        cause: Cause,
        key: &Key,
        times: (i64, i64),
        item: Option<&Item>,
        out: &mut Out,
    ) -> (WriterId, Gap) {
        let sources = self.sources_of(key);
        let writer = sources.last().copied().unwrap_or_default();
        // Any writer of the key can hold the gap, but an operator must not be told of the wrong one.
        let only = (sources.len() == 1 && !self.is_shared(key)).then_some(writer);
        let of_item = item.map(|item| item.origin.id.writer());
        let named = of_item.filter(|it| *it != WriterId::default()).or(only);
        let named = named.unwrap_or_default();
        let [since, until] = [times.0, times.1].map(|time| time.clamp(TIMES.0, TIMES.1));
        let mut gap = Gap::new(cause, Scope::Key(key.clone()), since, until);
        gap.root = named.producer;
        gap.is_repaired = cause == Cause::Late && self.signal.is_on();
        out.found(named, &gap);
        (writer, gap)
    }

    /// Return the earliest time that the next event of a writer may have.
    pub(super) fn after_watermark(&self, writer: Writer) -> i64 {
        let counting = self
            .origins_of(writer)
            .filter(|(_, it)| it.indexed.is_some() && !it.is_declared());
        let known = counting
            .map(|(_, it)| it.watermark)
            .filter(|at| *at != UNKNOWN);
        let least = known.min().unwrap_or(UNKNOWN);
        least.saturating_sub(self.clock.grace).saturating_add(1)
    }

    /// Take a gap of an input.
    pub(super) fn take_gap(&mut self, writer: Writer, mut gap: Gap, out: &mut Out) {
        if self.clock.has_own_time() {
            gap.retime();
        }
        gap.id = gap.id.wrapping_add(writer.0 as u64);
        if writer.1.source != ANY_SOURCE {
            return self.resolve_gap(writer, gap, out);
        }
        if self.writers_in(writer).is_empty() {
            self.writer((writer.0, writer.1.with_source(0)), out);
        }
        for known in self.writers_in(writer) {
            self.resolve_gap(known, gap.clone(), out);
        }
        if gap.scope == Scope::Writer && !gap.is_open() {
            self.producer_gaps.set(writer.1, &gap);
        }
    }

    /// Give a new writer the gaps of its whole producer.
    pub(super) fn inherit_gaps(&mut self, writer: Writer, out: &mut Out) {
        let [_, wider @ ..] = writer.1.covering();
        let gaps = wider
            .iter()
            .flat_map(|all| self.producer_gaps.of(*all..=*all));
        for gap in gaps.map(|(_, gap)| gap.clone()).collect::<Vec<_>>() {
            self.resolve_gap(writer, gap, out);
        }
    }

    fn resolve_gap(&mut self, writer: Writer, mut gap: Gap, out: &mut Out) {
        if gap.since == AT_WATERMARK {
            // One report may have many gaps of a writer with many origins.
            let known = self.gap_starts.get(&writer).copied();
            gap.since = known.unwrap_or_else(|| self.after_watermark(writer));
            self.gap_starts.insert(writer, gap.since);
        }
        if gap.until == AT_NEXT_EVENT {
            self.state.has_unfinished_gaps = true;
        }
        if gap.since <= gap.until || gap.is_filled {
            self.set_gap(writer.1, &gap, out);
        }
    }

    /// End the gaps that wait for the next event of a writer, which has this time.
    #[cold]
    pub(super) fn finish_gaps(&mut self, writer: WriterId, time: i64, out: &mut Out) {
        let is_unfinished = |gap: &Gap| gap.until == AT_NEXT_EVENT;
        if self
            .gaps
            .of(writer..=writer)
            .any(|(_, gap)| is_unfinished(gap))
        {
            let until = time.saturating_add(self.clock.behind - 1).min(TIMES.1);
            self.end_gaps(
                writer,
                until,
                |gap| is_unfinished(gap) && gap.since <= until,
                out,
            );
            self.state.has_unfinished_gaps = self.gaps.of(..).any(|(_, gap)| is_unfinished(gap));
        }
    }

    /// Return the id of the gap that this stage finds in a writer for a cause.
    pub(super) fn own_id(&self, port: usize, cause: Cause) -> u64 {
        mix(mix(self.stage ^ port as u64) ^ cause as u64)
    }

    fn own_gap(&self, (port, writer): Writer, cause: Cause) -> Option<&Gap> {
        let mut gaps = self.gaps.of(writer..=writer).map(|(_, gap)| gap);
        gaps.find(|gap| gap.id == self.own_id(port, cause))
    }

    /// Record that the stage has stopped waiting for a writer.
    pub(super) fn add_own_gap(
        &mut self,
        writer: Writer,
        cause: Cause,
        since: i64,
        until: i64,
        out: &mut Out,
    ) {
        let earlier = self.own_gap(writer, cause);
        if since > until || earlier.is_some_and(Gap::is_open) {
            return;
        }
        let root = self.origins_of(writer).next().map(|(_, known)| known.root);
        let gap = Gap {
            id: self.own_id(writer.0, cause),
            root: root.unwrap_or(writer.1.producer),
            ..Gap::new(
                cause,
                Scope::Writer,
                earlier.map_or(since, |gap| gap.since.min(since)),
                until,
            )
        };
        out.found(writer.1, &gap);
        self.set_gap(writer.1, &gap, out);
    }

    /// Undo `add_own_gap`, because the stage waits for the writer again.
    pub(super) fn fill_own_gap(&mut self, writer: Writer, cause: Cause, out: &mut Out) {
        if let Some(mut gap) = self
            .own_gap(writer, cause)
            .filter(|it| it.is_open())
            .cloned()
        {
            (gap.is_filled, gap.until) = (true, self.now.max(gap.since));
            out.found(writer.1, &gap);
            self.set_gap(writer.1, &gap, out);
        }
    }

    /// Let some gaps of the writers in `WriterId::range` end at a time, unless they end earlier.
    pub(super) fn end_gaps(
        &mut self,
        all: WriterId,
        until: i64,
        which: impl Fn(&Gap) -> bool,
        out: &mut Out,
    ) {
        let found = self.gaps.of(all.range());
        let found = found.filter(|(_, gap)| gap.until > until && which(gap));
        for (writer, mut gap) in found.map(|(of, gap)| (of, gap.clone())).collect::<Vec<_>>() {
            (gap.until, gap.is_filled) = (until, until < gap.since);
            if (0..self.clock.ports).any(|port| gap.id == self.own_id(port, gap.cause)) {
                out.found(writer, &gap);
            }
            self.set_gap(writer, &gap, out);
        }
    }

    /// End the gaps of retired writers, here and in the later stages.
    pub(super) fn end_all_gaps(&mut self, all: WriterId, time: i64, out: &mut Out) {
        self.pass_gaps_end(all, time, out);
        self.end_gaps(all, time, |_| true, out);
        self.producer_gaps.end_at(all, time);
    }

    /// See `News::GapsEnd`. The earlier stage does not know the gaps that this one has found, so they remain.
    pub(super) fn take_gaps_end(&mut self, all: WriterId, time: i64, out: &mut Out) {
        let found = self.gaps.of(all.range()).map(|(_, gap)| gap);
        let is_own =
            |gap: &&Gap| (0..self.clock.ports).any(|it| gap.id == self.own_id(it, gap.cause));
        let own: BTreeSet<_> = found.filter(is_own).map(|gap| gap.id).collect();
        self.pass_gaps_end(all, time, out);
        self.end_gaps(all, time, |gap| !own.contains(&gap.id), out);
        self.producer_gaps.end_at(all, time);
        for (writer, gap) in self
            .gaps
            .of(all.range())
            .filter(|(_, gap)| gap.until > time)
        {
            self.pass_gap(writer, gap, out);
        }
    }

    /// Pass on a time that is after all results which may be missing because of the items so far.
    fn pass_gaps_end(&self, all: WriterId, time: i64, out: &mut Out) {
        let last = time.max(self.now.saturating_add(SKEW_MAX)).min(TIMES.1);
        let last = (self.widen)(last, last).1.max(last);
        let last = last.saturating_add(self.clock.horizon).min(TIMES.1);
        self.tell(all.origin(0), News::GapsEnd(last), out);
    }

    pub(super) fn set_gap(&mut self, writer: WriterId, gap: &Gap, out: &mut Out) {
        let mut own = self.gaps.of(writer..=writer).map(|(_, known)| known);
        let known = own
            .find(|it| self.signal.is_on() && it.id == gap.id)
            .cloned();
        drop(own);
        if self.gaps.set(writer, gap) {
            if self.signal.is_on() {
                self.invalidate_gap(writer, known.as_ref(), gap, out);
            }
            self.pass_gap(writer, gap, out);
            if self.has_own_keys && gap.is_filled && gap.scope == Scope::Writer {
                self.fill_for_left_keys(writer, gap, out);
            }
        }
    }

    pub(super) fn pass_gap(&self, writer: WriterId, gap: &Gap, out: &mut Out) {
        let passed = self.gap_in_results(gap);
        if passed.since <= passed.until || gap.is_filled {
            self.tell_gap(writer, passed, out);
        }
        self.pass_extension(writer, gap, UNKNOWN, out);
    }

    fn tell_gap(&self, writer: WriterId, gap: Gap, out: &mut Out) {
        if self.stage == 0 {
            return self.tell(writer.origin(0), News::Gap(gap), out);
        }
        for own in self.by_own_keys(writer, gap) {
            self.tell(writer.origin(0), News::Gap(own), out);
        }
    }

    /// Pass an outage on. The results of the items before it count as values from before it.
    pub(super) fn pass_outage(&self, writer: WriterId, mut outage: Box<Outage>, out: &mut Out) {
        let results_of = |time: i64| {
            let time = time.clamp(TIMES.0, TIMES.1);
            (self.widen)(time, time)
        };
        outage.stale_until = results_of(outage.stale_until).1;
        if self.state.has_shared_keys && !matches!(outage.gap.scope, Scope::Key(_)) {
            // Any key may depend on the writer. One that has a result in the next window is still measured.
            outage.leave_writer();
            outage.applies_from = results_of(outage.stale_until.saturating_add(1)).0;
        }
        self.tell(writer.origin(0), News::Outage(outage), out);
    }

    /// Record what `Outages::sweep` has returned.
    pub(in crate::operator) fn give_up_outages(
        &mut self,
        gap: Option<(WriterId, Gap)>,
        out: &mut Out,
    ) {
        if let Some((writer, gap)) = gap {
            out.found(writer, &gap);
            self.set_gap(writer, &gap, out);
        }
    }

    /// Return a time before which nothing is due, and no known origin has further items.
    pub(in crate::operator) fn least(&self) -> i64 {
        let due = self.waiting.iter().map(|(_, due, _)| *due);
        let origins = self.origins.range(..).map(|(_, known)| known);
        let origins = origins.filter(|it| it.indexed.is_some() || it.is_behind);
        (origins.map(|it| it.watermark).chain(due).min()).unwrap_or(UNKNOWN)
    }

    /// Return a gap with the keys and times of the results that the missing items would have been part of.
    fn gap_in_results(&self, gap: &Gap) -> Gap {
        let mut gap = gap.clone();
        if self.state.has_shared_keys && gap.scope == Scope::Writer {
            // Their results have the merged origin.
            gap.scope = Scope::All;
        }
        let (since, until) = (self.widen)(gap.since.max(TIMES.0), gap.until.min(TIMES.1));
        gap.since = since.max(TIMES.0);
        gap.until = if gap.is_open() {
            NOTHING
        } else {
            until.min(TIMES.1)
        };
        gap.id ^= self.stage;
        gap
    }

    /// Whether a gap affects results after its end. A state begins with its consumer, so it lacks nothing from before that.
    fn lasts(&self, gap: &Gap) -> bool {
        gap.cause != Cause::BeforeStart && gap.until > self.state.accepted_until
    }

    /// Pass on the gap of the results within `Clock::horizon` after a gap, unless that ends at or before `told`.
    fn pass_extension(&self, writer: WriterId, gap: &Gap, told: i64, out: &mut Out) {
        if self.clock.horizon == 0 || !(gap.is_filled || (self.lasts(gap) && !gap.is_open())) {
            return;
        }
        let mut gap = self.gap_in_results(gap);
        let end = gap.until.saturating_add(self.clock.horizon).min(TIMES.1);
        (gap.id, gap.cause) = (mix(gap.id), Cause::Tainted);
        (gap.since, gap.until) = (gap.until.min(TIMES.1), end.min(self.state.extended_until));
        if end > told && (gap.since < gap.until || gap.is_filled) {
            self.tell_gap(writer, gap, out);
        }
    }

    /// Keep the gaps within `Clock::horizon` ahead of the results and the progress. Call it before passing any on.
    #[inline]
    pub(in crate::operator) fn extend_gaps(&mut self, out: &mut Out) {
        if self.clock.horizon == 0 || self.gaps.is_empty() {
            return;
        }
        let (told, reached) = (
            self.state.extended_until,
            self.state.inputs[0].newest.max(self.now),
        );
        if reached >= told {
            self.state.extended_until = reached.saturating_add(EXTENSION);
            for (writer, gap) in self.gaps.of(..) {
                self.pass_extension(writer, gap, told, out);
            }
        }
    }

    /// Return the start of the earliest gap of a key from `first` to `last` that affects the results after it.
    pub(in crate::operator) fn lasting_gap(&self, key: &Key, first: i64, last: i64) -> Option<i64> {
        if self.gaps.is_empty() {
            return None;
        }
        self.first_gap(key, |gap| self.lasts(gap) && gap.overlaps(first, last))
    }

    /// Pass on that results of a key may be missing because of an earlier gap. It replaces a gap with the same start.
    #[cold]
    pub(in crate::operator) fn omit_results(
        &self,
        key: &Key,
        since: i64,
        until: i64,
        out: &mut Out,
    ) {
        let known = self.keys.get(key).and_then(|it| it.state.sources.last());
        let mut gap = Gap::at(Cause::Tainted, key, since);
        (gap.id, gap.until) = (mix(gap.id ^ self.stage), until.min(TIMES.1));
        self.tell(
            known.copied().unwrap_or_default().origin(0),
            News::Gap(gap),
            out,
        );
    }

    /// Pass the gaps of the writers of a key on as gaps of that key, because its results no longer name those writers.
    #[cold]
    pub(super) fn pass_gaps_of(&self, key: &Key, out: &mut Out) {
        for writer in self
            .keys
            .get(key)
            .iter()
            .flat_map(|it| it.state.sources.iter())
        {
            let gaps = self.gaps.of(*writer..=*writer).map(|(_, gap)| gap);
            for gap in gaps.filter(|gap| {
                gap.scope == Scope::Writer && !gap.is_open() && gap.cause != Cause::Retired
            }) {
                let own = Gap::new(gap.cause, Scope::Key(key.clone()), gap.since, gap.until);
                self.pass_gap(
                    *writer,
                    &Gap {
                        root: gap.root,
                        ..own
                    },
                    out,
                );
            }
        }
    }

    /// Record that any origin may write some key.
    pub(super) fn share_gaps(&mut self, out: &mut Out) {
        if !std::mem::replace(&mut self.state.has_shared_keys, true) {
            for (writer, gap) in self.gaps.of(..) {
                self.pass_gap(writer, gap, out);
            }
        }
    }

    /// Iterate over the gaps of some writers.
    pub(in crate::operator) fn gaps(
        &self,
        writers: impl std::ops::RangeBounds<WriterId>,
    ) -> impl Iterator<Item = (WriterId, &Gap)> {
        self.gaps.of(writers)
    }

    /// See `Gaps::is_merged`.
    pub(in crate::operator) fn has_merged_gaps(&self, writer: WriterId) -> bool {
        self.gaps.is_merged(writer)
    }

    /// Remove a gap, without passing that on.
    pub(in crate::operator) fn forget_gap(&mut self, writer: WriterId, gap: &Gap) {
        let filled = Gap {
            is_filled: true,
            ..gap.clone()
        };
        self.gaps.set(writer, &filled);
    }

    /// Remove the gaps that no further result can overlap.
    pub(super) fn forget_passed_gaps(&mut self) {
        if self.gaps.is_empty() && self.producer_gaps.is_empty() {
            return;
        }
        let reach = self.clock.lookback.saturating_add(self.clock.grace);
        let reach = reach.saturating_add(self.clock.horizon);
        let passed = self.least().saturating_sub(reach);
        self.gaps.forget(passed);
        self.producer_gaps.forget(passed);
    }
}
