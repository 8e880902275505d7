//! What a stage on event time tells the later ones: the origins of its results, and their progress.
//!
//! An origin that writes a key stays an origin behind the stage, under another name. The **merged** origin has the
//! minimum of all origins. It is the origin of the results of shared keys, and stands for the origins without results.
//! It ends when all origins have ended and nothing is due, and begins again with the next origin.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::declared::{self, DECLARED};
use super::keys::NEWEST;
use super::{Arrival, Beat, NOTHING, PORTS, UNKNOWN, WAIT_MAX, Watermarks};
use crate::event::Tag;
use crate::operator::keyed::Key;
use crate::operator::{Item, Lead, Out};
use crate::origin::{
    DERIVED, EXPLICIT, Origin, OriginId, SHARED, STAND_IN, SUCCESSOR, WRITERS_MAX, WriterId,
};
use crate::progress::{MERGED_ROOT, MaxAge, News, Progress};

/// The name of the merged origin before a stage has changed it.
const MERGED: u64 = u64::MAX - 1;
/// The name of an origin that never begins. Its end tells stages without origins that the time of storage has advanced.
pub(super) const TICK: u64 = u64::MAX - 5;
/// `State::merged_told` while the merged origin has ended.
const MERGED_ENDED: i64 = UNKNOWN + 1;

/// The fields of `Watermarks` that last only from an input until `pass_on`. A stage that pauses in between saves them.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(in crate::operator) struct Pending {
    now: i64,
    followed: Option<i64>,
    untold: Vec<u64>,
    ended: BTreeMap<u64, OriginId>,
    has_tick: bool,
    clock_report: Option<(WriterId, i64, MaxAge)>,
}

impl Watermarks {
    pub(in crate::operator) fn pending(&self) -> Pending {
        Pending {
            now: self.now,
            followed: self.followed,
            untold: self.untold.clone(),
            ended: self.ended.clone(),
            has_tick: self.has_tick,
            clock_report: self.clock_report,
        }
    }

    /// Restore what `pending` has returned.
    pub(in crate::operator) fn continue_with(&mut self, pending: Pending) {
        Pending {
            now: self.now,
            followed: self.followed,
            untold: self.untold,
            ended: self.ended,
            has_tick: self.has_tick,
            clock_report: self.clock_report,
        } = pending;
        self.has_ready = true;
    }

    /// See `Operator::lead`.
    pub(in crate::operator) fn lead(&mut self, lead: Lead) {
        (self.stage, self.lead, self.signal) = (lead.stage, lead.beat, lead.signal);
        self.has_own_keys = lead.has_own_keys;
    }

    /// Pass progress on with this beat, while the items keep their origins.
    pub(in crate::operator) fn announce(&mut self, beat: Beat) {
        self.lead = Some(beat);
    }

    /// The number that tells the results of this stage from those of others.
    pub(in crate::operator) fn stage(&self) -> u64 {
        self.stage
    }

    pub(in crate::operator) fn merged_id(&self) -> OriginId {
        self.output_id(0, OriginId::local(MERGED))
    }

    pub(super) fn output_id(&self, port: usize, id: OriginId) -> OriginId {
        match self.stage {
            0 => id,
            _ if id.name == DECLARED => id,
            stage => id.behind(stage.wrapping_add(port as u64)),
        }
    }

    fn output_of(&self, number: u64) -> Option<OriginId> {
        match self.origins.get(&number) {
            Some(known) => Some(self.output_id(known.port, known.id)),
            None if number < PORTS => Some(self.merged_id()),
            None => self.ended.get(&number).copied(),
        }
    }

