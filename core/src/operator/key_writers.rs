//! `key` with `waits_for = "writers"`: a `key_by` whose keys belong to the origins that write them.
//!
//! It remembers which new keys the items of each **former** key have got. So it can tell the later stages when an origin
//! has left a key, and give the gap of a former key the right new ones. `watermark/own_keys.rs` has their part.
//!
//! Invariant: an origin leaves a key only after an item that shows the move, be it in a repair, and only if no other former
//! key has it.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::keyed::{Key, Keyed, Undone, keys_default};
use super::traits::{Keeps, Keying, Traits, Use, Values};
use super::watermark::{NOTHING, UNKNOWN, WAIT_MAX};
use super::{BuildError, Item, Operator, Out, Table, load, save};
use crate::event::Tag;
use crate::expr::{Expr, Fault};
use crate::gap::{AT_NEXT_EVENT, AT_WATERMARK, Gap, Scope, hash};
use crate::key;
use crate::origin::{DERIVED, NONE, ORDERED, OriginId, SHARED, STAND_IN, WriterId};
use crate::progress::{News, Progress};
use crate::value::Value;

/// A former key remembers so many stays, and so many gaps before it merges them.
const STAYS_MAX: usize = 64;
const GAPS_MAX: usize = 8;

/// Whether the items of a stay still get its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
enum Presence {
    /// Yes, until one gets another key.
    Present,
    /// They have returned to it within `WAIT_MAX`, as with a tariff. So it ends only after that long without one.
    Recurring,
    /// Not after this time.
    Until(i64),
}

/// A period in which the items of a former key and an origin get one key.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Stay {
    origin: OriginId,
    key: Key,
    /// The earliest time at which a missing item may have had that key, and the time of the last item.
    since: i64,
    last: i64,
    presence: Presence,
}

impl Stay {
    fn until(&self) -> i64 {
        match self.presence {
            Presence::Until(time) => time,
            _ => NOTHING,
        }
    }

    fn is_present(&self) -> bool {
        !matches!(self.presence, Presence::Until(_))
    }

    fn overlaps(&self, since: i64, until: i64) -> bool {
        self.since <= until && since <= self.until() && (since != AT_WATERMARK || self.is_present())
    }
}

/// What is known of a former key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Former {
    /// In the order of their start. None if it stands for many devices: it may then get any key, and leaves none.
    stays: Option<Vec<Stay>>,
    /// Its gaps, for the keys that it gets later. A device without a key also has those of all its keys.
    gaps: Vec<(WriterId, Gap)>,
}

impl Former {
    fn new() -> Self {
        Self {
            stays: Some(Vec::new()),
            gaps: Vec::new(),
        }
    }

