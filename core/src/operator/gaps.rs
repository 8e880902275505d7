//! The gaps that a stage knows, by writer.
//!
//! Invariants
//! - A writer has at most `WRITER_GAPS_MAX`. There are at most `WRITERS_MAX` writers, or `ROUTE_WRITERS` for each route.
//!   Beyond that, gaps are merged, which never makes them smaller.
//! - Gaps of different routes are never merged, so the gaps of one device do not come to apply to another.
//! - A result is compared only with the gaps of the writers that have one for its key.

use std::collections::{BTreeMap, BTreeSet};

use super::keyed::Key;
use super::sorted::Sorted;
use super::{BuildError, Extent, Rewrite, Table, load, save};
use crate::event::Tag;
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Gap, Scope, hash};
use crate::key;
use crate::origin::{ANY_SOURCE, WriterId};

const WRITER_GAPS_MAX: usize = 64;
const WRITERS_MAX: usize = 8192;
/// So many writers of a route are never merged.
pub const ROUTE_WRITERS: usize = 8;
/// The buckets of the gaps that apply to all keys, and to those that any origin may write.
const ALL: u64 = 0;
const SHARED: u64 = 1;

/// Where the items of a result come from.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) key: &'a Key,
    /// The writers of the key.
    pub(super) writers: &'a [WriterId],
    /// Whether any origin may write it.
    pub(super) is_shared: bool,
}

#[derive(Default)]
pub(super) struct Gaps {
    /// Each gap has a number that rises in the order of arrival.
    rows: Sorted<WriterId, Vec<(u64, Gap)>>,
    /// The writers that have a gap in each bucket.
    index: BTreeSet<(u64, WriterId)>,
    /// The number of rows of each route.
    routes: BTreeMap<Tag, usize>,
    newest: u64,
    newest_at_savepoint: Option<u64>,
}

fn of_key(key: &Key) -> u64 {
    hash(2, key.as_deref().unwrap_or_default())
}

fn of_device(device: &str) -> u64 {
    hash(3, device)
}

/// Iterate over the buckets of the gaps that apply to a key, whoever writes it.
pub(super) fn buckets_of(key: &Key) -> impl Iterator<Item = u64> {
    let device = key::device(key.as_deref());
    let devices = std::iter::successors(device, |own| Some(own.rsplit_once('/')?.0));
    [ALL, of_key(key)].into_iter().chain(devices.map(of_device))
}

pub(super) fn bucket_of(gap: &Gap) -> u64 {
    match &gap.scope {
        Scope::Writer => SHARED,
        Scope::Key(key) => of_key(key),
        Scope::Device(device) => of_device(device),
        Scope::All => ALL,
    }
}

/// Whether the events in a gap of `writer` may have had the keys of `other`, which no event of it has had so far.
///
/// A source cannot take the keys of another, and the gap of a pipeline's input says nothing of its other inputs.
pub(super) fn may_have_keys_of(gap: &Gap, writer: WriterId, other: WriterId) -> bool {
    gap.scope == Scope::Writer
        && matches!(gap.cause, Cause::Lost | Cause::Retired | Cause::DeadLetter)
        && gap.root == writer.producer
        && writer.route == other.route
        && writer.producer != other.producer
        && !other.is_local()
}

/// Merge the older half of the gaps, by scope if that makes enough room. Open gaps come last, so they can still be filled.
fn compact(gaps: &mut Vec<(u64, Gap)>) {
    gaps.sort_by_key(|(_, gap)| gap.until);
    let mut older: Vec<_> = gaps.drain(..gaps.len() / 2).collect();
    older.sort_by(|a, b| a.1.scope.cmp(&b.1.scope));
    for is_any in [false, true] {
        if older.len() > WRITER_GAPS_MAX / 4 {
            older.dedup_by(|(number, gap), kept| {
                let joins = is_any || gap.scope == kept.1.scope;
                if joins {
                    kept.0 = kept.0.max(*number);
                    kept.1.include(gap);
                }
                joins
            });
        }
    }
    gaps.append(&mut older);
}

