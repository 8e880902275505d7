//! What a watermark needs to know about an item.

use super::future::credible;
use super::{Clock, PASSED, Source, whole};
use crate::event::{EventId, Tag};
use crate::operator::producers::{ProducerFault, party_of};
use crate::operator::{Item, Out, PROGRESS, WATERMARK};

/// A source has reached an event time.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    pub(super) port: usize,
    /// None if the time does not move the watermark.
    pub(in crate::operator) source: Option<EventId>,
    /// The producer at which the chain of causes began, if that is known.
    pub(super) origin: Option<Tag>,
    /// See `Out::culprit`.
    culprit: EventId,
    /// The event time, ns.
    pub(in crate::operator) time: i64,
    /// The steady time and the wall-clock time, ns.
    pub(in crate::operator) now: i64,
    pub(in crate::operator) wall: i64,
}

impl Arrival {
    #[inline]
    fn new(port: usize, source: Option<EventId>, item: &Item, time: i64, out: &Out) -> Self {
        let origin = &item.lineage.causality;
        Self {
            port,
            source,
            origin: (origin.producer != Tag::default()).then(|| party_of(origin)),
            culprit: *out.culprit(item),
            time,
            now: item.ingest,
            wall: out.wall(item.ingest),
        }
    }

    /// Describe an item with its event time.
    #[inline]
    pub(in crate::operator) fn of_item(
        clock: &Clock,
        port: usize,
        item: &Item,
        time: i64,
        out: &Out,
    ) -> Self {
        let source = match port {
            0 => clock.source_of(item.id),
            _ => Some(item.id).filter(|_| !clock.watermark),
        };
        Self::new(port, source, item, time, out)
    }

    /// Describe the progress of a source, or a watermark from an earlier stage or from a route.
    pub(in crate::operator) fn of_mark(port: usize, item: &Item, out: &Out) -> Self {
        let (port, source, time) = match port {
            PROGRESS => (item.logical as usize, item.id, item.time),
            // The earliest time that is still in time for the earlier stage.
            WATERMARK => (0, PASSED, item.time.saturating_add(1)),
            _ => (port, item.id, whole(&item.value).unwrap_or(item.time)),
        };
        Self::new(port, Some(source), item, time, out)
    }

    /// Return the same arrival with another event time.
    pub(in crate::operator) fn at(self, time: i64) -> Self {
        Self { time, ..self }
    }

    #[inline]
    pub(super) fn key(&self) -> Source {
        let id = self.source.unwrap_or(PASSED);
        (self.port, id.producer, id.route)
    }

    #[inline]
    pub(super) fn is_ahead(&self) -> bool {
        credible(self.time, self.wall).is_none()
    }

    pub(super) fn blame(&self, fault: ProducerFault, out: &mut Out) {
        if self.source != Some(PASSED) {
            out.producer_faults.record(&self.culprit, fault, self.now);
        }
    }
}