    fn present(&self) -> impl Iterator<Item = (Key, OriginId)> + '_ {
        let stays = self.stays.iter().flatten().filter(|it| it.is_present());
        stays.map(|stay| (stay.key.clone(), stay.origin))
    }

    /// Record an item. Returns whether that has changed more than the last time of a stay.
    fn record(&mut self, origin: OriginId, key: &Key, time: i64) -> bool {
        let Some(stays) = &mut self.stays else {
            return false;
        };
        let own = stays.iter().filter(|stay| stay.origin == origin);
        let newest = own.map(|stay| stay.last).max().unwrap_or(UNKNOWN);
        let same = (stays.iter_mut()).rfind(|stay| stay.origin == origin && stay.key == *key);
        let mut has_changed = true;
        match same {
            Some(stay) if stay.is_present() => {
                has_changed = time < stay.since;
                (stay.since, stay.last) = (stay.since.min(time), stay.last.max(time));
            }
            Some(stay) if time < newest => {
                (stay.since, stay.last) = (stay.since.min(time), stay.last.max(time));
                stay.presence = Presence::Until(stay.until().max(time));
            }
            Some(stay) if time.saturating_sub(stay.last) <= WAIT_MAX => {
                (stay.last, stay.presence) = (time, Presence::Recurring);
            }
            _ => stays.push(Stay {
                origin,
                key: key.clone(),
                since: if newest == UNKNOWN {
                    UNKNOWN
                } else {
                    time.min(newest.saturating_add(1))
                },
                last: time,
                presence: if time < newest {
                    Presence::Until(time)
                } else {
                    Presence::Present
                },
            }),
        }
        for stay in (stays.iter_mut()).filter(|stay| stay.origin == origin && stay.key != *key) {
            let ends = match stay.presence {
                Presence::Present => time >= newest,
                Presence::Recurring => time.saturating_sub(stay.last) > WAIT_MAX,
                Presence::Until(_) => false,
            };
            if ends {
                stay.presence = Presence::Until(stay.last.max(time.saturating_sub(1)));
                has_changed = true;
            }
        }
        if stays.len() > STAYS_MAX {
            let oldest = (0..stays.len()).min_by_key(|at| stays[*at].last);
            match oldest.filter(|at| time.saturating_sub(stays[*at].last) > WAIT_MAX) {
                Some(at) => drop(stays.remove(at)),
                None => self.stays = None,
            }
        }
        has_changed
    }

    fn keep_gap(&mut self, writer: WriterId, gap: &Gap) {
        (self.gaps).retain(|(of, known)| (*of, known.id) != (writer, gap.id));
        if !gap.is_filled && gap.until != AT_NEXT_EVENT {
            self.gaps.push((writer, gap.clone()));
        }
        if self.gaps.len() > GAPS_MAX {
            self.gaps.sort_by_key(|(_, gap)| gap.until);
            let (_, oldest) = self.gaps.remove(0);
            self.gaps[0].1.include(&oldest);
        }
    }
}

/// The last item of a former key in a batch run: its new key, its time, and its origin in the live graph if that is known.
type LastItem = (Key, i64, Option<OriginId>);

/// See the module.
#[allow(missing_debug_implementations, reason = "its table may be large")]
pub struct KeyWriters {
    /// None if a function has paired each value with its key. See `Regrouping::Paired`.
    expr: Option<Expr>,
    formers: Keyed<Former>,
    /// How many former keys of an origin have a key at present.
    counts: BTreeMap<(Key, OriginId), usize>,
    /// Only in a batch run, by former key.
    last_items: BTreeMap<Key, LastItem>,
}

pub(super) fn build(expr: Option<Expr>) -> Box<dyn Operator> {
    Box::new(KeyWriters {
        expr,
        formers: Keyed::new(keys_default()),
        counts: BTreeMap::new(),
        last_items: BTreeMap::new(),
    })
}

fn count(counts: &mut BTreeMap<(Key, OriginId), usize>, place: (Key, OriginId), comes: bool) {
    let before = counts.remove(&place).unwrap_or(0);
    if let after @ 1.. = (before + usize::from(comes)).saturating_sub(usize::from(!comes)) {
        counts.insert(place, after);
    }
}

fn tell(origin: OriginId, epoch: u16, news: News, out: &mut Out) {
    out.progress(Progress {
        origin,
        epoch,
        news,
    });
}

impl KeyWriters {
    /// Return the former and the new keys of the items between two times, of some former keys and optionally of one
    /// producer. None if they may have got any key.
    pub fn keys_of(
        &self,
        scope: &Scope,
        producer: Option<Tag>,
        (since, until): (i64, i64),
    ) -> Option<Vec<(Key, Key)>> {
        let mut keys = Vec::new();
        for (former, entry) in self.formers.iter().filter(|(key, _)| scope.has(key)) {
            let stays = entry.state.stays.as_ref()?;
            // The last results of an origin that has ended have a local one.
            let is_local = stays.iter().all(|stay| stay.origin.is_local());
            for stay in stays {
                let own = OriginId::remote(Tag::default(), producer.unwrap_or_default(), 0);
                if (producer.is_none() || is_local || stay.origin.producer == own.producer)
                    && stay.overlaps(since.max(AT_WATERMARK + 1), until)
                {
                    keys.push((former.clone(), stay.key.clone()));
                }
            }
        }
        Some(keys)
    }