impl Gaps {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Iterate over the gaps of some writers.
    pub(super) fn of(
        &self,
        writers: impl std::ops::RangeBounds<WriterId>,
    ) -> impl Iterator<Item = (WriterId, &Gap)> {
        let rows = self.rows.range(writers);
        rows.flat_map(|(writer, gaps)| gaps.iter().map(move |(_, gap)| (writer, gap)))
    }

    /// Add, replace or remove a gap. Returns false if it was known as it is.
    pub(super) fn set(&mut self, writer: WriterId, gap: &Gap) -> bool {
        if self.of(writer..=writer).any(|(_, known)| known == gap) {
            return false;
        }
        self.newest += 1;
        let row = (self.newest, gap.clone());
        let has_room = |gaps: &Vec<(u64, Gap)>| {
            gaps.len() < WRITER_GAPS_MAX && gaps.iter().all(|(_, known)| known.id != gap.id)
        };
        if let Some(gaps) = (self.rows.get_mut(&writer)).filter(|it| !gap.is_filled && has_room(it))
        {
            gaps.push(row);
            self.index.insert((bucket_of(gap), writer));
            return true;
        }
        let count = self.rows.len();
        let mut gaps = self.take(writer);
        gaps.retain(|(_, known)| known.id != gap.id);
        gaps.extend((!gap.is_filled).then_some(row));
        self.put(writer, gaps);
        if self.rows.len() > WRITERS_MAX.max(count) {
            self.merge_writers();
        }
        true
    }

    fn take(&mut self, writer: WriterId) -> Vec<(u64, Gap)> {
        let Some(gaps) = self.rows.remove(&writer) else {
            return Vec::new();
        };
        for (_, gap) in &gaps {
            self.index.remove(&(bucket_of(gap), writer));
        }
        if let Some(count @ 2..) = self.routes.remove(&writer.route) {
            self.routes.insert(writer.route, count - 1);
        }
        gaps
    }

    /// Add the row of a writer that has none.
    fn put(&mut self, writer: WriterId, mut gaps: Vec<(u64, Gap)>) {
        while gaps.len() > WRITER_GAPS_MAX {
            compact(&mut gaps);
        }
        (self.index).extend(gaps.iter().map(|(_, gap)| (bucket_of(gap), writer)));
        if !gaps.is_empty() {
            *self.routes.entry(writer.route).or_default() += 1;
            self.rows.insert(writer, gaps);
        }
    }

    /// Merge the writers of the route that has the most: by producer, or all if that frees too little.
    #[cold]
    fn merge_writers(&mut self) {
        let most = self.routes.iter().max_by_key(|(_, count)| **count);
        let Some((&route, _)) = most.filter(|(_, count)| **count > ROUTE_WRITERS) else {
            return;
        };
        let [.., of_route] = WriterId {
            route,
            ..WriterId::default()
        }
        .covering();
        let writers = self.rows.range(of_route.range()).map(|(writer, _)| writer);
        let writers: Vec<_> = writers.collect();
        let producers: Vec<_> = writers.chunk_by(|a, b| a.producer == b.producer).collect();
        if producers.len() > ROUTE_WRITERS.max(writers.len() / 2) {
            return self.merge(&writers, of_route);
        }
        for sources in producers.into_iter().filter(|sources| sources.len() > 1) {
            self.merge(sources, sources[0].with_source(ANY_SOURCE));
        }
    }

    /// Give the gaps of some writers to one that stands for them. They include that one if it has gaps.
    fn merge(&mut self, writers: &[WriterId], owner: WriterId) {
        let mut all = Vec::new();
        for writer in writers {
            for (number, mut gap) in self.take(*writer) {
                // Ids are unique only within a writer, and replacing one gap must not remove another.
                gap.id ^= writer.hash();
                all.push((number, gap));
            }
        }
        self.put(owner, all);
    }

    /// Whether the gaps of a writer may have been merged with those of others.
    pub(super) fn is_merged(&self, writer: WriterId) -> bool {
        let [_, wider @ ..] = writer.covering();
        wider.iter().any(|owner| self.rows.get(owner).is_some())
    }

