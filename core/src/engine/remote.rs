//! Batches from remote producers. They are decoded once, and their events are accepted as credit allows.

use std::collections::VecDeque;
use std::sync::Arc;

use super::path::{Intake, Path};
use super::{Engine, Refused, Route, TRACKS_MAX, assign_to_mirror};
use crate::batch;
use crate::counters::Counters;
use crate::event::{Event, Tag};
use crate::inlet::Track;
use crate::registry::DropReason;
use crate::taint;

/// A decoded batch whose events are not all accepted yet.
#[derive(Debug)]
pub struct Incoming {
    producer: Tag,
    incarnation: Tag,
    /// Taints that the events got on their way here.
    taints: u64,
    first: u64,
    last: u64,
    waiting: VecDeque<Event>,
    /// The numbers of the invalid events that are not counted yet.
    invalid: VecDeque<u64>,
    /// Payload bytes of the waiting events.
    bytes: usize,
    /// Whether the events were retained by the producer before this reader attached. They then count as replays.
    retained: bool,
}

impl Incoming {
    /// Remove the events at these sorted indices. `push` counts them as dropped.
    pub fn reject(&mut self, indices: &[usize]) {
        self.waiting.retain(|event| {
            let is_valid = indices
                .binary_search(&((event.seq - self.first) as usize))
                .is_err();
            if !is_valid {
                self.bytes -= size(event);
                self.invalid.push_back(event.seq);
            }
            is_valid
        });
    }

    /// Count the invalid events that precede the first waiting one, and return that.
    fn next(&mut self, track: &mut Track) -> Option<&Event> {
        let next = self.waiting.front();
        while let Some(&seq) = self.invalid.front()
            && next.is_none_or(|next| seq < next.seq)
        {
            self.invalid.pop_front();
            track.reject(seq);
        }
        next
    }

    /// Return the numbers of the first and the last event.
    pub fn numbers(&self) -> (u64, u64) {
        (self.first, self.last)
    }

    /// Return how many events wait for credit.
    pub fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Return the payload bytes of all waiting events.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Return the payload bytes of the first waiting event.
    pub fn needs(&self) -> usize {
        self.waiting.front().map_or(0, size)
    }
}

/// What `push` did with a batch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Receipt {
    /// New events.
    pub delivered: u64,
    /// Events that had arrived before.
    pub duplicates: u64,
    /// Events found to be missing.
    pub lost: u64,
    /// First number of the batch.
    pub first_seq: u64,
    /// Last number of the batch.
    pub last_seq: u64,
}

