//! Tracks the event numbers of remote producers, to detect new, duplicate and lost events.

use crate::counters::Counters;
use crate::event::Tag;
use crate::registry::DropReason;

/// The numbers of one producer's incarnation on one route.
#[derive(Clone, Debug)]
pub(crate) struct Track {
    pub(crate) producer: Tag,
    pub(crate) incarnation: Tag,
    /// The first number that is counted, which is where the reader attached.
    pub(crate) attach: u64,
    /// The last number that arrived or is known to have been sent.
    pub(crate) last: u64,
    pub(crate) counters: Counters,
}

impl Track {
    pub(crate) fn new(producer: Tag, incarnation: Tag, attach: u64) -> Self {
        Self {
            producer,
            incarnation,
            attach,
            last: attach - 1,
            counters: Counters::default(),
        }
    }

    /// Accept a number. Returns false if it is a duplicate. Skipped numbers count as lost.
    pub(crate) fn accept(&mut self, seq: u64) -> bool {
        if seq <= self.last {
            self.counters.replayed += 1;
            return false;
        }
        self.lose_up_to(seq - 1);
        self.last = seq;
        self.counters.offered += 1;
        self.counters.delivered += 1;
        true
    }

    /// Count an event as dropped, because its value does not fit the schema.
    pub(crate) fn reject(&mut self, seq: u64) {
        if self.accept(seq) {
            self.counters.delivered -= 1;
            self.counters.dropped[DropReason::Schema as usize] += 1;
        }
    }

    /// Accept `count` numbers from `first` on, all of them new. Returns how many were lost before them.
    pub(crate) fn accept_run(&mut self, first: u64, count: u64) -> u64 {
        let lost = self.lose_up_to(first - 1);
        self.last += count;
        self.counters.offered += count;
        self.counters.delivered += count;
        lost
    }

    /// Count missing numbers up to `seq` as lost, because all of them were sent. Returns how many.
    pub(crate) fn lose_up_to(&mut self, seq: u64) -> u64 {
        let lost = seq.saturating_sub(self.last);
        self.counters.offered += lost;
        self.counters.dropped[DropReason::LinkLoss as usize] += lost;
        self.last = self.last.max(seq);
        lost
    }
}
