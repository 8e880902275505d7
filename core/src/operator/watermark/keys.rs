//! The watermark of each key, and which keys are due.
//!
//! A key that has something due waits for one origin at a time, the slowest of its writers. So an origin that advances
//! looks only at the keys that it may release.

use serde::{Deserialize, Serialize};

use super::early::Publication;
use super::few::Few;
use super::{NOTHING, PORTS, Results, UNKNOWN, Watermarks};
use crate::gap::Cause;
use crate::operator::Out;
use crate::operator::keyed::Key;
use crate::origin::{BOUNDED, ORDERED, Origin, SHARED, STORE, SUCCESSOR, WRITERS_MAX, WriterId};
use crate::progress::News;

/// Stands for the origin that a key waits for when it is due.
pub(super) const READY: u64 = u64::MAX;
/// Stands for the most advanced origin. See `own_keys.rs`.
pub(super) const NEWEST: u64 = READY - 1;
/// So many keys with nothing due are remembered, or as many as there are others.
const RESTING_MIN: usize = 4096;

/// What is known of the time of a key.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct KeyTime {
    /// The numbers of the origins that have written it. Some may have ended.
    pub(super) writers: Few<u64>,
    /// The writers of those origins, whose gaps apply to it. Those of this graph itself always do.
    pub(super) sources: Few<WriterId>,
    /// Its last item, if its timers can fire early.
    pub(super) last: Option<Box<Publication>>,
    /// The last watermark at which it was due although a writer had an open gap, or that `record_timer` was given.
    pub(super) given_up: Option<i64>,
    /// See `Arrival::floor`. It is `UNKNOWN` only until the first result of any kind.
    pub(super) floor: i64,
    /// The watermark at which something is due, and the origin that it waits for.
    due: Option<(i64, u64)>,
    /// The last origin of its results that had several writers.
    #[serde(skip)]
    pub(super) output: Option<Box<Origin>>,
}

impl Default for KeyTime {
    fn default() -> Self {
        Self {
            writers: Few::new(),
            sources: Few::new(),
            last: None,
            given_up: None,
            floor: UNKNOWN,
            due: None,
            output: None,
        }
    }
}

impl KeyTime {
    /// Returns whether the writer is new.
    pub(super) fn add_source(&mut self, writer: WriterId, most: usize) -> bool {
        let is_new = writer.producer != STORE
            && writer != WriterId::default()
            && !self.sources.contains(&writer);
        if is_new {
            let excess = self.sources.len().saturating_sub(most - 1);
            self.sources.change(|all| drop(all.drain(..excess)));
            self.sources.push(writer);
        }
        is_new
    }

    /// Return its element of `Watermarks::early`.
    pub(super) fn early_place(&self, key: &Key) -> Option<(WriterId, i64, Key)> {
        self.last.as_ref()?.place(key)
    }

    /// Return its element of `Watermarks::waiting`.
    pub(super) fn place(&self, key: &Key) -> Option<(u64, i64, Key)> {
        self.due.map(|(due, origin)| (origin, due, key.clone()))
    }
}

impl Watermarks {
    /// Record that an origin, or any origin of an input, writes a key. Returns the floor of the key.
    #[inline]
    pub(super) fn add_writer(&mut self, key: &Key, number: u64, out: &mut Out) -> i64 {
        match self.keys.get(key) {
            Some(entry) if entry.state.writers.contains(&number) => entry.state.floor,
            _ => self.add_new_writer(key, number, out),
        }
    }

