//! Builds events: number, trace, parents and taints are set before an event is delivered.

use std::sync::Arc;

use super::{Engine, Input, Moment};
use crate::batch::TEXTS_MAX;
use crate::event::revision::Revision;
use crate::event::{Event, EventId, Extra, ParentRange, Parents, add_parent, root_trace};
use crate::inheritance::Inherited;
use crate::item::Item;
use crate::origin::{BY_DEVICE, Origin};
use crate::payload::Payload;
use crate::registry::LINEAGE_TRUNCATED;
use crate::taint;
use crate::value::Value;

impl Engine {
    #[inline]
    pub(super) fn next_id(&self, route: usize) -> EventId {
        EventId {
            producer: self.producer,
            incarnation: self.incarnation,
            route: self.routes[route].tag,
            seq: self.routes[route].next_seq,
        }
    }

    /// Build the next event of a route from a published input, whose contents are moved.
    pub(super) fn make(&mut self, route: usize, input: &mut Input) -> Arc<Event> {
        let own = self.next_id(route);
        let (trace, causality, sampled) = self.chain(own, input);
        let continued = trace.or_else(|| causality.as_ref().map(root_trace));
        let context = continued.and_then(|trace| self.published_context(input, trace));
        let (parents, inherited) = self.inherit(input);
        let parents = input.parent_ranges.take().unwrap_or(parents);
        let (parents, truncated) = self.without_intermediate(parents.into());
        let taints = inherited.taints | self.routes[route].marks | truncated;
        self.routes[route].next_seq += 1;
        // A correction has the time of its reading, which says nothing of the clock of later ones.
        self.routes[route].has_given_times |= input.is_dated && input.replaces.is_none();
        let mut origin = Origin::LOCAL;
        if self.routes[route].has_given_times && crate::key::device(input.key.as_deref()).is_some()
        {
            origin.flags = BY_DEVICE;
        }
        let revision = input.replaces.map(|(first, known)| {
            let version = self.next_version(first, known, input.wall);
            Arc::new(if input.payload.is_none() && input.payload_ref.is_none() {
                Revision::Withdrawal(version)
            } else {
                Revision::Replacement(version)
            })
        });
        let mut event = Event {
            route: own.route,
            producer: own.producer,
            incarnation: own.incarnation,
            seq: own.seq,
            seq_link: 0,
            time: input.time,
            ingest: input.ingest,
            taints: taint::normalize(taints),
            sampled,
            payload: input.payload.take(),
            extra: Extra {
                logical: input.logical,
                epoch: input.epoch,
                qos: input.qos,
                trace,
                context,
                causality,
                clock: input.clock.take(),
                key: input.key.take(),
                correlation: (input.correlation.take()).or_else(|| inherited.correlation.agreed()),
                operator: None,
                payload_ref: input.payload_ref.take(),
                guards: std::mem::take(&mut input.guards),
                labels: inherited.labels,
                parents,
                is_intermediate: self.routes[route].is_intermediate,
                origin,
                result: input.result.0,
                is_provisional: input.result.0 != 0 && input.result.1,
                mirror: None,
                is_unproven: false,
                revision,
                reading: input.reading,
            }
            .held(),
        };
        if let Some(start) = input.window_start {
            event.set_window_start(start);
        }
        Arc::new(event)
    }

    /// Build the next event of a route from only a value and a time.
    pub(super) fn make_plain(
        &mut self,
        route: usize,
        payload: Option<Payload>,
        now: Moment,
    ) -> Event {
        let own = self.next_id(route);
        let sampled = self.tracer.is_on() && self.tracer.decide(&root_trace(&own), now.steady);
        self.tracer.tick(now.wall);
        let r = &mut self.routes[route];
        r.next_seq += 1;
        Event {
            route: own.route,
            producer: own.producer,
            incarnation: own.incarnation,
            seq: own.seq,
            seq_link: 0,
            time: now.wall,
            ingest: now.steady,
            taints: taint::normalize(r.marks),
            sampled,
            payload,
            extra: None,
        }
    }

