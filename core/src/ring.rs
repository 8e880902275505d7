//! The bounded queue of an edge, for taps, streams and queued observers.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use crate::counters::Ledger;
use crate::event::{Event, Tag};
use crate::registry::{DropReason, Overflow};
use crate::rows::{Events, Rows, Table};

/// Maximum number of events beyond the capacity of a queue or mailbox.
///
/// With the overflow rules `block` and `reject`, events are admitted as long as there is room. Results of operators
/// cannot be refused once their cause was admitted. They are queued beyond the capacity, and no further event is
/// admitted until the reader has caught up.
pub const BEYOND_MAX: usize = 1 << 24;
/// Payload bytes that a queue or the input of an actor holds, whatever its capacity in events. It always has room for
/// one event. A route retains as many, unless it has a limit of its own.
pub const QUEUE_BYTES_MAX: usize = 128 << 20;
/// What an envelope counts for in the size of a batch.
const ENVELOPE_BYTES: usize = 64;

impl Overflow {
    /// Whether admitted events are never dropped. Producers wait or are refused instead.
    pub fn keeps(self) -> bool {
        matches!(self, Self::Block | Self::Reject)
    }
}

/// A queue with its counters.
#[derive(Debug)]
pub struct Ring {
    queue: VecDeque<Rows>,
    /// Number of events in the queue.
    len: usize,
    /// Their payload bytes, and those of the event that came last.
    bytes: usize,
    last_bytes: usize,
    /// Number of waiting events that are older than the reader. They are first in the queue, are counted separately,
    /// use no capacity, and are never dropped.
    replays: usize,
    /// Number of sources that want arriving events to be kept. They wait for the reader instead.
    keepers: usize,
    /// Number of waiting events up to the last one that is kept. They are never dropped, and leave the whole capacity
    /// to later events.
    kept: usize,
    /// Number of places that these events have in `queue`.
    kept_places: usize,
    /// Number of events that were taken so far.
    taken: u64,
    capacity: usize,
    overflow: Overflow,
    /// Accept only events that this producer has published in this graph. None accepts all.
    producer: Option<Tag>,
    /// The counters by producer and incarnation.
    pub ledger: Ledger,
}

impl Ring {
    /// Create an empty queue. `capacity` is at least 1.
    pub fn new(capacity: usize, overflow: Overflow) -> Self {
        Self {
            queue: VecDeque::new(),
            len: 0,
            bytes: 0,
            last_bytes: 0,
            replays: 0,
            keepers: 0,
            kept: 0,
            kept_places: 0,
            taken: 0,
            capacity: capacity.max(1),
            overflow,
            producer: None,
            ledger: Ledger::default(),
        }
    }

    /// Return the queue with a filter for one producer.
    #[must_use]
    pub fn of_producer(mut self, producer: Tag) -> Self {
        self.producer = Some(producer);
        self
    }

    /// An event that came through an inlet is not the producer's to send again, even if it once published it.
    #[inline]
    fn accepts(&self, event: &Event) -> bool {
        self.producer
            .is_none_or(|only| only == event.producer && event.seq_link == 0)
    }

    /// Add events that are older than the reader. The queue must be empty.
    pub fn replay(&mut self, events: Vec<Arc<Event>>) {
        for event in &events {
            self.ledger.row(event.producer, event.incarnation).replayed += 1;
        }
        self.replays = events.len();
        self.len = events.len();
        self.queue.extend(events.into_iter().map(Rows::One));
        self.bytes = self.queue.iter().map(Rows::bytes).sum();
    }

    /// Begin or stop to keep the events that arrive, also beyond the capacity. Only for the rule `drop_oldest`.
    pub fn keep_arrivals(&mut self, on: bool) {
        self.keepers = if on {
            self.keepers + 1
        } else {
            self.keepers.saturating_sub(1)
        };
    }

    /// Add events at the end.
    #[inline]
    fn append(&mut self, rows: Rows) {
        let bytes = rows.bytes();
        self.len += rows.count();
        self.bytes += bytes;
        self.last_bytes = bytes / rows.count();
        self.queue.push_back(rows);
        if self.keepers > 0 {
            self.kept = self.len;
            self.kept_places = self.queue.len();
        }
    }