    /// Return the origin of a result of a key. If its slowest writer has reached `implies`, the result says so.
    pub(in crate::operator) fn result_origin(
        &mut self,
        key: &Key,
        mut implies: i64,
        out: &mut Out,
    ) -> Origin {
        let mut entry = self.keys.get(key).map(|entry| &entry.state);
        if entry.is_some_and(|known| known.floor == UNKNOWN) {
            // Even after a provisional or an early result, the later stages must learn of the key's next writers.
            self.finalize(key, UNKNOWN + 1);
            entry = self.keys.get(key).map(|entry| &entry.state);
        }
        let is_adopted = self.adopted.as_ref() == Some(key);
        let entry = entry.filter(|_| !is_adopted);
        let mut writers = entry.map_or(&[][..], |known| &known.writers);
        if writers.len() > WRITERS_MAX {
            // An event cannot name so many.
            (writers, implies) = (&[0], NOTHING);
        }
        if let Some(origin) = entry.and_then(|known| known.output.as_deref())
            && implies == NOTHING
            && origin.published == 0
            && self.ended.is_empty()
            && writers.iter().all(|own| self.origins.get(own).is_some())
        {
            return origin.clone();
        }
        let (watermark, slowest) = self.slowest_of(writers);
        if slowest == NEWEST {
            implies = NOTHING;
            self.tell(self.merged_id(), News::Writes(key.clone(), News::LEFT), out);
        }
        let slowest = if writers.contains(&slowest) {
            slowest
        } else {
            0
        };
        // The pairs of a join all have the origin of its first input.
        let is_left = |own: &&u64| self.origins.get(own).is_none_or(|known| known.port == 0);
        let left = writers.iter().find(is_left).copied();
        let first = left.filter(|_| self.clock.ports > 1).unwrap_or(slowest);
        let id = self.output_of(first).unwrap_or_else(|| self.merged_id());
        let others = writers.iter().filter_map(|own| self.output_of(*own));
        // A result of a join also waits for an input on which its key has no writer.
        let needs_merged = slowest < PORTS || writers.iter().any(|own| self.owes(*own));
        let others = others.chain(needs_merged.then(|| self.merged_id()));
        // If a join still has a writer on one input, the later stages must not wait for that one alone.
        let has_no_writer = |own: &u64| *own >= PORTS && self.origins.get(own).is_none();
        let is_stand_in = id == self.merged_id() && writers.iter().all(has_no_writer);
        let mut others: Vec<_> = others.filter(|other| *other != id).collect();
        others.dedup();
        let is_implicit = implies != NOTHING && watermark.min(self.held_at(first)) >= implies;
        let has_ended = is_adopted || writers.iter().any(|own| self.output_of(*own).is_none());
        let origin = Origin {
            id,
            others: (!others.is_empty()).then(|| others.into()),
            flags: DERIVED
                | if is_implicit { 0 } else { EXPLICIT }
                | if has_ended { SUCCESSOR } else { 0 }
                | if is_stand_in { STAND_IN } else { 0 },
            epoch: 0,
            published: self.origins.get(&first).map_or(0, |known| known.published),
        };
        if has_ended && !self.gaps.is_empty() {
            self.pass_gaps_of(key, out);
        }
        if id == self.merged_id() || needs_merged {
            self.pass_merged(out);
        }
        if self.clock.ports > 1
            && !is_adopted
            && let Some(entry) = self.keys.get_mut(key)
        {
            entry.state.output = Some(Box::new(origin.clone()));
        }
        origin
    }

    /// Return the earliest time that a result may have after a watermark.
    pub(super) fn reached(&self, watermark: i64) -> i64 {
        match watermark {
            UNKNOWN => UNKNOWN,
            _ => watermark.saturating_sub(self.clock.delay).saturating_add(1),
        }
    }

    /// Return the first watermark that is worth passing on after `told` was.
    #[inline]
    pub(super) fn next_told(&self, told: impl Into<Option<i64>>) -> i64 {
        let (Some(told), Some(beat)) = (told.into(), self.clock.passes.or(self.lead)) else {
            return NOTHING;
        };
        let next = beat.after(self.reached(told));
        next.saturating_sub(1).saturating_add(self.clock.delay)
    }

    pub(super) fn tell(&self, origin: OriginId, news: News, out: &mut Out) {
        if self.lead.is_some() {
            out.progress(Progress {
                origin,
                epoch: 0,
                news,
            });
        }
    }

    fn news(&self, watermark: i64, root: Tag, is_derived: bool) -> News {
        News::Reached {
            time: self.reached(watermark),
            is_derived: is_derived || self.stage != 0,
            root,
        }
    }

    fn tell_origin(&mut self, number: u64, out: &mut Out) {
        let held_at = self.held_at(number);
        if let Some(known) = self
            .origins
            .get_mut(&number)
            .filter(|it| it.told.is_some_and(|told| told < held_at))
        {
            let (port, id, watermark) = (known.port, known.id, known.watermark.min(held_at));
            known.told = Some(watermark);
            let (root, is_derived) = (known.root, known.is_derived);
            let news = self.news(watermark, root, is_derived);
            self.tell(self.output_id(port, id), news, out);
        }
    }

    /// Keep the progress that is passed on for an origin before the time of an item, which has this number.
    pub(in crate::operator) fn hold(&mut self, origin: u64, time: i64, number: u64) {
        self.holds.extend([origin, 0].map(|of| (of, time, number)));
    }

