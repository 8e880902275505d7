//! **Own keys**: those of a `key_by` that waits only for their writers. See `key_writers.rs`.
//!
//! An origin can leave such a key. One that has no writer left follows the most advanced origin. Gaps of writers are passed
//! on as gaps of their keys, because a history cannot tell which keys a writer has.

use super::keys::NEWEST;
use super::{NOTHING, PORTS, UNKNOWN, Watermarks};
use crate::event::Tag;
use crate::gap::{Cause, Gap, Scope, TIMES};
use crate::operator::Out;
use crate::operator::gaps::may_have_keys_of;
use crate::operator::keyed::Key;
use crate::origin::{OriginId, STORE, WRITERS_MAX, WriterId};
use crate::progress::News;

/// An own key with so many origins waits for all.
const OWN_WRITERS_MAX: usize = 1024;
/// The gap of a writer with more keys stays one gap.
const GAP_KEYS_MAX: usize = 16;

/// The route of the origin that stands for the unread events of all routes, because any may have an own key.
pub(super) const ALL_ROUTES: Tag = [u8::MAX; 8];

impl Watermarks {
    /// Keep that origin at the slowest route of a replay, and end it with the last one.
    ///
    /// * `least`: the watermark of the route that has changed, unless it has ended
    pub(super) fn follow_unread(&mut self, port: usize, mut least: Option<i64>, out: &mut Out) {
        if !(self.has_own_keys && self.clock.waits_for_unread) {
            return;
        }
        let id = OriginId::remote(ALL_ROUTES, STORE, 1);
        let known = self
            .numbers
            .get(&(port, id))
            .map(|own| self.watermark_of(*own));
        for (_, number) in &self.slowest[port] {
            let unread = self
                .origins
                .get(number)
                .filter(|it| it.id.producer == STORE && it.id != id);
            least = least.into_iter().chain(unread.map(|it| it.watermark)).min();
            if least.is_some() && least <= known {
                break;
            }
        }
        let Some(least) = least else {
            return self.remove_writer((port, id.writer()));
        };
        if known.is_some_and(|known| least < known) {
            // A replay states the times of its routes one by one, before its first event.
            self.remove_writer((port, id.writer()));
        }
        let number = self.number_of(port, id, 0, out);
        if least != UNKNOWN {
            self.reach(number, least.saturating_add(self.clock.behind), None, out);
        }
    }

    /// Return how many origins a key may have.
    pub(super) fn writers_max(&self) -> usize {
        if self.has_own_keys {
            OWN_WRITERS_MAX
        } else {
            WRITERS_MAX
        }
    }

    /// Whether a key with these writers, of which none counts any more, follows the most advanced origin.
    pub(super) fn follows_newest(&self, writers: &[u64]) -> bool {
        (self.has_own_keys || writers.contains(&NEWEST))
            && self.clock.ports == 1
            && !self.clock.watermark
            && self.free_until(0).is_none()
    }

    /// Check the keys that follow the most advanced origin.
    #[inline]
    pub(super) fn wake_followers(&mut self, until: i64) {
        if self.followers_due <= until && self.followers_due != NOTHING {
            self.wake(NEWEST, until);
            self.followers_due = self.first_waiting(NEWEST).map_or(NOTHING, |(due, _)| due);
        }
    }

    /// Take the news that an origin has left a key, and pass it on.
    pub(super) fn take_leave(&mut self, port: usize, id: OriginId, key: &Key, out: &mut Out) {
        let number = self.numbers.get(&(port, id)).copied();
        // It would overtake the items that are held.
        if number.is_none_or(|number| self.held_at(number) == NOTHING) {
            self.leave(port, id, key, out);
            let news = News::Writes(key.clone(), News::LEFT);
            self.tell(self.output_id(port, id), news, out);
        }
    }

    /// Let a key stop waiting for an origin. Only the gaps that its writer has had so far still apply.
    pub(in crate::operator) fn leave(
        &mut self,
        port: usize,
        id: OriginId,
        key: &Key,
        out: &mut Out,
    ) {
        let number = self.numbers.get(&(port, id)).copied();
        let Some(known) = self.keys.get_mut(key).map(|entry| &mut entry.state) else {
            return;
        };
        let (origins, writer) = (&self.origins, id.writer());
        let counts = |own: &u64| *own < PORTS || origins.get(own).is_some();
        (known.writers).retain(|own| Some(*own) != number && *own != NEWEST);
        if !known.writers.iter().any(counts) {
            known.writers.push(NEWEST);
        }
        known.output = None;
        let mut others = known.writers.iter().filter_map(|own| origins.get(own));
        if known.sources.contains(&writer) && others.all(|other| other.id.writer() != writer) {
            known.sources.retain(|own| *own != writer);
            let last = number.map_or(UNKNOWN, |number| self.watermark_of(number));
            let last = last
                .saturating_add(self.clock.behind)
                .clamp(TIMES.0, TIMES.1);
            for mut gap in self.gaps_of_writer(writer) {
                if gap.is_open() {
                    (gap.until, gap.is_filled) = (last, last < gap.since);
                }
                self.set_gap(writer, &gap.of_key(key), out);
            }
        }
        if let Some(due) = self.due_of(key) {
            self.place(key, due);
        }
    }