    #[cold]
    fn add_new_writer(&mut self, key: &Key, mut number: u64, out: &mut Out) -> i64 {
        let (origins, is_new) = (&self.origins, self.keys.get(key).is_none());
        let port = origins
            .get(&number)
            .map_or(number, |known| known.port as u64);
        if let Some(entry) = self.keys.get(key)
            && entry.state.writers.contains(&port)
        {
            return entry.state.floor;
        }
        let writers = self.keys.get(key).map_or(&[][..], |it| &it.state.writers);
        let owing: Vec<u64> = (writers.iter().copied().filter(|own| self.owes(*own))).collect();
        let is_forgotten = is_new && self.signal.has_repairs() && self.may_have_forgotten();
        let floor = is_forgotten.then(|| self.floor_of_forgotten(number));
        let most = self.writers_max();
        let known = &mut self.keys.touch(key).state;
        known.floor = floor.unwrap_or(known.floor);
        (known.writers).retain(|other| *other < PORTS || origins.get(other).is_some());
        let writer = origins.get(&number).map(|known| known.id.writer());
        let new_source = writer.filter(|writer| known.add_source(*writer, most));
        if known.writers.len() + owing.len() + 2 >= most {
            // A key with so many writers waits for all origins.
            number = port;
        }
        let had_no_writer = known.writers.is_empty();
        (known.writers).change(|all| all.extend([number].iter().chain(&owing)));
        known.output = None;
        let (floor, due) = (known.floor, known.due);
        if number < PORTS {
            self.use_input(number as usize);
            self.share_gaps(out);
            self.pass_merged(out);
        } else {
            self.pass_origin(number, out);
        }
        if let Some(writer) = new_source.filter(|_| self.has_own_keys) {
            self.repeat_gaps_of(writer, out);
        }
        let unread = (writer.filter(|_| self.clock.waits_for_unread))
            .and_then(|writer| self.unread_of(port as usize, writer.route));
        let is_adopted = had_no_writer
            && self.stage != 0
            && number >= PORTS
            && unread.is_none()
            && due.is_some_and(|(due, origin)| origin < PORTS && due <= self.of_key(key));
        if is_adopted {
            // Until its next result, the later stages let the key wait for all origins.
            self.adopted = Some(key.clone());
        } else if floor != UNKNOWN {
            if !owing.is_empty() {
                self.tell(self.merged_id(), News::Writes(key.clone(), floor), out);
            }
            // The later stages have had results of this key, and would not wait for the new writer.
            self.pass_writer(key, floor, number, out);
        }
        if let Some((due, _)) = due {
            self.place(key, due);
        }
        if let Some(unread) = unread {
            self.add_writer(key, unread, out);
        }
        // The gaps of a writer that has been silent for long are passed on for its own keys.
        if is_new && !self.has_own_keys {
            self.trim(RESTING_MIN.max(self.waiting.len()), 2, key, out);
        }
        floor
    }

    /// Add to `sources_of` a key that any origin may write, whose writers are not recorded otherwise.
    pub(in crate::operator) fn add_source(&mut self, key: &Key, writer: WriterId) {
        if !self.sources_of(key).contains(&writer)
            && let Some(entry) = self.keys.get_mut(key)
        {
            entry.state.add_source(writer, WRITERS_MAX);
        }
    }

    /// Whether it has so many keys with nothing due that it may have forgotten some.
    pub(super) fn may_have_forgotten(&self) -> bool {
        self.keys.len() >= self.waiting.len() + RESTING_MIN / 2
    }

    /// Forget the oldest keys with nothing due, as far as there are more than `most`, but not `kept`.
    fn trim(&mut self, most: usize, attempts: usize, kept: &Key, out: &mut Out) {
        for _ in 0..attempts {
            let oldest = self.keys.iter().next();
            let oldest = oldest.filter(|_| self.keys.len() > self.waiting.len() + most);
            match oldest.map(|(key, entry)| (key.clone(), entry.state.due)) {
                Some((key, None)) if key != *kept => self.forget_resting(&key, out),
                Some((key, _)) => drop(self.keys.touch(&key)),
                None => return,
            }
        }
    }

    /// Forget a key with nothing due. If windows of it have ended before their time, further items would open them again.
    /// So that range becomes a gap.
    fn forget_resting(&mut self, key: &Key, out: &mut Out) {
        if self.signal.has_repairs() {
            // The minimum of all origins stands for its floor from now on.
            (0..self.clock.ports).for_each(|port| self.use_input(port));
        }
        let ended = self.keys.get(key).and_then(|entry| entry.state.given_up);
        let watermark = self.of_key(key);
        if let Some(ended) =
            ended.filter(|ended| self.results == Results::OfWindows && *ended > watermark)
        {
            self.lose(
                Cause::StateLimit,
                key,
                (watermark.saturating_add(1), ended),
                out,
            );
        }
        self.forget(key);
    }

