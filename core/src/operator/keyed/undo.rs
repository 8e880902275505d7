//! Undoes the changes of a `Keyed` since a savepoint, at a cost that follows the change.
//!
//! Invariants
//! - The log is applied in reverse, so each step finds every entry at the place that it had then.
//! - The state of an entry is copied before its first change after the savepoint, and not again.

use super::{Entry, Keyed, Lost, NONE};

/// One change of the entries.
#[derive(Clone, Copy, Debug)]
pub(super) enum Logged {
    /// The entry at this place is about to change. It was copied.
    Changed(usize),
    /// The entry at this place has become the newest. It was behind the one at the second place.
    Moved(usize, usize),
    /// The last entry is new.
    Added,
    /// The entry at this place was removed. It was copied.
    Taken(usize),
}

/// One change of the evicted keys.
#[derive(Clone, Copy, Debug)]
pub(super) enum LostLogged {
    /// A hash had this number, or none.
    Known(u64, Option<u64>),
    Pushed,
    Popped((u64, u64)),
}

/// What has changed since the savepoint.
#[derive(Clone, Debug)]
pub(super) struct Undo<S> {
    /// Entries with this number need no further copy.
    pub(super) number: u32,
    before: Option<Before>,
    log: Vec<Logged>,
    copies: Vec<Entry<S>>,
}

/// The small parts of a table at the savepoint.
#[derive(Clone, Copy, Debug)]
struct Before {
    evicted: u64,
    are_known: bool,
    bytes: usize,
    next_rewritten: usize,
    altered: usize,
    removed: usize,
    lost: u64,
    returned: usize,
}

/// Whether a rollback takes an entry away, or brings it back.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::operator) enum Undone {
    Leaves,
    Returns,
}

impl<S: Clone> Undo<S> {
    pub(super) fn new() -> Self {
        Self {
            number: 0,
            before: None,
            log: Vec::new(),
            copies: Vec::new(),
        }
    }

    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.before.is_some()
    }

    #[inline]
    pub(super) fn note(&mut self, change: Logged) {
        if self.is_open() {
            self.log.push(change);
        }
    }

    /// Call this before an entry changes.
    #[inline]
    pub(super) fn changing(&mut self, place: usize, entry: &mut Entry<S>) {
        if self.is_open() && entry.copied_in != self.number {
            self.log.push(Logged::Changed(place));
            self.copies.push(entry.clone());
            entry.copied_in = self.number;
        }
    }

    /// Call this before an entry is removed.
    pub(super) fn taking(&mut self, place: usize, entry: &Entry<S>) {
        if self.is_open() {
            self.log.push(Logged::Taken(place));
            self.copies.push(entry.clone());
        }
    }
}

impl Lost {
    pub(super) fn note(&mut self, change: LostLogged) {
        if let Some(log) = &mut self.log {
            log.push(change);
        }
    }

    fn roll_back(&mut self) {
        for change in self.log.take().into_iter().flatten().rev() {
            match change {
                LostLogged::Known(hash, Some(number)) => _ = self.known.insert(hash, number),
                LostLogged::Known(hash, None) => _ = self.known.remove(&hash),
                LostLogged::Pushed => _ = self.order.pop_back(),
                LostLogged::Popped(oldest) => self.order.push_front(oldest),
            }
        }
    }
}

impl<S: Clone> Keyed<S> {
    pub(super) fn open_savepoint(&mut self) {
        self.close_savepoint();
        if self.undo.number == u32::MAX {
            for entry in &mut self.entries {
                entry.copied_in = 0;
            }
            self.undo.number = 0;
        }
        self.undo.number += 1;
        self.lost.log = Some(Vec::new());
        self.undo.before = Some(Before {
            evicted: self.evicted,
            are_known: self.changes.are_known,
            bytes: self.bytes,
            next_rewritten: self.round.next,
            altered: self.changes.altered.len(),
            removed: self.changes.removed.len(),
            lost: self.lost.count,
            returned: self.lost.returned.len(),
        });
    }

    pub(super) fn close_savepoint(&mut self) {
        self.undo.before = None;
        self.undo.log.clear();
        self.undo.copies.clear();
        self.lost.log = None;
    }

    /// Return to the savepoint. `index` hears of each entry that leaves or returns, to keep what it has derived from them.
    pub(in crate::operator) fn roll_back_with(&mut self, mut index: impl FnMut(Undone, &Entry<S>)) {
        let Some(before) = self.undo.before.take() else {
            return;
        };
        while let Some(change) = self.undo.log.pop() {
            match change {
                Logged::Changed(place) => {
                    if let Some(copy) = self.undo.copies.pop() {
                        let entry = &mut self.entries[place];
                        index(Undone::Leaves, entry);
                        *entry = copy;
                        index(Undone::Returns, entry);
                    }
                }
                Logged::Moved(place, older) => {
                    self.unlink(place);
                    let newer = match older {
                        NONE => self.oldest,
                        _ => self.entries[older].newer(),
                    };
                    self.join(older, place);
                    self.join(place, newer);
                }
                Logged::Added => {
                    let place = self.len() - 1;
                    index(Undone::Leaves, &self.entries[place]);
                    self.unindex(place);
                    self.unlink(place);
                    self.shares.remove(&self.entries[place]);
                    self.entries.pop();
                }
                Logged::Taken(place) => {
                    if let Some(copy) = self.undo.copies.pop() {
                        index(Undone::Returns, &copy);
                        self.put_back(place, copy);
                    }
                }
            }
        }
        self.shares.oldest.clear();
        self.lost.roll_back();
        self.lost.count = before.lost;
        self.lost.returned.truncate(before.returned);
        self.evicted = before.evicted;
        (self.bytes, self.round.next) = (before.bytes, before.next_rewritten);
        self.changes.are_known = before.are_known;
        self.changes.altered.truncate(before.altered);
        self.changes.removed.truncate(before.removed);
    }

    /// Undo `take`, which has moved the last entry to this place.
    fn put_back(&mut self, place: usize, entry: Entry<S>) {
        let last = self.len();
        self.shares.add(&entry);
        self.entries.push(entry);
        if place != last {
            self.unindex(place);
            self.entries.swap(place, last);
            self.rejoin(last);
        }
        self.rejoin(place);
    }

    fn rejoin(&mut self, place: usize) {
        let (older, newer) = (self.entries[place].older(), self.entries[place].newer());
        self.index(place);
        self.join(older, place);
        self.join(place, newer);
    }
}