    /// Build the next event of a route from a result of an operator.
    pub(super) fn derive(
        &mut self,
        route: usize,
        mut item: Item,
        payload: Option<Payload>,
        operator: Arc<str>,
    ) -> Arc<Event> {
        let own = self.next_id(route);
        // A result that only a timer caused has no parent.
        let caused = item.id != EventId::default();
        let trace = item.lineage.trace.filter(|_| caused);
        let causality = caused.then_some(item.lineage.causality);
        let sampled = if caused {
            item.lineage.sampled && self.tracer.admit_result(self.now.max(self.clock))
        } else {
            self.tracer.is_on() && self.tracer.decide(&root_trace(&own), item.ingest)
        };
        let context = caused
            .then(|| self.derived_context(&item, sampled))
            .flatten();
        let parents = match std::mem::take(&mut item.lineage.parents) {
            parents if parents.is_empty() && caused => Parents::One([item.id.range()]),
            parents => parents.into(),
        };
        let (parents, truncated) = self.without_intermediate(parents);
        if item.labels.len() > TEXTS_MAX {
            item.labels.truncate(TEXTS_MAX);
            item.mark(LINEAGE_TRUNCATED);
        }
        let (payload, payload_ref) = match &item.value {
            Value::Forwarded(source) => (None, Some(self.add_forwarded(route, own, source))),
            _ => (payload, None),
        };
        self.routes[route].has_given_times = true;
        self.routes[route].next_seq += 1;
        Arc::new(Event {
            route: own.route,
            producer: own.producer,
            incarnation: own.incarnation,
            seq: own.seq,
            seq_link: 0,
            time: item.time,
            ingest: item.ingest,
            taints: taint::normalize(item.taints | self.routes[route].marks | truncated),
            sampled,
            payload,
            extra: Some(Arc::new(Extra {
                logical: item.logical,
                epoch: item.epoch,
                qos: item.qos,
                trace,
                context,
                causality,
                clock: item.clock.take(),
                key: item.key.take(),
                correlation: item.correlation.take(),
                operator: Some(operator),
                payload_ref,
                guards: std::mem::take(&mut item.guards),
                labels: std::mem::take(&mut item.labels),
                parents,
                is_intermediate: self.routes[route].is_intermediate,
                origin: std::mem::take(&mut item.origin).in_epoch(self.routes[route].epoch),
                result: item.result,
                is_provisional: item.is_provisional,
                mirror: None,
                is_unproven: false,
                revision: None,
                reading: 0,
            })),
        })
    }

    /// Return an event that is retained or waits for its turn.
    pub(super) fn known(&mut self, id: EventId) -> Option<Arc<Event>> {
        let retained = self.find(id).cloned();
        retained.or_else(|| self.input.find(id).cloned())
    }

    /// Return the taints that an event would get if it were published with this input.
    pub(super) fn marks_of(&mut self, input: &Input) -> u64 {
        taint::normalize(self.inherit(input).1.taints)
    }

    /// Return the parents in the form that an event stores, and what it inherits together with its own taints and labels.
    fn inherit(&mut self, input: &Input) -> (Vec<ParentRange>, Inherited) {
        let mut ranges = Vec::new();
        let mut all = Inherited {
            taints: input.taints,
            labels: input.labels.clone(),
            correlation: input.inherited.correlation.clone(),
        };
        all.add(input.inherited.taints, &input.inherited.labels);
        for id in &input.parents {
            if !add_parent(&mut ranges, *id) {
                all.taints |= LINEAGE_TRUNCATED;
            }
            if let Some(parent) = self.known(*id) {
                all.add_parent(&parent);
            }
        }
        (ranges, all)
    }

    /// Return the trace (None: the default trace of the causality), the causality, and whether the trace is recorded.
    ///
    /// Parents of one trace continue it. An event without parents, or with parents of several traces, starts a new one.
    /// A new trace is recorded if that of a parent is. Without parents, the tracer decides.
    fn chain(&mut self, own: EventId, input: &Input) -> (Option<[u8; 16]>, Option<EventId>, bool) {
        self.tracer.ignored += u64::from(input.context_ignored);
        if let Some(outside) = &input.outside {
            let sampled = self.tracer.enter(outside, input.ingest);
            return (Some(outside.trace), input.parents.last().copied(), sampled);
        }
        let Some(last) = input.parents.last().copied() else {
            let sampled =
                self.tracer.is_on() && self.tracer.decide(&root_trace(&own), input.ingest);
            return (None, None, sampled);
        };
        let (mut found, mut mixed, mut sampled) = (None, false, false);
        for id in &input.parents {
            if let Some(event) = self.known(*id) {
                sampled |= event.sampled;
                match &found {
                    None => found = Some((event.trace(), event.causality.unwrap_or(*id))),
                    Some((trace, _)) => mixed |= *trace != event.trace(),
                }
            }
        }
        let sampled = sampled && self.tracer.admit_result(input.ingest);
        match found {
            Some((trace, causality)) if !mixed => {
                let usual = trace == root_trace(&causality);
                ((!usual).then_some(trace), Some(causality), sampled)
            }
            Some(_) => (Some(root_trace(&own)), Some(last), sampled),
            None => {
                let trace = root_trace(&own);
                let sampled = self.tracer.decide(&trace, input.ingest);
                (Some(trace), Some(last), sampled)
            }
        }
    }
}
