//! How far each key of a running state has come in event time, and whether a repair could recompute its state.

use serde::{Deserialize, Serialize};

use crate::gap::{Gap, Scope};
use crate::operator::keyed::{Key, Keyed, keys_default};
use crate::operator::sorted::Sorted;
use crate::operator::watermark::SECOND;
use crate::operator::{Chunk, Item, Out, Table};
use crate::origin::{SHARED, WriterId};
use crate::progress::SKEW_MAX;

/// The most items of a key that a repair reads.
const ITEMS_MAX: u32 = 100_000;
/// So many keys without a state are remembered. An item of any other is late if it could be of one that was dropped.
const ENDED_MAX: usize = 4096;
/// Items of two writers that are closer than this could have been stored in either order, ns.
const JITTER: i64 = 10_000_000_000;
const DAY: u64 = 86_400_000_000_000;
/// An earlier time, which is before 2001, is that of a clock that was never set.
const CLOCK_SET: i64 = 978_307_200_000_000_000;

/// `Row::writer` of a key that only a repair has seen.
const NO_WRITER: u16 = 0;
/// The bit of `Row::writer` that is set while no other writer may have the key.
const ALONE: u16 = 1;

/// The rows of `Heads::facts`. Over all states that have ended: the least `Row::first` and `Row::stored`.
const FIRST: u8 = 0;
const STORED: u8 = 1;
/// The latest time of the keys that `Heads::ended` has dropped.
const ENDED: u8 = 2;
/// The latest time of the input that a rebuilt state lacks.
const LACKING: u8 = 3;
/// It exists once two writers have shared a key.
const MIXED: u8 = 4;
/// The times that the last steps of a clock have affected.
const STEP_SINCE: u8 = 5;
const STEP_UNTIL: u8 = 6;

/// Where an item belongs among those of its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Place {
    InOrder,
    /// Before an earlier item, and a repair can put it there.
    Late,
    /// The same, but none can.
    OutOfOrder,
    /// None can, because the state has begun before an edit. The later results are tainted instead.
    AcrossEdit,
}

/// What a repair needs to know of a key.
#[derive(Debug)]
pub struct Head {
    /// The full key.
    pub key: Key,
    /// The times of its first and its last item. The first is `i64::MIN` if it is not known.
    pub times: (i64, i64),
    /// Its timers up to this time have fired, and no later one has.
    pub fired: i64,
    /// The items and timers since its state began.
    pub items: u32,
    /// Whether a batch run can recompute its state.
    pub is_repairable: bool,
}

/// The heads of some keys.
#[derive(Debug)]
pub struct Listed {
    /// Those that it remembers.
    pub heads: Vec<Head>,
    /// No other key has had a later item.
    pub others: i64,
    /// Their timers have fired up to this time.
    pub others_fired: i64,
}

impl Default for Listed {
    fn default() -> Self {
        Self {
            heads: Vec::new(),
            others: i64::MIN,
            others_fired: i64::MIN,
        }
    }
}

/// A key that has a state.
#[derive(Clone, Copy, Serialize, Deserialize)]
#[serde(from = "SavedRow", into = "SavedRow")]
struct Row {
    first: i64,
    last: i64,
    /// When its first item was stored.
    stored: i64,
    items: u32,
    /// Stands for the route and the producer of its last item in time.
    writer: u16,
    /// Whether `last` is the time of a timer, which follows the items with that time.
    has_fired: bool,
}

impl Row {
    /// Return the time of the last item that would be late.
    fn closed(&self) -> i64 {
        self.last.saturating_sub(i64::from(!self.has_fired))
    }

    fn close(&mut self, until: i64) {
        if until >= self.last {
            (self.last, self.has_fired) = (until, true);
        }
    }
}

/// `Row::last`, the seconds by which `first` and `stored` precede it, and the other fields.
type SavedRow = (i64, i64, i64, u32, u16, bool);

impl From<Row> for SavedRow {
    fn from(row: Row) -> Self {
        let before = |time: i64| row.last.div_euclid(SECOND) - time.div_euclid(SECOND);
        (
            row.last,
            before(row.first),
            before(row.stored),
            row.items,
            row.writer,
            row.has_fired,
        )
    }
}

impl From<SavedRow> for Row {
    fn from((last, first, stored, items, writer, has_fired): SavedRow) -> Self {
        let time = |before: i64| {
            last.div_euclid(SECOND)
                .saturating_sub(before)
                .saturating_mul(SECOND)
        };
        Self {
            first: time(first),
            last,
            stored: time(stored),
            items,
            writer,
            has_fired,
        }
    }
}

