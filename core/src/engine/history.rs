//! The events that a route retains. The newest may be lightweight. Their full events are made on demand.

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;

use crate::event::{Event, EventId};
use crate::lightweight_event::LightweightEvent;

/// Events, oldest first.
#[derive(Clone, Default)]
pub(super) struct History {
    events: VecDeque<Arc<Event>>,
    /// These follow `events`.
    lightweight_events: VecDeque<(LightweightEvent, OnceCell<Arc<Event>>)>,
}

impl History {
    #[inline]
    pub(super) fn len(&self) -> usize {
        self.events.len() + self.lightweight_events.len()
    }

    pub(super) fn get(&self, at: usize) -> Option<&Arc<Event>> {
        self.events.get(at).or_else(|| {
            let (lightweight, event) = self.lightweight_events.get(at - self.events.len())?;
            Some(event.get_or_init(|| lightweight.event()))
        })
    }

    pub(super) fn back(&self) -> Option<&Arc<Event>> {
        self.get(self.len().checked_sub(1)?)
    }

    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &Arc<Event>> {
        (0..self.len()).filter_map(|at| self.get(at))
    }

    /// Make the full form of all lightweight events, and return all events to change them.
    #[inline]
    pub(super) fn events_mut(&mut self) -> &mut VecDeque<Arc<Event>> {
        while let Some((lightweight, event)) = self.lightweight_events.pop_front() {
            self.events
                .push_back(event.into_inner().unwrap_or_else(|| lightweight.event()));
        }
        &mut self.events
    }

    /// The steady time when the oldest event was accepted.
    #[inline]
    pub(super) fn since(&self) -> Option<i64> {
        let event = self.events.front().map(|event| event.ingest);
        event.or_else(|| {
            self.lightweight_events
                .front()
                .map(|(lightweight, _)| lightweight.ingest)
        })
    }

    /// Remove the oldest event, and return the size of its payload.
    #[inline]
    pub(super) fn evict(&mut self) -> usize {
        match self.events.pop_front() {
            Some(event) => event.payload.as_ref().map_or(0, |payload| payload.len()),
            None => self
                .lightweight_events
                .pop_front()
                .map_or(0, |(lightweight, _)| lightweight.payload.len()),
        }
    }
}

impl super::Route {
    /// Return a retained event. If all numbers since the first are there, its position follows from its number.
    pub(super) fn find(&self, id: EventId) -> Option<&Arc<Event>> {
        let (first, last) = (self.history.get(0)?, self.history.back()?);
        let of = |event: &Event| (event.producer, event.incarnation);
        let one = of(first) == of(last) && self.tracks.is_empty();
        if one && of(first) == (id.producer, id.incarnation) {
            let back = usize::try_from(last.seq.checked_sub(id.seq)?).ok()?;
            let place = self.history.len().checked_sub(1 + back);
            let there = place.and_then(|place| self.history.get(place));
            if let Some(event) = there.filter(|event| event.id() == id) {
                return Some(event);
            }
            // There are no gaps, so an event before the first one is gone.
            if last.seq - first.seq < self.history.len() as u64 {
                return None;
            }
        }
        self.history.iter().rev().find(|event| event.id() == id)
    }

    /// Add an event to the history, and remove old events by the retention of the route.
    pub(super) fn keep(&mut self, event: &Arc<Event>) {
        self.bound.note(event.taints);
        if self.history_max > 0 {
            self.note_newest(event);
            self.history_bytes += event.payload.as_ref().map_or(0, |payload| payload.len());
            self.history.events_mut().push_back(event.clone());
            super::trim(self, Some(event.ingest));
        }
    }

    /// Like `keep`, for a lightweight event.
    #[inline]
    pub(super) fn keep_lightweight(&mut self, lightweight: LightweightEvent) {
        self.bound.note(lightweight.taints);
        if self.history_max == 0 {
            return;
        }
        let (now, lightweight_events) = (lightweight.ingest, &mut self.history.lightweight_events);
        self.history_bytes += lightweight.payload.len();
        // Make room first, so that the buffer does not grow.
        if lightweight_events.len() == self.history_max
            && let Some((oldest, _)) = &lightweight_events.pop_front()
        {
            self.history_bytes -= oldest.payload.len();
        }
        lightweight_events.push_back((lightweight, OnceCell::new()));
        super::trim(self, Some(now));
    }
}