    /// Offer an event. Returns true if the queue was empty, so that the reader must be woken.
    pub fn push(&mut self, event: Arc<Event>) -> bool {
        if !self.accepts(&event) {
            return false;
        }
        let was_empty = self.queue.is_empty();
        let row = self.ledger.row(event.producer, event.incarnation);
        row.offered += 1;
        row.pending += 1;
        while self.is_full(event.payload.as_deref().map_or(0, <[u8]>::len)) {
            match self.overflow {
                Overflow::DropOldest if self.keepers == 0 => {
                    let oldest = self.replays.max(self.kept_places);
                    self.drop(oldest, Iterator::next, DropReason::OverflowOldest);
                }
                Overflow::Latest if self.keepers == 0 => self.drop(
                    self.queue.len() - 1,
                    Range::next_back,
                    DropReason::Coalesced,
                ),
                _ => {
                    let row = self.ledger.row(event.producer, event.incarnation);
                    row.drop_pending(DropReason::OverflowNewest, 1);
                    return false;
                }
            }
        }
        self.append(Rows::One(event));
        was_empty
    }

    /// Whether an event with so many bytes can be added only if one is dropped.
    #[inline]
    fn is_full(&self, bytes: usize) -> bool {
        if self.overflow.keeps() || self.keepers > 0 {
            return self.waiting() >= self.capacity + BEYOND_MAX;
        }
        let droppable = self.len - self.replays.max(self.kept);
        droppable >= self.capacity || (droppable > 0 && self.bytes + bytes > QUEUE_BYTES_MAX)
    }

    /// Offer all events of a table, with the same result as `push` for each.
    pub(crate) fn push_table(&mut self, table: &Arc<Table>) -> bool {
        let (first, count) = (&table.first, table.places.len());
        if !self.accepts(first) {
            return false;
        }
        let was_empty = self.queue.is_empty();
        // A table stays in memory until its last row is taken. So it is kept only if all rows fit.
        if self.waiting() + count > self.capacity
            || self.bytes + table.buffer.len() > QUEUE_BYTES_MAX
        {
            for row in 0..count {
                self.push(Arc::new(table.event(row)));
            }
            return was_empty;
        }
        let row = self.ledger.row(first.producer, first.incarnation);
        row.offered += count as u64;
        row.pending += count as u64;
        self.append(Rows::Many(table.clone(), 0..count));
        was_empty
    }

    /// Return how many events were added and not dropped so far.
    pub(crate) fn added(&self) -> u64 {
        self.taken + self.len as u64
    }

    /// Remove the events that have come since `added` returned this number, as if they had never been offered.
    pub(crate) fn take_back(&mut self, added: u64) {
        while self.added() > added
            && let Some(rows) = self.queue.pop_back()
        {
            let of = rows.common();
            let row = self.ledger.row(of.producer, of.incarnation);
            row.offered -= rows.count() as u64;
            row.pending -= rows.count() as u64;
            self.len -= rows.count();
            self.bytes -= rows.bytes();
        }
        self.kept = self.kept.min(self.len);
        self.kept_places = self.kept_places.min(self.queue.len());
    }

    /// Drop one event at a position of the queue. `remove` chooses it if there are several.
    fn drop(
        &mut self,
        at: usize,
        remove: fn(&mut Range<usize>) -> Option<usize>,
        reason: DropReason,
    ) {
        let lost = self.queue[at].common();
        self.ledger
            .row(lost.producer, lost.incarnation)
            .drop_pending(reason, 1);
        self.len -= 1;
        self.bytes -= if let Rows::Many(table, rows) = &mut self.queue[at]
            && rows.len() > 1
        {
            remove(rows).map_or(0, |row| table.places[row].1)
        } else {
            self.queue.remove(at).map_or(0, |rows| rows.bytes())
        };
    }