    /// Return what it knows of the former keys, for a batch run.
    pub fn formers(&self) -> Vec<(Key, Former)> {
        let without_gaps = |known: &Former| Former {
            stays: known.stays.clone(),
            gaps: Vec::new(),
        };
        (self
            .formers
            .iter()
            .map(|(key, entry)| (key.clone(), without_gaps(&entry.state))))
        .collect()
    }

    /// Take what `formers` has returned, because a batch run may have the gap of a device without any of its items.
    pub fn inherit(&mut self, formers: Vec<(Key, Former)>) {
        for (key, former) in formers {
            self.formers.touch_or(&key, || former);
        }
    }

    /// Move a former key if a repair has given its last item another key, or its first one. Its device may never send a
    /// further item. Returns whether it has moved.
    fn follow(&mut self, former: &Key, (key, time, stored): &LastItem, out: &mut Out) -> bool {
        let unknown = Former::new();
        let known = self.formers.get(former).map_or(&unknown, |it| &it.state);
        let Some(stays) = known.stays.as_ref().filter(|_| former.is_some()) else {
            return false;
        };
        let (keys, mut origins): (Vec<_>, Vec<_>) = known.present().unzip();
        origins.extend(stored.filter(|_| stays.is_empty() && !self.formers.has_lost(former)));
        if origins.is_empty() || keys.contains(key) || stays.iter().any(|it| it.last > *time) {
            return false;
        }
        origins.sort();
        origins.dedup();
        let left = self.change(former, |known| {
            for origin in &origins {
                known.record(*origin, key, *time);
            }
        });
        self.repeat_gaps(former, *time, out);
        for origin in origins {
            tell(origin, 0, News::Writes(key.clone(), News::MOVED), out);
        }
        for (key, origin) in left {
            tell(origin, 0, News::Writes(key, News::LEFT), out);
        }
        true
    }

    fn new_key(&self, item: &mut Item) -> Result<Key, Fault> {
        let by = match (&self.expr, &item.value) {
            (Some(Expr::FullKey), _) => return Ok(item.key.clone()),
            (Some(expr), _) => expr.nullable(item)?,
            (None, Value::List(pair)) if pair.len() == 2 => {
                let by = pair[1].clone();
                item.value = pair[0].clone();
                by
            }
            (None, _) => return Err("the value has no key"),
        };
        item.regrouped(&by, false)
    }

    /// Change what is known of a former key. Returns the keys that an origin no longer has.
    fn change(&mut self, former: &Key, change: impl FnOnce(&mut Former)) -> Vec<(Key, OriginId)> {
        let known = &mut self.formers.touch_or(former, Former::new).state;
        let mut before: Vec<_> = known.present().collect();
        change(known);
        if known.present().eq(before.iter().cloned()) {
            return Vec::new();
        }
        (known.present()).for_each(|place| count(&mut self.counts, place, true));
        for place in &before {
            count(&mut self.counts, place.clone(), false);
        }
        before.retain(|place| known.stays.is_some() && !self.counts.contains_key(place));
        before
    }

    /// Pass a gap on for the keys that a former key had meanwhile.
    ///
    /// * `fills`: whether to take it back for its other keys
    fn pass_gap(
        (former, known): (&Key, &Former),
        writer: WriterId,
        gap: &Gap,
        fills: bool,
        out: &mut Out,
    ) {
        let id = hash(gap.id, former.as_deref().unwrap_or_default());
        let Some(stays) = &known.stays else {
            let all = Gap {
                scope: Scope::All,
                ..gap.clone()
            };
            return tell(writer.origin(0), 0, News::Gap(all), out);
        };
        // Until it has a new key, the gap keeps its own. That taints no other, and still shows in a history.
        if matches!(gap.scope, Scope::Key(_)) && (stays.is_empty() || (fills && stays.len() == 1)) {
            let is_filled = gap.is_filled || fills;
            let own = Gap {
                is_filled,
                ..gap.clone()
            };
            tell(writer.origin(0), 0, News::Gap(own), out);
        }
        let is_own = |stay: &Stay| writer.range().contains(&stay.origin.writer());
        let has_own = stays.iter().any(is_own);
        let mut times = BTreeMap::<&Key, Option<(i64, i64)>>::new();
        for stay in stays.iter().filter(|stay| !has_own || is_own(stay)) {
            if stay.overlaps(gap.since, gap.until) {
                let known = times.entry(&stay.key).or_default();
                let (since, until) = known.unwrap_or((NOTHING, UNKNOWN));
                *known = Some((since.min(stay.since), until.max(stay.until())));
            } else if fills && stay.last < gap.since {
                times.entry(&stay.key).or_default();
            }
        }
        for (key, times) in times {
            let mut own = Gap { id, ..gap.clone() }.of_key(key);
            match times {
                Some((since, until)) if gap.since != AT_WATERMARK => {
                    (own.since, own.until) = (gap.since.max(since), gap.until.min(until));
                }
                Some(_) => {}
                None => own.is_filled = true,
            }
            tell(writer.origin(0), 0, News::Gap(own), out);
        }
    }