    /// Make room, if the watermarks have more rows than the stage has. Returns whether they had.
    pub(in crate::operator) fn shed(&mut self, stage_rows: usize, out: &mut Out) -> bool {
        let resting = self.keys.len() - self.waiting.len();
        if resting.max(self.origins.len()).max(self.writers.len())
            <= stage_rows.max(RESTING_MIN / 16)
        {
            return false;
        }
        if self.writers.len() > resting.max(self.origins.len()) {
            self.shed_writers(out);
        } else if resting > self.origins.len() {
            self.trim(resting / 2, self.keys.len(), &None, out);
        } else {
            self.shed_origins(out);
        }
        true
    }

    /// Return the watermark of an origin, or of all origins of an input.
    pub(super) fn watermark_of(&self, number: u64) -> i64 {
        match self.state.inputs.get(number as usize) {
            Some(input) => input.watermark,
            None => (self.origins.get(&number)).map_or(UNKNOWN, |known| known.watermark),
        }
    }

    /// Return the watermark of a key with these writers, and the origin that determines it.
    pub(super) fn slowest_of(&self, writers: &[u64]) -> (i64, u64) {
        // For each input: whether the origin is stale, its watermark and its number.
        let mut slowest: [Option<(bool, i64, u64)>; PORTS as usize] = [None; PORTS as usize];
        for &number in writers {
            let (port, found) = match self.origins.get(&number) {
                Some(known) => (known.port, (known.indexed.is_none(), known.watermark)),
                None if number < PORTS => (number as usize, (false, self.watermark_of(number))),
                None => continue,
            };
            let found = (found.0, found.1, number);
            slowest[port] = Some(slowest[port].map_or(found, |other| other.min(found)));
        }
        let of_input = |port: usize| match slowest[port] {
            Some((_, watermark, number)) => (watermark, number),
            None if self.follows_newest(writers) => (self.state.inputs[port].newest, NEWEST),
            // In a join, an origin that has only been announced may still write the key, however far the others are.
            None => (self.slowest[port].first().copied())
                .filter(|(_, number)| self.clock.ports > 1 && self.watermark_of(*number) == UNKNOWN)
                .unwrap_or((self.state.inputs[port].watermark, port as u64)),
        };
        let least = (0..self.clock.ports).map(of_input).min();
        least.unwrap_or((UNKNOWN, 0))
    }

    /// Return the watermark of a key.
    pub(in crate::operator) fn of_key(&self, key: &Key) -> i64 {
        let writers = self.keys.get(key).map(|entry| &entry.state.writers[..]);
        self.slowest_of(writers.unwrap_or_default()).0
    }

    /// Whether any origin may write a key.
    pub(in crate::operator) fn is_shared(&self, key: &Key) -> bool {
        (self.keys.get(key)).is_some_and(|it| it.state.writers.iter().any(|own| *own < PORTS))
    }

    /// Return the writers whose gaps apply to a key.
    pub(in crate::operator) fn sources_of(&self, key: &Key) -> &[WriterId] {
        self.keys.get(key).map_or(&[], |entry| &entry.state.sources)
    }

    /// Whether no later item of a key is earlier than one with this origin: it is `ORDERED`, and names all writers.
    pub(in crate::operator) fn is_ordered(&self, key: &Key, origin: &Origin) -> bool {
        let is_named = |number: &u64| match self.origins.get(number) {
            Some(known)
                if origin.counted() == known.id || origin.ids().any(|id| id == known.id) =>
            {
                true
            }
            Some(known) => {
                origin.has(SUCCESSOR)
                    && (known.id.route, known.id.producer) == (origin.id.route, origin.id.producer)
            }
            None => *number >= PORTS,
        };
        origin.has(ORDERED | BOUNDED)
            && !origin.has(SHARED)
            && (self.keys.get(key)).is_some_and(|entry| entry.state.writers.iter().all(is_named))
    }

    /// Have `take_due` return a key when its watermark reaches `due`, or earlier if an earlier time is set.
    #[inline]
    pub(in crate::operator) fn schedule(&mut self, key: &Key, due: i64) {
        let known = self.keys.get(key).and_then(|entry| entry.state.due);
        if due < known.map_or(NOTHING, |(earlier, _)| earlier) {
            self.keys.touch(key);
            self.place(key, due);
            if self.clock.fires_early {
                self.schedule_early(key);
            }
        }
    }

