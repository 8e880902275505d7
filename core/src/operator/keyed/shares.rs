//! Chooses the key to evict, so that a producer with too many keys does not evict those of the others.
//!
//! A key is charged to the producer of its first item. Only tables with a maximum do that.

use std::collections::{BTreeMap, VecDeque};

use super::{Entry, Key, Keyed, keys_default};
use crate::event::Tag;
use crate::operator::producers::{ProducerFault, Usage, party_of};
use crate::operator::{Item, Out};

/// The keys of each producer.
#[derive(Clone, Debug, Default)]
pub(super) struct Shares {
    /// Who is charged for the next new key.
    pub(super) party: Option<Tag>,
    usage: Usage,
    /// Counts the items, to set `Entry::used`.
    pub(super) uses: u32,
    /// A cache of the oldest keys of some parties, with their `Entry::used`. It saves a search for each eviction.
    pub(super) oldest: BTreeMap<Tag, VecDeque<(Key, u32)>>,
}

impl Shares {
    pub(super) fn add<S>(&mut self, entry: &Entry<S>) {
        if let Some(party) = entry.party {
            self.usage.add(party, 1);
        }
    }

    pub(super) fn remove<S>(&mut self, entry: &Entry<S>) {
        if let Some(party) = entry.party {
            self.usage.remove(party, 1);
        }
    }
}

impl<S: Clone> Keyed<S> {
    /// Charge the producer of an item if its key is new. Call this before `evict_for` and `touch`.
    #[inline]
    pub(in crate::operator) fn charge(&mut self, key: &Key, item: &Item, out: &mut Out) {
        if self.max == keys_default() {
            return;
        }
        self.shares.party = Some(party_of(&item.id));
        if self.len() >= self.max
            && self.place(key).is_none()
            && self.must_yield() == self.shares.party
        {
            out.blame(item, ProducerFault::Keys);
        }
    }

    fn must_yield(&self) -> Option<Tag> {
        let usage = &self.shares.usage;
        let party = self.shares.party.filter(|_| usage.is_shared())?;
        usage.must_yield(party, self.max)
    }

    /// Return the least recently used key of the producer that is furthest above its share, or else of the table.
    pub(super) fn victim(&mut self) -> Key {
        let own = self.must_yield().and_then(|party| self.oldest_of(party));
        own.unwrap_or_else(|| self.entries[self.oldest].key.clone())
    }

    fn oldest_of(&mut self, party: Tag) -> Option<Key> {
        let mut cached = self.shares.oldest.remove(&party).unwrap_or_default();
        let is_stale =
            |(key, used): &(Key, u32)| self.get(key).is_none_or(|entry| entry.used != *used);
        while cached.front().is_some_and(is_stale) {
            cached.pop_front();
        }
        if cached.is_empty() {
            if self
                .shares
                .oldest
                .values()
                .map(VecDeque::len)
                .sum::<usize>()
                > self.max
            {
                self.shares.oldest.clear();
            }
            let own = self.iter().filter(|(_, entry)| entry.party == Some(party));
            cached.extend(own.map(|(key, entry)| (key.clone(), entry.used)));
        }
        let (key, _) = cached.pop_front()?;
        self.shares.oldest.insert(party, cached);
        Some(key)
    }
}