    /// Pass the gaps of a former key on again, because its stays have changed after a time.
    fn repeat_gaps(&self, former: &Key, after: i64, out: &mut Out) {
        let Some(known) = self.formers.get(former) else {
            return;
        };
        let device = key::device(former.as_deref());
        let devices = std::iter::successors(device, |own| Some(own.rsplit_once('/')?.0));
        let wider = devices.map(|device| key::join(Some(device), None));
        let owners = wider.filter(|key| key != former).chain([former.clone()]);
        for owner in owners.filter_map(|key| self.formers.get(&key)) {
            for (writer, gap) in &owner.state.gaps {
                if gap.until > after && gap.scope.has(former) {
                    Self::pass_gap((former, &known.state), *writer, gap, true, out);
                }
            }
        }
    }

    fn take_gap(&mut self, writer: WriterId, gap: &Gap, out: &mut Out) {
        let owner = match &gap.scope {
            Scope::Key(key) => key.clone(),
            scope => key::join(scope.device(), None),
        };
        let known = &mut self.formers.touch_or(&owner, Former::new).state;
        known.keep_gap(writer, gap);
        if matches!(gap.scope, Scope::Key(_)) {
            return Self::pass_gap((&owner, known), writer, gap, false, out);
        }
        for (former, entry) in self.formers.iter().filter(|(key, _)| gap.scope.has(key)) {
            Self::pass_gap((former, &entry.state), writer, gap, false, out);
        }
    }

    /// Take back a gap by its id. A report may name the device of an open gap, and only the writer of the filled one.
    fn fill(&mut self, writer: WriterId, id: u64, out: &mut Out) {
        let all = self.formers.iter().flat_map(|(_, entry)| &entry.state.gaps);
        let known = all.filter(|(of, gap)| (*of, gap.id) == (writer, id));
        for mut gap in known.map(|(_, gap)| gap.clone()).collect::<Vec<_>>() {
            gap.is_filled = true;
            self.take_gap(writer, &gap, out);
        }
    }

    /// Follow the writers of the keys of an earlier stage.
    fn take_writer(&mut self, former: &Key, after: i64, progress: &Progress, out: &mut Out) {
        let Some(known) = self.formers.get(former) else {
            return;
        };
        let mut keys: Vec<_> = known.state.present().map(|(key, _)| key).collect();
        keys.dedup();
        if after == News::LEFT {
            let left = self.change(former, |known| {
                let stays = known.stays.iter_mut().flatten();
                for stay in stays.filter(|it| it.origin == progress.origin && it.is_present()) {
                    stay.presence = Presence::Until(stay.last);
                }
            });
            keys = left.into_iter().map(|(key, _)| key).collect();
        }
        for key in keys {
            tell(
                progress.origin,
                progress.epoch,
                News::Writes(key, after),
                out,
            );
        }
    }
}

impl Operator for KeyWriters {
    fn traits(&self) -> Traits {
        Traits {
            keeps: Keeps::Progress,
            keying: vec![Keying::Any],
            regroups: true,
            tracks_writers: true,
            reads: self.expr.as_ref().map(|_| (Use::Key, Some("expr"))),
            ..Traits::stateless(Values::Input)
        }
    }

