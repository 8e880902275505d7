//! The gaps that a stage knows, by writer.
//!
//! Invariants
//! - A writer has at most `WRITER_GAPS_MAX`, and there are at most `WRITERS_MAX` writers. Beyond that, gaps are merged, which
//!   never makes them smaller.
//! - A result is compared only with the gaps of the writers that have one for its key.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::once;

use super::keyed::Key;
use super::sorted::Sorted;
use super::{BuildError, Extent, Table, load, save};
use crate::format_level::FormatLevel;
use crate::gap::{Gap, Scope, hash};
use crate::key;
use crate::origin::{ANY_SOURCE, WriterId};

const WRITER_GAPS_MAX: usize = 64;
const WRITERS_MAX: usize = 8192;
/// The buckets of the gaps that apply to all keys, and to those that any origin may write.
const ALL: u64 = 0;
const SHARED: u64 = 1;

/// Where the items of a result come from.
#[derive(Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) key: &'a Key,
    /// `WriterId::hash` of each writer of the key.
    pub(super) writers: &'a [u64],
    /// Whether any origin may write it.
    pub(super) is_shared: bool,
}

#[derive(Default)]
pub(super) struct Gaps {
    /// Each gap has a number that rises in the order of arrival.
    rows: Sorted<WriterId, Vec<(u64, Gap)>>,
    /// The writers that have a gap in each bucket.
    index: BTreeSet<(u64, WriterId)>,
    newest: u64,
    newest_at_savepoint: Option<u64>,
}

fn of_key(key: &Key) -> u64 {
    hash(2, key.as_deref().unwrap_or_default())
}

fn of_device(device: &str) -> u64 {
    hash(3, device)
}

fn buckets(writer: WriterId, gap: &Gap) -> impl Iterator<Item = u64> + use<> {
    let own = match &gap.scope {
        Scope::Writer => writer.hash(),
        Scope::Key(key) => of_key(key),
        Scope::Device(device) => of_device(device),
        Scope::All => ALL,
    };
    once(own).chain((gap.scope == Scope::Writer).then_some(SHARED))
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
            (self.index).extend(buckets(writer, gap).map(|bucket| (bucket, writer)));
            return true;
        }
        let mut gaps = self.take(writer);
        gaps.retain(|(_, known)| known.id != gap.id);
        gaps.extend((!gap.is_filled).then_some(row));
        self.put(writer, gaps);
        if self.rows.len() > WRITERS_MAX {
            self.merge_writers();
        }
        true
    }

    fn take(&mut self, writer: WriterId) -> Vec<(u64, Gap)> {
        let gaps = self.rows.remove(&writer).unwrap_or_default();
        for bucket in gaps.iter().flat_map(|(_, gap)| buckets(writer, gap)) {
            self.index.remove(&(bucket, writer));
        }
        gaps
    }

    fn put(&mut self, writer: WriterId, mut gaps: Vec<(u64, Gap)>) {
        while gaps.len() > WRITER_GAPS_MAX {
            compact(&mut gaps);
        }
        let all = gaps.iter().flat_map(|(_, gap)| buckets(writer, gap));
        self.index.extend(all.map(|bucket| (bucket, writer)));
        if !gaps.is_empty() {
            self.rows.insert(writer, gaps);
        }
    }

    /// Merge the writers of the producer that has the most, or half of all writers if none stands out.
    #[cold]
    fn merge_writers(&mut self) {
        let mut by_producer = BTreeMap::<_, Vec<_>>::new();
        for (writer, _) in self.rows.range(..) {
            (by_producer
                .entry(writer.with_source(ANY_SOURCE))
                .or_default())
            .push(writer);
        }
        let most = by_producer.into_iter().max_by_key(|(_, all)| all.len());
        let most = most.filter(|(_, all)| all.len() > WRITERS_MAX / 64);
        let (owner, writers) = most.unwrap_or_else(|| {
            let half = self.rows.range(..).step_by(2).map(|(writer, _)| writer);
            (WriterId::default(), half.collect())
        });
        let writers = writers.into_iter().chain([owner]);
        let mut gaps: Vec<_> = writers.flat_map(|writer| self.take(writer)).collect();
        if owner == WriterId::default() {
            for (_, gap) in &mut gaps {
                gap.scope = Scope::All;
            }
        }
        self.put(owner, gaps);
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
        self.index.clear();
    }

    /// Iterate over the gaps that apply to a key, with their numbers.
    pub(super) fn find(&self, source: Source<'_>) -> impl Iterator<Item = &(u64, Gap)> {
        let device = key::device(source.key.as_deref());
        let devices = std::iter::successors(device, |own| Some(own.rsplit_once('/')?.0));
        let all = [ALL, of_key(source.key)].into_iter();
        let all = all.chain(devices.map(of_device));
        let all = all.chain(source.writers.iter().copied());
        all.chain(source.is_shared.then_some(SHARED))
            .flat_map(move |bucket| {
                let found = self.index.range((bucket, WriterId::default())..);
                found.take_while(move |(own, _)| *own == bucket)
            })
            .flat_map(|&(bucket, writer)| {
                let gaps = self.rows.get(&writer).into_iter().flatten();
                gaps.filter(move |(_, gap)| buckets(writer, gap).any(|own| own == bucket))
            })
    }

    fn index(&mut self) {
        self.index.clear();
        for (writer, gaps) in self.rows.range(..) {
            for (_, gap) in gaps {
                (self.index).extend(buckets(writer, gap).map(|bucket| (bucket, writer)));
            }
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

    fn settle(&mut self) {
        self.rows.settle();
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