/// Items without a key that are in order, and follow earlier ones of their writer.
pub(super) struct Run {
    last: i64,
    items: u32,
}

pub(super) struct Heads {
    rows: Keyed<Row>,
    /// For the last keys whose state has ended: the time up to which an item would have found it.
    ended: Keyed<i64>,
    facts: Sorted<u8, i64>,
    /// The time to live of a state, ns.
    expire: Option<i64>,
    /// Whether a state depends on all items since it began, and not only on the last ones.
    pub(super) accumulates: bool,
}

fn writer_of(writer: WriterId) -> u16 {
    let both = u64::from_le_bytes(writer.route) ^ u64::from_be_bytes(writer.producer);
    (both ^ (both >> 32)) as u16 | ALONE
}

impl Heads {
    pub(super) const TABLES: usize = 3;

    pub(super) fn new(expire: Option<i64>, accumulates: bool, keys_max: Option<u64>) -> Self {
        let keys_max = keys_max.and_then(|max| usize::try_from(max).ok());
        Self {
            rows: Keyed::new(keys_max.unwrap_or_else(keys_default)),
            ended: Keyed::new(keys_default()),
            facts: Sorted::default(),
            expire,
            accumulates,
        }
    }

    pub(super) fn tables(&mut self) -> [&mut dyn Table; Self::TABLES] {
        [&mut self.rows, &mut self.ended, &mut self.facts]
    }

    fn fact(&self, name: u8) -> Option<i64> {
        self.facts.get(&name).copied()
    }

    fn change_fact(&mut self, name: u8, value: i64, choose: fn(i64, i64) -> i64) {
        let known = self.fact(name);
        let value = known.map_or(value, |known| choose(known, value));
        if known != Some(value) {
            self.facts.insert(name, value);
        }
    }

    pub(super) fn has_mixed_writers(&self) -> Option<bool> {
        (self.rows.len() + self.facts.len() > 0).then(|| self.fact(MIXED).is_some())
    }

    /// Record that the state was rebuilt without the input up to a time.
    pub(super) fn lack_input(&mut self, until: i64) {
        self.change_fact(LACKING, until, i64::max);
    }

    /// Record that a clock has made a large step between two times.
    pub(super) fn add_clock_step(&mut self, since: i64, until: i64) {
        // One step can be reported as several gaps.
        let known = self.fact(STEP_SINCE).zip(self.fact(STEP_UNTIL));
        let known = known.filter(|(_, last)| last.abs_diff(until) <= DAY);
        let (first, last) = known.unwrap_or((since, until));
        self.facts.insert(STEP_SINCE, first.min(since));
        self.facts.insert(STEP_UNTIL, last.max(until));
    }

    pub(super) fn last_of(&self, key: &Key) -> i64 {
        self.rows.get(key).map_or(i64::MIN, |it| it.state.last)
    }

    /// Return the time of the last item of a key that would be late.
    pub(super) fn closed_of(&self, key: &Key) -> i64 {
        let row = self.rows.get(key).map(|it| it.state.closed());
        let ended = || self.ended.get(key).map(|it| it.state).or(self.fact(ENDED));
        row.or_else(ended).unwrap_or(i64::MIN)
    }

    /// Record that a timer has fired.
    pub(super) fn add_timer(&mut self, key: &Key, time: i64) {
        match self.rows.get_mut(key) {
            Some(entry) => {
                entry.state.close(time);
                entry.state.items = entry.state.items.saturating_add(1);
            }
            None => self.end(key, time.max(self.closed_of(key))),
        }
    }

    /// Record an item, and return where it belongs.
    pub(super) fn add(&mut self, item: &Item, out: &Out) -> Place {
        let (time, writer) = (item.time, writer_of(item.origin.id.writer()));
        let fresh = Row {
            first: time,
            last: time,
            stored: out.storage_time(),
            items: 0,
            writer,
            has_fired: false,
        };
        let row = &mut self.rows.touch_or(&item.key, || fresh).state;
        let before = *row;
        if (self.expire).is_some_and(|ns| time.saturating_sub(before.last) > ns) {
            (row.stored, row.items) = (fresh.stored, 0);
        }
        (row.first, row.last) = (row.first.min(time), row.last.max(time));
        row.items = row.items.saturating_add(1);
        if time > before.closed() {
            (row.writer, row.has_fired) = (writer, false);
        }
        if before.writer != writer || item.origin.has(SHARED) {
            row.writer &= !ALONE;
        }
        if before.writer != NO_WRITER
            && before.writer | ALONE != writer
            && time.abs_diff(before.last) <= JITTER.unsigned_abs()
        {
            self.change_fact(MIXED, 0, i64::max);
        }
        if before.items == 0 {
            let ended = self.ended.take(&item.key).map(|entry| entry.state);
            let ended = ended.or_else(|| self.fact(ENDED));
            if let Some(until) = ended.filter(|until| time <= *until) {
                // A state that was cleared has had items until then, even with `expire`.
                let ended = Row {
                    last: until,
                    has_fired: true,
                    ..before
                };
                return self.place_before(item, ended, out);
            }
        }
        if time > before.closed() {
            return Place::InOrder;
        }
        self.place_before(item, before, out)
    }