    /// Apply `Gap::end_at` to the gaps of the writers that one stands for.
    pub(super) fn end_at(&mut self, all: WriterId, last: i64) {
        let later = self.of(all.range()).filter(|(_, gap)| gap.until > last);
        for writer in later.map(|(writer, _)| writer).collect::<BTreeSet<_>>() {
            for (_, gap) in self.rows.get_mut(&writer).into_iter().flatten() {
                gap.end_at(last);
            }
        }
    }

    /// Remove the gaps that end before a time.
    pub(super) fn forget(&mut self, before: i64) {
        let over = self.of(..).filter(|(_, gap)| gap.until < before);
        for writer in over.map(|(writer, _)| writer).collect::<BTreeSet<_>>() {
            let mut gaps = self.take(writer);
            gaps.retain(|(_, gap)| gap.until >= before);
            self.put(writer, gaps);
        }
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.routes.clear();
        self.index.clear();
    }

    /// Iterate over the gaps that apply to a key, with their numbers.
    pub(super) fn find(&self, source: Source<'_>) -> impl Iterator<Item = &(u64, Gap)> {
        let listed = buckets_of(source.key)
            .chain(source.is_shared.then_some(SHARED))
            .flat_map(move |bucket| {
                let found = self.index.range((bucket, WriterId::default())..);
                found.take_while(move |(own, _)| *own == bucket).copied()
            });
        let own = source.writers.iter().flat_map(|writer| writer.covering());
        listed
            .chain(own.map(|writer| (SHARED, writer)))
            .flat_map(|(bucket, writer)| {
                let gaps = self.rows.get(&writer).into_iter().flatten();
                gaps.filter(move |(_, gap)| bucket_of(gap) == bucket)
            })
            .chain(self.of_other_producers(source))
    }

    /// Iterate over the gaps of the other producers on the routes of a key, whose lost events may have had that key.
    fn of_other_producers(&self, source: Source<'_>) -> impl Iterator<Item = &(u64, Gap)> {
        let writers = source.writers.iter().take_while(move |_| !source.is_shared);
        writers.flat_map(move |own| {
            let [.., of_route] = own.covering();
            let (first, last) = of_route.range().into_inner();
            let others = self.index.range((SHARED, first)..=(SHARED, last));
            others.flat_map(move |(_, other)| {
                let gaps = self.rows.get(other).into_iter().flatten();
                gaps.filter(move |(_, gap)| may_have_keys_of(gap, *other, *own))
            })
        })
    }

    fn index(&mut self) {
        self.index.clear();
        self.routes.clear();
        for (writer, gaps) in self.rows.range(..) {
            *self.routes.entry(writer.route).or_default() += 1;
            (self.index).extend(gaps.iter().map(|(_, gap)| (bucket_of(gap), writer)));
        }
    }
}

impl Table for Gaps {
    fn save(&self, extent: Extent, level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(self.newest, self.rows.save(extent, level)?))
    }

    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError> {
        let layers = layers.iter().map(|layer| load::<(u64, Vec<u8>)>(layer));
        let layers = layers.collect::<Result<Vec<_>, _>>()?;
        let rows: Vec<_> = layers.iter().map(|(_, rows)| &rows[..]).collect();
        self.rows.load(&rows)?;
        self.newest = layers.last().map_or(0, |(newest, _)| *newest);
        self.index();
        Ok(())
    }

    fn rewrite(&mut self, rewrite: &mut Rewrite) {
        self.rows.rewrite(rewrite);
    }

    fn settle(&mut self) -> usize {
        self.rows.settle()
    }

    fn savepoint(&mut self) {
        self.rows.savepoint();
        self.newest_at_savepoint = Some(self.newest);
    }

    fn release(&mut self) {
        self.rows.release();
        self.newest_at_savepoint = None;
    }

    fn roll_back(&mut self) {
        self.newest = self.newest_at_savepoint.take().unwrap_or(self.newest);
        let mut has_changed = false;
        self.rows.roll_back_with(|_, _, _| has_changed = true);
        if has_changed {
            self.index();
        }
    }
}