    /// Undo `hold`.
    pub(in crate::operator) fn release(&mut self, origin: u64, time: i64, number: u64) {
        for of in [origin, 0] {
            self.holds.remove(&(of, time, number));
        }
        if self.untold.last() != Some(&origin) {
            self.untold.push(origin);
        }
    }

    /// Return the highest watermark that may be passed on for an origin, or with 0 for the merged one.
    #[inline]
    pub(in crate::operator) fn held_at(&self, origin: u64) -> i64 {
        let first = self.holds.range((origin, UNKNOWN, 0)..).next();
        let own = first.filter(|(of, ..)| *of == origin);
        own.map_or(NOTHING, |(_, time, _)| time.saturating_sub(1))
    }

    /// Whether an origin has ended, but has items that are held or have just been released. Only the merged origin is then
    /// kept before their times, so the later stages have to wait for it on their keys.
    pub(super) fn owes(&self, number: u64) -> bool {
        number >= PORTS
            && self.output_of(number).is_none()
            && (self.held_at(number) != NOTHING || self.untold.contains(&number))
    }

    /// Pass the progress of an origin on from now on.
    pub(super) fn pass_origin(&mut self, number: u64, out: &mut Out) {
        if let Some(known) = self.origins.get_mut(&number)
            && known.told.is_none()
        {
            // Results that are due may still wait, so this only says that the origin exists.
            known.told = Some(UNKNOWN);
            let (port, id, root, is_derived) = (known.port, known.id, known.root, known.is_derived);
            let id = self.output_id(port, id);
            self.ended.retain(|_, ended| *ended != id);
            self.tell(id, self.news(UNKNOWN, root, is_derived), out);
            self.untold.push(number);
        }
    }

    /// See to it that the later stages wait for an origin which may have no results.
    pub(super) fn pass_merged_for(&mut self, number: u64, out: &mut Out) {
        if self.origins.len() == 1 {
            self.pass_origin(number, out);
        } else if (self.origins.get(&number)).is_some_and(|known| known.told.is_none()) {
            self.pass_merged(out);
        }
    }

    /// Pass the progress of the merged origin on from now on.
    pub(in crate::operator) fn pass_merged(&mut self, out: &mut Out) {
        if self.merged_told().is_none() && self.lead.is_some() {
            self.state.merged_told = Some(UNKNOWN);
            (0..self.clock.ports).for_each(|port| self.use_input(port));
            let news = self.news(UNKNOWN, Tag::default(), true);
            self.tell(self.merged_id(), news, out);
        }
    }

    /// Tell the later stages that the merged origins still count. An announcer repeats its own in each report.
    pub(super) fn renew_merged(&self, out: &mut Out) {
        let passed = self
            .origins
            .range(..)
            .filter(|(_, it)| it.is_merged() && it.told.is_some());
        let passed = passed.map(|(_, known)| self.output_id(known.port, known.id));
        let all = passed.chain(self.merged_told().map(|_| self.merged_id()));
        for id in all.take_while(|_| self.stage != 0) {
            self.tell(id, self.news(UNKNOWN, Tag::default(), true), out);
        }
    }

    /// Repeat the progress of the origins that are held back, so that the later stages do not take them for offline.
    pub(super) fn renew_held(&self, out: &mut Out) {
        for (number, known) in self.origins.range(..) {
            if let Some(told) = known
                .told
                .filter(|_| self.held_at(number) < known.watermark)
            {
                let news = self.news(told, known.root, known.is_derived);
                self.tell(self.output_id(known.port, known.id), news, out);
            }
        }
    }

    /// Return the last time of the merged origin that was passed on, unless that origin has ended.
    #[inline]
    pub(super) fn merged_told(&self) -> Option<i64> {
        self.state.merged_told.filter(|told| *told != MERGED_ENDED)
    }

    /// Whether it has had origins, none of them counts any more, and no result is due soon, as that of a wrong date is not.
    #[inline]
    fn is_exhausted(&self) -> bool {
        self.is_free()
            && self.state.inputs[0].has_begun
            && self.held_at(0) >= self.now.saturating_add(WAIT_MAX)
            && self.overdue(self.now.saturating_add(WAIT_MAX)).is_none()
    }

