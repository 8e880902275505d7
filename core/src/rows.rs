//! Events that wait in a queue as columns. They are encoded for a bridge without an event object for each.

use std::ops::Range;
use std::sync::Arc;

use crate::event::Event;
use crate::payload::Payload;

/// The device times of rows.
#[derive(Clone, Debug)]
pub enum Times {
    /// The same time for all rows, ns.
    Same(i64),
    /// A time for each row, ns.
    Each(Vec<i64>),
}

impl Times {
    /// Return the time of a row.
    pub fn get(&self, row: usize) -> i64 {
        match self {
            Self::Same(time) => *time,
            Self::Each(times) => times[row],
        }
    }
}

/// Consecutive events that differ only in their numbers, device times and payloads. None is sampled.
#[derive(Debug)]
pub struct Table {
    /// The envelope of the first event.
    pub(crate) first: Event,
    pub(crate) times: Times,
    pub(crate) buffer: Arc<Vec<u8>>,
    /// Start and length of each payload in the buffer.
    pub(crate) places: Vec<(usize, usize)>,
}

impl Table {
    fn payload(&self, row: usize) -> &[u8] {
        let (start, len) = self.places[row];
        &self.buffer[start..start + len]
    }

    /// Make a copy of the first envelope that of a row.
    fn seek(&self, event: &mut Event, row: usize) {
        event.seq = self.first.seq + row as u64;
        event.time = self.times.get(row);
        if self.first.seq_link != 0 {
            event.seq_link = self.first.seq_link + row as u64;
        }
    }

    /// Create the event of a row.
    pub(crate) fn event(&self, row: usize) -> Event {
        let mut event = self.first.clone();
        self.seek(&mut event, row);
        event.payload = Some(Payload::copy(self.payload(row)));
        event
    }
}

/// One event, or consecutive rows of a table. Never empty.
#[derive(Clone, Debug)]
pub enum Rows {
    /// An event.
    One(Arc<Event>),
    /// Rows of a table.
    Many(Arc<Table>, Range<usize>),
}

impl Rows {
    /// An event with the route, producer, incarnation and taints of all rows.
    pub fn common(&self) -> &Event {
        match self {
            Self::One(event) => event,
            Self::Many(table, _) => &table.first,
        }
    }

    /// The payload bytes of all events.
    #[inline]
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::One(event) => event.payload.as_deref().map_or(0, <[u8]>::len),
            Self::Many(table, rows) => table.places[rows.clone()].iter().map(|at| at.1).sum(),
        }
    }

    /// The payload size of each event.
    pub(crate) fn sizes(&self) -> impl Iterator<Item = Option<usize>> {
        (0..self.count()).map(move |at| match self {
            Self::One(event) => event.payload.as_deref().map(<[u8]>::len),
            Self::Many(table, rows) => Some(table.places[rows.start + at].1),
        })
    }
}

/// Consecutive events that can be encoded.
pub trait Events {
    /// The number of events.
    fn count(&self) -> usize;
    /// The number of the first event.
    fn first_seq(&self) -> u64;
    /// Pass the envelope and the payload of each event to `with`.
    fn each(&self, with: impl FnMut(&Event, Option<&[u8]>));
}

impl Events for Arc<Event> {
    fn count(&self) -> usize {
        1
    }

    fn first_seq(&self) -> u64 {
        self.seq
    }

    fn each(&self, mut with: impl FnMut(&Event, Option<&[u8]>)) {
        with(self, self.payload.as_deref());
    }
}

impl Events for Rows {
    fn count(&self) -> usize {
        match self {
            Self::One(_) => 1,
            Self::Many(_, rows) => rows.len(),
        }
    }

    fn first_seq(&self) -> u64 {
        match self {
            Self::One(event) => event.seq,
            Self::Many(table, rows) => table.first.seq + rows.start as u64,
        }
    }

    fn each(&self, mut with: impl FnMut(&Event, Option<&[u8]>)) {
        match self {
            Self::One(event) => event.each(with),
            Self::Many(table, rows) => {
                let mut event = table.first.clone();
                for row in rows.clone() {
                    table.seek(&mut event, row);
                    with(&event, Some(table.payload(row)));
                }
            }
        }
    }
}