    /// Fill the parts of a writer's gap that `leave` has kept for keys.
    pub(super) fn fill_for_left_keys(&mut self, writer: WriterId, gap: &Gap, out: &mut Out) {
        let part_of = |(_, known): (_, &Gap)| match &known.scope {
            Scope::Key(key) => Some(gap.of_key(key)).filter(|part| part.id == known.id),
            _ => None,
        };
        let parts: Vec<_> = self.gaps.of(writer..=writer).filter_map(part_of).collect();
        for part in parts {
            self.set_gap(writer, &part, out);
        }
    }

    /// Let the gaps of a writer apply to a key that a repair has given one of its origins, which has ended.
    pub(super) fn add_former_writer(&mut self, key: &Key, writer: WriterId, out: &mut Out) {
        if self.stage != 0 && !self.gaps_of_writer(writer).is_empty() {
            let most = self.writers_max();
            self.keys.touch(key).state.add_source(writer, most);
            self.repeat_gaps_of(writer, out);
        }
    }

    fn gaps_of_writer(&self, writer: WriterId) -> Vec<Gap> {
        let gaps = self.gaps.of(writer..=writer).map(|(_, gap)| gap);
        (gaps.filter(|gap| gap.scope == Scope::Writer).cloned()).collect()
    }

    /// Pass the gaps of a writer on again, because it has got another key.
    pub(super) fn repeat_gaps_of(&self, writer: WriterId, out: &mut Out) {
        for gap in self.gaps_of_writer(writer) {
            self.pass_gap(writer, &gap, out);
        }
    }

    /// Whether a gap applies to the keys of a source. Own keys have none of another producer that was retired.
    pub(super) fn is_gap_of(&self, gap: &Gap, writer: WriterId, source: WriterId) -> bool {
        writer.range().contains(&source)
            || (may_have_keys_of(gap, writer, source)
                && !(self.has_own_keys && gap.cause == Cause::Retired))
    }

    /// Return a gap as those of the own keys that it applies to, if they are known and few.
    pub(in crate::operator) fn by_own_keys(&self, writer: WriterId, gap: Gap) -> Vec<Gap> {
        if !self.has_own_keys || gap.scope != Scope::Writer || writer == WriterId::default() {
            return vec![gap];
        }
        let keys = self
            .keys
            .iter()
            .map(|(key, entry)| (key, &entry.state.sources));
        let keys = keys.filter(|(_, all)| all.iter().any(|own| self.is_gap_of(&gap, writer, *own)));
        let keys: Vec<_> = keys.take(GAP_KEYS_MAX + 1).collect();
        if keys.len() > GAP_KEYS_MAX || (keys.is_empty() && self.may_have_forgotten()) {
            return vec![gap];
        }
        // A key waits for its only writer, however far behind that is.
        let applies = |count: usize| count > 1 || gap.cause != Cause::Behind || gap.is_filled;
        let keys = keys.into_iter().filter(|(_, all)| applies(all.len()));
        keys.map(|(key, _)| gap.of_key(key)).collect()
    }

    /// Whether a shared key waits for an origin that has never written it. Of an origin from before the start of this
    /// run, that is assumed if several keys wait.
    pub(super) fn holds_keys_of_others(&self, watermark: i64, written: u64) -> bool {
        let waiting =
            (self.waiting).range((0, watermark.saturating_add(1), None)..(1, UNKNOWN, None));
        let mut others =
            waiting.filter(|(.., key)| written & key_bit(key) == 0 && self.is_shared(key));
        let is_choice = self.clock.ports == 1 && !self.clock.watermark && !self.has_own_keys;
        is_choice && others.nth(usize::from(written == 0)).is_some()
    }
}

/// Return the bit of a key in `OriginTime::written`.
#[inline]
pub(super) fn key_bit(key: &Key) -> u64 {
    let bytes = key.as_deref().unwrap_or_default().bytes();
    let sum = bytes.fold(0, |sum: u64, byte| {
        sum.wrapping_mul(31).wrapping_add(byte.into())
    });
    1 << (sum % 61)
}