    /// Return the place of an item that precedes the last one of its key, or the end of its state.
    #[cold]
    fn place_before(&mut self, item: &Item, before: Row, out: &Out) -> Place {
        let step = self.fact(STEP_SINCE).zip(self.fact(STEP_UNTIL));
        let is_set_back = before.writer | ALONE == writer_of(item.origin.id.writer())
            && item.origin.published == 0
            && step.is_some_and(|(since, until)| (since..=until).contains(&item.time));
        // Otherwise one wrong date, or a clock that was set back, would make all further items late.
        let has_wrong_clock = is_set_back
            || before.last > out.storage_time().saturating_add(SKEW_MAX)
            || (item.time < CLOCK_SET && CLOCK_SET <= before.last);
        let is_repairable = !has_wrong_clock && self.is_repairable(&before, out);
        if let Some(entry) = self.rows.get_mut(&item.key).filter(|_| out.batch.is_none()) {
            let row = &mut entry.state;
            row.last = row.last.max(before.last);
            row.close(before.closed());
            if has_wrong_clock {
                (row.last, row.items, row.has_fired) = (item.time, u32::MAX, false);
            }
        }
        if is_repairable {
            Place::Late
        } else if !has_wrong_clock && Some(self.stored_of(&before)) <= out.edit_edge {
            Place::AcrossEdit
        } else {
            Place::OutOfOrder
        }
    }

    /// Return when the first item was stored that the state of a key may depend on.
    fn stored_of(&self, row: &Row) -> i64 {
        let ended = self.fact(STORED).filter(|_| self.expire.is_none());
        row.stored.min(ended.unwrap_or(i64::MAX))
    }

    fn is_repairable(&self, row: &Row, out: &Out) -> bool {
        let reach = self.expire.unwrap_or(i64::MAX);
        let lacks_input = (self.fact(LACKING)).is_some_and(|until| {
            self.expire.is_none() || row.last <= until.saturating_add(reach) || row.stored <= until
        });
        let is_stored = out.repair_edge.is_none_or(|at| self.stored_of(row) > at);
        !self.accumulates || (row.items <= ITEMS_MAX && is_stored && !lacks_input)
    }

    /// Return what `add_run` needs, if `add` would only count the items of a chunk.
    pub(super) fn run_of(&self, chunk: &Chunk) -> Option<Run> {
        let row = self.rows.get(&None)?.state;
        let is_plain = chunk.keys.is_none() && self.expire.is_none();
        if !is_plain || row.writer | ALONE != writer_of(chunk.common.origin.id.writer()) {
            return None;
        }
        let mut times = (0..chunk.len()).map(|at| chunk.times.get(at));
        Some(Run {
            last: times.try_fold(row.last, |last, time| (last <= time).then_some(time))?,
            items: u32::try_from(chunk.len()).ok()?,
        })
    }

    pub(super) fn add_run(&mut self, Run { last, items }: Run) {
        if let Some(entry) = self.rows.get_mut(&None) {
            let row = &mut entry.state;
            (row.last, row.items) = (last, row.items.saturating_add(items));
        }
    }

    /// Record that a key has no state any more. An item up to a time would have found it.
    pub(super) fn forget(&mut self, key: &Key, until: i64) {
        // The item that has made it expire begins the next state.
        let row = self.rows.get(key).map(|it| it.state);
        let has_next = row.is_some_and(|row| (row.first..row.last).contains(&until));
        if !has_next && let Some(entry) = self.rows.take(key) {
            self.end_row(key, entry.state, until);
        }
    }

    /// Forget the key that has been silent the longest, if it has been since a time.
    pub(super) fn forget_idle(&mut self, since: i64) {
        if let Some((key, row)) = self.rows.expire(|row| row.last < since) {
            self.end_row(&key, row, i64::MIN);
        }
    }

    fn end_row(&mut self, key: &Key, row: Row, until: i64) {
        self.change_fact(FIRST, row.first, i64::min);
        self.change_fact(STORED, row.stored, i64::min);
        self.end(key, until.max(row.closed()));
    }