    fn key_writers(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    fn findings(&self) -> Result<Vec<u8>, BuildError> {
        save(&self.last_items)
    }

    fn take_findings(&mut self, findings: &[u8], out: &mut Out) -> Result<bool, BuildError> {
        let all: BTreeMap<Key, LastItem> = load(findings)?;
        let moved = (all.iter()).filter(|(former, last)| self.follow(former, last, out));
        Ok(moved.count() > 0)
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let key = match self.new_key(&mut item) {
            Ok(key) => key,
            Err(fault) => return out.fail(fault),
        };
        self.formers.charge(&item.key, &item, out);
        let former = std::mem::replace(&mut item.key, key.clone());
        item.origin.flags &= !ORDERED;
        let (origin, time) = (&item.origin, item.time);
        let ids = || std::iter::once(origin.counted()).chain(origin.ids().skip(1));
        if let Some(batch) = &out.batch {
            let stored = batch.origins.as_ref().and_then(|all| all.get(&former));
            let stored = stored.copied().filter(|_| !origin.has(DERIVED | SHARED));
            (self.last_items).insert(former.clone(), (key.clone(), time, stored));
        }
        let (mut has_changed, mut after) = (false, NOTHING);
        let mut left = self.change(&former, |known| {
            // Without a device and a key, nothing tells a move from the next meter of a gateway.
            if former.is_none() || origin.has(SHARED) {
                has_changed = known.stays.take().is_some();
            }
            let lasts = known.stays.iter().flatten().map(|stay| stay.last);
            after = lasts.max().filter(|last| *last <= time).unwrap_or(UNKNOWN);
            ids().for_each(|id| has_changed |= known.record(id, &key, time));
        });
        if has_changed {
            self.repeat_gaps(&former, after, out);
            // An item from before a move lets the later stages wait for its origin again.
            let is_tracked = (self.formers.get(&former)).is_some_and(|it| it.state.stays.is_some());
            let own = ids().map(|id| (key.clone(), id));
            left.extend(own.filter(|place| is_tracked && !self.counts.contains_key(place)));
        }
        let (epoch, has_origin) = (origin.epoch, !origin.has(NONE | STAND_IN));
        out.emit(item);
        if has_origin && out.batch.is_none() {
            for (key, id) in left {
                tell(id, epoch, News::Writes(key, News::LEFT), out);
            }
        }
    }

    fn on_progress(&mut self, _port: usize, progress: Progress, out: &mut Out) {
        let writer = progress.origin.writer();
        if let Some(time) = progress.news.gaps_end() {
            let ends =
                |(of, gap): &(WriterId, Gap)| writer.range().contains(of) && gap.until > time;
            let owners = self.formers.iter();
            let owners = owners.filter(|(_, entry)| entry.state.gaps.iter().any(ends));
            for owner in owners.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
                let gaps = self.formers.get_mut(&owner).into_iter();
                let gaps = gaps.flat_map(|entry| &mut entry.state.gaps);
                gaps.filter(|row| ends(row))
                    .for_each(|(_, gap)| gap.end_at(time));
            }
        }
        match &progress.news {
            News::Gap(gap) if matches!(gap.scope, Scope::Key(_) | Scope::Device(_)) => {
                self.take_gap(writer, gap, out);
            }
            News::Gap(gap) if gap.is_filled => {
                self.fill(writer, gap.id, out);
                out.progress(progress);
            }
            News::Writes(former, after) => self.take_writer(former, *after, &progress, out),
            _ => out.progress(progress),
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.formers.gauges().to_vec()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.formers]
    }

    fn load(&mut self, _state: &[u8]) -> Result<(), BuildError> {
        self.counts.clear();
        for (_, entry) in self.formers.iter() {
            (entry.state.present()).for_each(|place| count(&mut self.counts, place, true));
        }
        Ok(())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.formers.roll_back_with(|undone, entry| {
            for place in entry.state.present() {
                count(&mut self.counts, place, undone == Undone::Returns);
            }
        });
        Ok(())
    }
}