    /// Say that an origin writes a key, whose results up to `after` are final.
    pub(super) fn pass_writer(&mut self, key: &Key, after: i64, number: u64, out: &mut Out) {
        self.pass_origin(number, out);
        if let Some(id) = self.output_of(number) {
            self.tell(id, News::Writes(key.clone(), after), out);
        }
    }

    /// Return the watermark of the merged origin, and the news of it.
    fn merged(&self) -> (i64, News) {
        let inputs = self.state.inputs[..self.clock.ports].iter();
        let least = inputs.map(|input| input.watermark).zip(0..).min();
        let (watermark, port) = least.unwrap_or((UNKNOWN, 0));
        let watermark = watermark.min(self.held_at(0));
        let slowest = self.slowest[port].first();
        let slowest = slowest.and_then(|(_, number)| self.origins.get(number));
        // Which origin is the slowest can change without news. Only an announcer repeats its own.
        let slowest = slowest.filter(|_| self.stage == 0);
        let root = slowest.map_or(MERGED_ROOT, |known| known.root);
        (watermark, self.news(watermark, root, true))
    }

    /// Pass on what has changed. All results that were due have been emitted.
    #[inline]
    pub(in crate::operator) fn pass_on(&mut self, out: &mut Out) {
        self.adopted = None;
        while let Some(number) = self.untold.pop() {
            self.tell_origin(number, out);
        }
        // The keys of an origin that has ended may still have results.
        let is_followed = || (0..PORTS).any(|port| self.first_waiting(port).is_some());
        let is_needed = self.state.merged_told == Some(MERGED_ENDED)
            || (!self.ended.is_empty() && is_followed());
        if is_needed && !self.is_exhausted() {
            self.pass_merged(out);
        }
        if let Some(told) = self.merged_told() {
            let inputs = self.state.inputs[..self.clock.ports].iter();
            if inputs
                .map(|input| input.watermark)
                .chain([self.held_at(0)])
                .min()
                >= Some(self.next_told(told))
            {
                let (watermark, news) = self.merged();
                self.state.merged_told = Some(watermark);
                self.tell(self.merged_id(), news, out);
            }
            if self.is_exhausted() {
                self.state.merged_told = Some(MERGED_ENDED);
                self.tell(self.merged_id(), News::Ended, out);
            }
        }
        while let Some((_, id)) = self.ended.pop_first() {
            let news = match id.name {
                DECLARED => declared::ended(),
                _ => News::Ended,
            };
            self.tell(id, news, out);
        }
        if std::mem::take(&mut self.has_tick) && self.is_free() {
            self.tell(OriginId::local(TICK), News::Ended, out);
        }
        if let Some((writer, time, max_age)) = self.clock_report.take() {
            self.tell(writer.origin(0), News::Clock { time, max_age }, out);
        }
    }

    /// Register an item that keeps its origin, and so tells the later stages of its time itself.
    pub(in crate::operator) fn pass_item(&mut self, item: &Item, out: &mut Out) {
        let Some((arrival, Some(own))) = self.register(0, item, item.time, out) else {
            return;
        };
        self.pass_origin(own, out);
        if self.has_own_keys && !item.origin.has(SHARED | STAND_IN) {
            self.add_writer(&item.key, own, out);
        }
        for id in item.origin.ids().skip(1) {
            let number = self.number_of(0, id, item.origin.epoch, out);
            self.pass_origin(number, out);
            if self.has_own_keys {
                self.add_writer(&item.key, number, out);
            }
        }
        if self.origins.len() > 1 {
            self.pass_merged(out);
        }
        self.advance(&arrival, out);
        if let Arrival {
            advances: Some(_),
            is_ahead: false,
            ..
        } = arrival
            && self.untold == [own]
            && let Some(known) = self.origins.get_mut(&own)
            && known.watermark.saturating_add(1) == item.time
        {
            known.told = Some(known.watermark);
            self.untold.clear();
        }
    }

    /// Pass on the merged origin, if there is one, and with `all` every other origin, too.
    pub(in crate::operator) fn repeat(&self, all: bool, out: &mut Out) {
        let origins = self.origins.range(..).take_while(|_| all);
        for (_, known) in origins.filter(|(_, known)| known.told.is_some()) {
            let news = self.news(known.watermark, known.root, known.is_derived);
            self.tell(self.output_id(known.port, known.id), news, out);
        }
        if self.merged_told().is_some() {
            self.tell(self.merged_id(), self.merged().1, out);
        }
    }

    /// Whether it has any origin.
    pub(in crate::operator) fn has_origins(&self) -> bool {
        self.origins.len() > 0
    }
}