    fn end(&mut self, key: &Key, until: i64) {
        self.ended.touch(key).state = until;
        if self.ended.len() > ENDED_MAX
            && let Some((_, until)) = self.ended.expire(|_| true)
        {
            self.change_fact(ENDED, until, i64::max);
        }
    }

    pub(super) fn len(&self) -> usize {
        self.rows.len() + self.ended.len()
    }

    /// Forget all keys, to make room. Their next items are late unless they follow the items of all of them.
    pub(super) fn shed(&mut self) {
        while let Some((_, row)) = self.rows.expire(|_| true) {
            self.change_fact(FIRST, row.first, i64::min);
            self.change_fact(STORED, row.stored, i64::min);
            self.change_fact(ENDED, row.closed(), i64::max);
        }
        while let Some((_, until)) = self.ended.expire(|_| true) {
            self.change_fact(ENDED, until, i64::max);
        }
    }

    /// Take over what a batch run has seen of a key.
    pub(super) fn copy_key(&mut self, from: &Self, key: &Key) {
        if let Some(seen) = from.rows.get(key).map(|entry| entry.state) {
            let until = self.ended.take(key).map_or(i64::MIN, |entry| entry.state);
            let ended = until.saturating_sub(self.expire.unwrap_or(0));
            let fresh = || Row {
                writer: NO_WRITER,
                ..seen
            };
            let row = &mut self.rows.touch_or(key, fresh).state;
            let closed = (row.closed().max(seen.closed())).max(if self.expire.is_none() {
                until
            } else {
                i64::MIN
            });
            (row.first, row.has_fired) = (row.first.min(seen.first), false);
            row.last = row.last.max(seen.last).max(ended);
            row.close(closed);
            row.items = row.items.max(seen.items);
        }
    }

    fn of<'a, S: Clone>(table: &'a Keyed<S>, scope: &Scope) -> Vec<(&'a Key, &'a S)> {
        let entries = match scope {
            Scope::Key(key) => table.get(key).into_iter().collect::<Vec<_>>(),
            _ => table.iter().map(|(_, entry)| entry).collect(),
        };
        let own = entries.into_iter().filter(|entry| scope.has(&entry.key));
        own.map(|entry| (&entry.key, &entry.state)).collect()
    }

    /// Return the keys that have had an item after the start of a writer's gap, each with the time of its last.
    pub(super) fn after(&self, writer: WriterId, gap: &Gap) -> Vec<(Key, i64)> {
        // An open gap has tainted every key that any origin may write.
        let is_mixed = gap.is_filled || self.fact(MIXED).is_some();
        let mut rows = Self::of(&self.rows, &gap.scope);
        rows.retain(|(_, row)| {
            gap.scope != Scope::Writer
                || row.writer | ALONE == writer_of(writer)
                || (is_mixed && row.writer & ALONE == 0)
        });
        let ended = Self::of(&self.ended, &gap.scope).into_iter();
        let ended = ended.map(|(key, until)| (key, until.saturating_sub(self.expire.unwrap_or(0))));
        let all = rows
            .into_iter()
            .map(|(key, row)| (key, row.last))
            .chain(ended);
        let later =
            all.filter(|(_, last)| *last > gap.since || (gap.is_filled && *last == gap.since));
        later.map(|(key, last)| (key.clone(), last)).collect()
    }

    pub(super) fn list(&self, scope: &Scope, out: &Out) -> Listed {
        let (first, others) = (self.fact(FIRST).unwrap_or(i64::MAX), self.fact(ENDED));
        let head = |key: &Key, row: &Row| {
            let is_known = out.repair_edge.is_none_or(|at| self.stored_of(row) > at);
            Head {
                key: key.clone(),
                times: (
                    if is_known {
                        row.first.min(first)
                    } else {
                        i64::MIN
                    },
                    row.last,
                ),
                fired: row.closed(),
                items: row.items,
                is_repairable: self.is_repairable(row, out),
            }
        };
        let rows = Self::of(&self.rows, scope).into_iter();
        let ended = Self::of(&self.ended, scope)
            .into_iter()
            .map(|(key, until)| {
                let row = Row {
                    first,
                    last: until.saturating_add(1),
                    stored: i64::MAX,
                    items: 0,
                    writer: NO_WRITER,
                    has_fired: false,
                };
                head(key, &row)
            });
        let heads = rows.map(|(key, row)| head(key, row)).chain(ended);
        Listed {
            heads: heads.collect(),
            others: others.map_or(i64::MIN, |it| it.saturating_add(1)),
            others_fired: i64::MIN,
        }
    }
}