    /// Return the watermark at which a key is due.
    pub(in crate::operator) fn due_of(&self, key: &Key) -> Option<i64> {
        Some(self.keys.get(key)?.state.due?.0)
    }

    /// Undo `schedule`.
    pub(in crate::operator) fn unschedule(&mut self, key: &Key) {
        if let Some(entry) = self.keys.get_mut(key) {
            (entry.state.place(key)).map(|place| self.waiting.remove(&place));
            entry.state.due = None;
        }
    }

    /// Record that the results of a key up to a time are final.
    pub(in crate::operator) fn finalize(&mut self, key: &Key, until: i64) {
        if let Some(entry) = self.keys.get_mut(key) {
            entry.state.floor = entry.state.floor.max(until);
        }
    }

    /// Return the time that `finalize` has recorded.
    pub(in crate::operator) fn floor_of(&self, key: &Key) -> i64 {
        self.keys
            .get(key)
            .map_or(UNKNOWN, |entry| entry.state.floor)
    }

    /// Forget a key, whose state was evicted.
    pub(in crate::operator) fn forget(&mut self, key: &Key) {
        if let Some(known) = self.keys.take(key).map(|entry| entry.state) {
            known.place(key).map(|place| self.waiting.remove(&place));
            known
                .early_place(key)
                .map(|place| self.early.remove(&place));
        }
    }

    /// Let a key wait for the slowest of its writers.
    pub(super) fn place(&mut self, key: &Key, due: i64) {
        let Some(entry) = self.keys.get(key) else {
            return;
        };
        let (watermark, mut origin) = self.slowest_of(&entry.state.writers);
        if origin < PORTS && !self.state.inputs[origin as usize].is_used {
            self.use_input(origin as usize);
            return self.place(key, due);
        }
        if watermark >= due {
            (origin, self.has_ready) = (READY, true);
        } else if origin == NEWEST {
            self.followers_due = self.followers_due.min(due);
        } else if let Some(known) = self.origins.get_mut(&origin) {
            known.due = known.due.min(due);
        }
        if let Some(entry) = self.keys.get_mut(key) {
            (entry.state.place(key)).map(|place| self.waiting.remove(&place));
            entry.state.due = Some((due, origin));
            self.waiting.insert((origin, due, key.clone()));
        }
    }

    pub(super) fn first_waiting(&self, origin: u64) -> Option<(i64, &Key)> {
        let first = self.waiting.range((origin, UNKNOWN, None)..).next();
        let own = first.filter(|place| place.0 == origin);
        own.map(|(_, due, key)| (*due, key))
    }

    /// Check the keys again that wait for an origin with a due time up to `until`.
    pub(super) fn wake(&mut self, origin: u64, until: i64) {
        let own = self.waiting.range((origin, UNKNOWN, None)..);
        let own = own.take_while(|place| place.0 == origin && place.1 <= until);
        let keys: Vec<_> = own.map(|(_, due, key)| (*due, key.clone())).collect();
        for (due, key) in keys {
            self.place(&key, due);
        }
        let next = self.first_waiting(origin).map_or(NOTHING, |(due, _)| due);
        if let Some(known) = self.origins.get_mut(&origin) {
            known.due = next;
        }
    }

    /// Return the key that has been due for the longest time, with that time. It is then no longer scheduled.
    #[inline]
    pub(in crate::operator) fn take_due(&mut self) -> Option<(Key, i64)> {
        if !self.has_ready {
            return None;
        }
        if self.first_waiting(READY).is_none()
            && let Some(arrival) = self.followed.take()
        {
            self.follow_until(arrival);
        }
        let first = self.first_waiting(READY);
        let first = first.map(|(due, key)| (READY, due, key.clone()));
        self.has_ready = first.is_some();
        let (_, due, key) = self.waiting.take(&first?)?;
        self.keys.get_mut(&key)?.state.due = None;
        self.record_given_up(&key, due);
        Some((key, due))
    }

    /// Return a key that is due at a watermark, although its own has not reached that.
    pub(in crate::operator) fn overdue(&self, watermark: i64) -> Option<Key> {
        let mut origin = 0;
        loop {
            let (own, due, key) = self.waiting.range((origin, UNKNOWN, None)..).next()?;
            if *due <= watermark {
                return Some(key.clone());
            }
            origin = own.checked_add(1)?;
        }
    }
}