    /// Take the oldest rows, at most `max` of them, and count them as delivered.
    fn take_rows(&mut self, max: usize) -> Option<Rows> {
        let taken = match self.queue.front_mut().filter(|_| max > 0)? {
            Rows::Many(table, rows) if rows.len() > max => {
                rows.start += max;
                Rows::Many(table.clone(), rows.start - max..rows.start)
            }
            _ => {
                self.kept_places = self.kept_places.saturating_sub(1);
                self.queue.pop_front()?
            }
        };
        self.len -= taken.count();
        self.bytes -= taken.bytes();
        self.kept = self.kept.saturating_sub(taken.count());
        self.taken += taken.count() as u64;
        if self.replays > 0 {
            self.replays -= 1;
        } else {
            let of = taken.common();
            let row = self.ledger.row(of.producer, of.incarnation);
            row.pending -= taken.count() as u64;
            row.delivered += taken.count() as u64;
        }
        Some(taken)
    }

    /// Take up to `max` events and count them as delivered.
    pub fn take(&mut self, max: usize) -> Vec<Arc<Event>> {
        let mut taken = Vec::with_capacity(max.min(self.len));
        taken.extend(std::iter::from_fn(|| self.pop()).take(max));
        taken
    }

    /// Take the oldest event and count it as delivered.
    pub fn pop(&mut self) -> Option<Arc<Event>> {
        Some(match self.take_rows(1)? {
            Rows::One(event) => event,
            Rows::Many(table, rows) => Arc::new(table.event(rows.start)),
        })
    }

    /// Take the events for one batch: of one producer's incarnation, with consecutive numbers, at most `events` and
    /// `bytes`. A single event that is larger than `bytes` becomes a batch of its own.
    pub fn take_batch(&mut self, mut events: usize, bytes: usize) -> Vec<Rows> {
        let (mut taken, mut total) = (Vec::new(), 0);
        while let Some(next) = self.queue.front()
            && taken.last().is_none_or(|last| follows(last, next))
        {
            let fits = |size: &Option<usize>| {
                let first = total == 0;
                total += ENVELOPE_BYTES + size.unwrap_or(0);
                first || total <= bytes
            };
            let count = next.sizes().take(events).take_while(fits).count();
            let Some(rows) = self.take_rows(count) else {
                break;
            };
            events -= count;
            taken.push(rows);
        }
        taken
    }

    /// Take events that fit into columns: of one producer's incarnation, with the same taints, and with payloads of the
    /// same size or none.
    pub fn take_columns(&mut self, max: usize) -> Vec<Arc<Event>> {
        let shapes = || {
            self.queue.iter().flat_map(|rows| {
                let of = rows.common();
                rows.sizes()
                    .map(|size| (of.producer, of.incarnation, of.taints, size))
            })
        };
        let first = shapes().next();
        let count = shapes()
            .take(max)
            .take_while(|shape| Some(*shape) == first)
            .count();
        self.take(count)
    }

    /// The number of waiting events up to which more are admitted. It is lower while events are large.
    pub fn capacity(&self) -> usize {
        let room = QUEUE_BYTES_MAX.saturating_sub(self.bytes) / self.last_bytes.max(1);
        self.capacity.min((self.waiting() + room).max(1))
    }

    /// The overflow rule.
    pub fn overflow(&self) -> Overflow {
        self.overflow
    }

    /// The number of waiting events that use capacity.
    pub fn waiting(&self) -> usize {
        self.len - self.replays
    }

    /// The number of waiting events up to the last one that is kept.
    pub fn kept(&self) -> usize {
        self.kept
    }

    /// The number of events that were taken so far, including those that are older than the reader.
    pub fn taken(&self) -> u64 {
        self.taken
    }

    /// The number of all waiting events.
    pub fn len(&self) -> usize {
        self.len
    }

    /// Whether the queue is empty.
    pub fn is_empty(&self) -> bool {
        self.queue.is_empty()
    }

    /// Drop all waiting events and count them as closed.
    pub fn close(&mut self) {
        let replays = std::mem::take(&mut self.replays);
        self.len = 0;
        self.bytes = 0;
        self.kept = 0;
        self.kept_places = 0;
        for rows in std::mem::take(&mut self.queue).into_iter().skip(replays) {
            let of = rows.common();
            self.ledger
                .row(of.producer, of.incarnation)
                .drop_pending(DropReason::Closed, rows.count() as u64);
        }
    }
}

fn follows(last: &Rows, next: &Rows) -> bool {
    let source = |rows: &Rows| (rows.common().producer, rows.common().incarnation);
    source(last) == source(next) && last.first_seq() + last.count() as u64 == next.first_seq()
}
