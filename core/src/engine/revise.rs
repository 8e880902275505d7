//! Publishes revisions, and applies them to the events that a route retains.

use std::sync::Arc;

use super::turn::Arriving;
use super::{Engine, Refused, Route};
use crate::event::revision::{Revision, Version};
use crate::event::{Event, EventId, Extra};
use crate::format_level::FormatLevel;
use crate::origin::{NONE, Origin};
use crate::taint;

impl Engine {
    /// Return a new version of `first` that is later than the timestamp `known`.
    pub fn next_version(&mut self, first: EventId, known: u64, wall: i64) -> Version {
        // A stamp from a clock that is ahead must not spread to the versions of other events.
        self.version_stamp = (self.version_stamp + 1).max(u64::try_from(wall).unwrap_or(0));
        let stamp = self.version_stamp.max(known.saturating_add(1));
        Version { first, stamp }
    }

    pub(super) fn check_corrections(&self) -> Result<(), Refused> {
        if self.format_level < FormatLevel::CORRECTIONS {
            return Err(Refused::Level);
        }
        Ok(())
    }

    /// Number a copy of any event as a final revision with further taints, and queue it for the taps of a route.
    pub fn publish_revision(
        &mut self,
        route: usize,
        source: &Event,
        revision: Revision,
        (taints, ingest): (u64, i64),
    ) -> Result<Arc<Event>, Refused> {
        if self.closed {
            return Err(Refused::Closed);
        }
        if revision != Revision::Addition {
            self.check_corrections()?;
        }
        if self.room() == 0 {
            return Err(Refused::Full);
        }
        let taints = taint::join(source.taints, taints | self.routes[route].marks);
        let above = self.above(route, taints);
        if above != 0 {
            return Err(Refused::Tainted(above));
        }
        let has_value = !matches!(revision, Revision::Withdrawal(_));
        let payload = source.payload.clone().filter(|_| has_value);
        let spent = self.spend(route, payload.as_ref().map_or(0, |it| it.len()), ingest)?;
        let own = self.next_id(route);
        let r = &mut self.routes[route];
        r.next_seq += 1;
        r.has_given_times = true;
        // The origins of the graph that has computed it mean nothing to the readers of this one.
        let origin = Origin {
            flags: NONE,
            ..Origin::LOCAL
        };
        let extra = Extra {
            revision: Some(Arc::new(revision)),
            payload_ref: source.payload_ref.clone().filter(|_| has_value),
            origin: origin.in_epoch(r.epoch),
            is_intermediate: false,
            is_provisional: false,
            mirror: None,
            is_unproven: false,
            ..Extra::clone(source)
        };
        let event = Arc::new(Event {
            route: own.route,
            producer: own.producer,
            incarnation: own.incarnation,
            seq: own.seq,
            seq_link: 0,
            time: source.time,
            ingest,
            taints,
            sampled: false,
            payload,
            extra: Some(Arc::new(extra)),
        });
        if let Some(spent) = spent {
            self.reserved.insert(own, spent);
        }
        self.input.push_back((route, event.clone()));
        Ok(event)
    }

    /// Like `hand_out`, for a revision.
    #[cold]
    pub(super) fn hand_out_revision(&mut self, route: usize, event: &Arc<Event>) {
        self.routes[route].revise(event);
        for place in 0..self.routes[route].edges.len() {
            let id = self.routes[route].edges[place];
            let Some(edge) = self.edges.get_mut(&id) else {
                continue;
            };
            if edge.device.is_some() {
                // A route with placeholders has the events of its matches.
                self.line_up(id, Arriving::Event(event.clone()));
            } else if edge.takes_corrections
                && let super::Kind::Queue(ring) = &mut edge.kind
                && ring.push(event.clone())
            {
                self.wakes.push_back(id);
            }
        }
    }

    /// Have a queue get corrections, as a tap does.
    pub fn offer_corrections(&mut self, edge: u32) {
        if let Some(edge) = self.edges.get_mut(&edge) {
            edge.takes_corrections = true;
        }
    }
}

impl Route {
    /// Forget the earlier versions of an event. A replacement is retained only in place of the newest event of its key.
    fn revise(&mut self, event: &Arc<Event>) {
        let Some(version) = event.version() else {
            return;
        };
        let is_earlier = |known: &Event| {
            // A reader of latest values delivers a replacement as an ordinary event with that causality.
            let stands_for_it = known.causality == Some(version.first) && known.time == event.time;
            (known.first_id() == version.first || stands_for_it)
                && known.version().is_none_or(|it| it.stamp < version.stamp)
        };
        let was_newest = self.forget_newest(event.key.as_ref(), is_earlier);
        self.history.events_mut().retain(|known| {
            let goes = is_earlier(known);
            if goes {
                self.history_bytes -= known.payload.as_ref().map_or(0, |it| it.len());
            }
            !goes
        });
        if was_newest && !event.is_withdrawal() {
            self.keep(event);
        }
    }
}