impl Engine {
    /// Accept a batch, as one run of columns if possible, else as far as there is credit. Returns the batch, too, if
    /// some of its events still wait. Earlier batches of the route must not be waiting.
    pub fn take_in(
        &mut self,
        route: usize,
        sections: (&[u8], Option<&[u8]>),
        (producer, incarnation): (Tag, Tag),
        taints: u64,
        ingest: i64,
    ) -> Result<(Receipt, Option<Incoming>), Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        let sender = (producer, incarnation);
        if let Some(receipt) = self.push_run(route, sections, sender, taints, ingest) {
            return Ok((receipt, None));
        }
        let mut incoming = self.unpack(route, sections, producer, incarnation, taints)?;
        let receipt = self.push(route, &mut incoming, ingest)?;
        Ok((receipt, Some(incoming).filter(|rest| rest.waiting() > 0)))
    }

    /// Decode a batch of a remote producer, and track the producer from now on. `push` accepts the events.
    pub fn unpack(
        &mut self,
        route: usize,
        sections: (&[u8], Option<&[u8]>),
        producer: Tag,
        incarnation: Tag,
        taints: u64,
    ) -> Result<Incoming, Refused> {
        let events = self.routes[route].decode(sections, producer, incarnation)?;
        let (first, last) = (events[0].seq, events[events.len() - 1].seq);
        let incoming = Incoming {
            producer,
            incarnation,
            taints,
            first,
            last,
            bytes: events.iter().map(size).sum(),
            waiting: events.into(),
            invalid: VecDeque::new(),
            retained: false,
        };
        self.check_bound(route, &incoming)?;
        track(&mut self.routes[route], producer, incarnation, first).ok_or(Refused::Producers)?;
        Ok(incoming)
    }

    /// Decode events that a remote producer retained, in the order of their numbers. `push` accepts those that are
    /// newer than the known event of their key. A new producer is tracked from the number `next` on.
    pub fn unpack_retained(
        &mut self,
        route: usize,
        batches: &[(&[u8], Option<&[u8]>)],
        (producer, incarnation): (Tag, Tag),
        next: u64,
        taints: u64,
    ) -> Result<Incoming, Refused> {
        let mut waiting = VecDeque::new();
        for sections in batches {
            waiting.extend(self.routes[route].decode(*sections, producer, incarnation)?);
        }
        let incoming = Incoming {
            producer,
            incarnation,
            taints,
            first: next,
            last: next.saturating_sub(1),
            bytes: waiting.iter().map(size).sum(),
            waiting,
            invalid: VecDeque::new(),
            retained: true,
        };
        self.check_bound(route, &incoming)?;
        let r = &mut self.routes[route];
        track(r, producer, incarnation, next.max(1)).ok_or(Refused::Producers)?;
        Ok(incoming)
    }

    /// Accept events whose numbers the caller tracks. They need no credit, like the results of operators. Returns how
    /// many were refused because of their taints.
    pub fn push_untracked(
        &mut self,
        route: usize,
        events: &[Event],
        ingest: i64,
    ) -> Result<usize, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        if self.room() < events.len() {
            return Err(Refused::Full);
        }
        let mut refused = 0;
        for event in events {
            if self.above(route, event.taints) != 0 {
                refused += 1;
                continue;
            }
            let r = &mut self.routes[route];
            let event = Event {
                seq_link: r.next_link,
                ingest,
                ..event.clone()
            };
            r.next_link += 1;
            self.input.push_back((route, Arc::new(event)));
        }
        Ok(refused)
    }

    fn check_bound(&self, route: usize, incoming: &Incoming) -> Result<(), Refused> {
        let above = incoming.waiting.iter().fold(0, |above, event| {
            above | self.above(route, event.taints | incoming.taints)
        });
        match above {
            0 => Ok(()),
            above => Err(Refused::Tainted(above)),
        }
    }

    /// Accept waiting events of a batch. Each keeps its number and needs credit, like a published event. Without
    /// credit, the rest continues to wait.
    pub fn push(
        &mut self,
        route: usize,
        incoming: &mut Incoming,
        ingest: i64,
    ) -> Result<Receipt, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        // The bound may have been declared after the batch was decoded.
        self.check_bound(route, incoming)?;
        let (producer, incarnation) = (incoming.producer, incoming.incarnation);
        let track = track(
            &mut self.routes[route],
            producer,
            incarnation,
            incoming.first,
        )
        .ok_or(Refused::Producers)?;
        let mut receipt = Receipt {
            first_seq: incoming.first,
            last_seq: incoming.last,
            ..Receipt::default()
        };
        let before = self.routes[route].tracks[track].counters.dropped;
        if incoming.retained && self.input.iter().any(|(at, _)| *at == route) {
            // A newer event may still wait for its turn. The route knows it only after that.
            return Ok(receipt);
        }
        let intake = Intake::Events(incoming.waiting.len());
        let as_run = self.path_of(route, intake, self.now) != Path::Queue
            && !incoming.waiting.iter().any(Event::is_correction);
        let (mut made, retained) = (Vec::new(), incoming.retained);
        while let Some(next) = incoming.next(&mut self.routes[route].tracks[track]) {
            let (seq, bytes) = (next.seq, size(next));
            let r = &mut self.routes[route];
            let fresh = if retained {
                !r.supersedes(next)
            } else {
                seq > r.tracks[track].last
            };
            let spent = if !fresh {
                // Events that arrived before need no credit.
                r.tracks[track].counters.replayed += 1;
                receipt.duplicates += 1;
                None
            } else if self.room() == 0 {
                break;
            } else {
                match self.spend(route, bytes, ingest) {
                    Ok(spent) => spent,
                    // No window can hold the event. The edge drops and counts it, as it does with results of operators.
                    Err(Refused::TooLarge(..)) => None,
                    Err(_) => break,
                }
            };
            incoming.bytes -= bytes;
            let Some(mut event) = incoming.waiting.pop_front().filter(|_| fresh) else {
                continue;
            };
            receipt.delivered += 1;
            let r = &mut self.routes[route];
            if incoming.retained {
                r.tracks[track].counters.replayed += 1;
            } else {
                r.tracks[track].accept(seq);
            }
            event.seq_link = r.next_link;
            r.next_link += 1;
            event.taints = taint::join(event.taints, incoming.taints);
            event.ingest = ingest;
            if let Some(spent) = spent {
                self.reserved.insert(event.id(), spent);
            }
            if as_run {
                self.tracer.receive(&mut event);
                made.push(Arc::new(event));
            } else {
                self.input.push_back((route, Arc::new(event)));
            }
        }
        self.line_up_run(route, ingest, made);
        let after = self.routes[route].tracks[track].counters.dropped;
        receipt.lost = after[DropReason::LinkLoss as usize] - before[DropReason::LinkLoss as usize];
        Ok(receipt)
    }

    /// Count missing events as lost, because the producer has proved that it sent all numbers up to `last_seq`. Returns
    /// how many.
    /// A new producer is tracked from the number after `last_seq` on, so earlier events do not count for this reader.
    pub fn expect(&mut self, route: usize, producer: Tag, incarnation: Tag, last_seq: u64) -> u64 {
        let r = &mut self.routes[route];
        match track(r, producer, incarnation, last_seq.saturating_add(1)) {
            Some(index) => r.tracks[index].lose_up_to(last_seq),
            None => 0,
        }
    }

    /// Stop tracking a producer's incarnation. Its next batch counts as its first.
    pub fn forget_producer(&mut self, route: usize, producer: Tag, incarnation: Tag) {
        let tracks = &mut self.routes[route].tracks;
        tracks.retain(|t| (t.producer, t.incarnation) != (producer, incarnation));
    }

    /// Return the remote producers of a route: (producer, incarnation, counters, last number, first number counted).
    pub fn tracks(&self, route: usize) -> Vec<(Tag, Tag, Counters, u64, u64)> {
        self.routes[route]
            .tracks
            .iter()
            .map(|t| (t.producer, t.incarnation, t.counters, t.last, t.attach))
            .collect()
    }
}

impl Route {
    fn decode(
        &self,
        (meta, payload): (&[u8], Option<&[u8]>),
        producer: Tag,
        incarnation: Tag,
    ) -> Result<Vec<Event>, Refused> {
        let events = batch::decode(meta, payload, self.home, producer, incarnation);
        let mut events = events.map_err(Refused::Batch)?;
        assign_to_mirror(&mut events, self.home, self.tag);
        Ok(events)
    }
}

fn size(event: &Event) -> usize {
    event.payload.as_ref().map_or(0, |payload| payload.len())
}

pub(super) fn track(
    route: &mut Route,
    producer: Tag,
    incarnation: Tag,
    attach: u64,
) -> Option<usize> {
    let known = route
        .tracks
        .iter()
        .position(|t| t.producer == producer && t.incarnation == incarnation);
    if known.is_some() || route.tracks.len() >= TRACKS_MAX {
        return known;
    }
    route.tracks.push(Track::new(producer, incarnation, attach));
    Some(route.tracks.len() - 1)
}
