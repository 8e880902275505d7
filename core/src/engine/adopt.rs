//! Switches a route to a newer schema and replaces its retained payloads, so that readers see only one schema.

use std::sync::Arc;

use super::Engine;
use crate::event::Event;
use crate::payload::Payload;
use crate::value::Codec;

impl Engine {
    /// Whether nothing reads the route, writes it from inside the graph, or receives it from remote producers.
    /// Otherwise, somebody could get values of a schema that they do not expect.
    pub fn unbound(&self, route: usize) -> bool {
        let r = &self.routes[route];
        let written = self
            .nodes
            .values()
            .any(|node| node.outputs().any(|at| at == route))
            || self
                .edges
                .values()
                .any(|edge| matches!(edge.kind, super::Kind::Forward(to, _) if to == route));
        r.edges.is_empty() && r.tracks.is_empty() && !written
    }

    /// Whether the route has never had an event, and nothing is attached to it.
    pub fn unused(&self, route: usize) -> bool {
        let r = &self.routes[route];
        r.next_seq == 1
            && r.owners == 0
            && r.edges.is_empty()
            && r.writers.is_empty()
            && r.tracks.is_empty()
    }

    /// Set the codec of a route that is `unused`.
    pub fn set_codec(&mut self, route: usize, codec: Codec) {
        self.routes[route].codec = codec;
    }

    /// Return the events that the route retains or that wait for their turn, oldest first.
    pub fn kept(&self, route: usize) -> Vec<Arc<Event>> {
        let waiting = self.input.iter().filter(|(at, _)| *at == route);
        let history = self.routes[route].history.iter();
        history
            .chain(waiting.map(|(_, event)| event))
            .cloned()
            .collect()
    }

    /// Return the newest event of every key, and the events of `kept`. Some are in both.
    pub fn held(&self, route: usize) -> Vec<Arc<Event>> {
        let newest = self.routes[route].newest.iter();
        let mut found: Vec<_> = newest.flat_map(|newest| newest.events()).cloned().collect();
        found.extend(self.kept(route));
        found
    }

    /// Switch the route to another codec and replace the payloads of the `held` events, in their order. Returns false,
    /// and changes nothing, if the route is in use or its events have changed.
    pub fn adopt(
        &mut self,
        route: usize,
        codec: Codec,
        held: &[Arc<Event>],
        payloads: Vec<Option<Payload>>,
    ) -> bool {
        let now = self.held(route);
        let same = now.len() == held.len() && now.iter().zip(held).all(|(a, b)| Arc::ptr_eq(a, b));
        if !same || payloads.len() != held.len() || !self.unbound(route) {
            return false;
        }
        let r = &mut self.routes[route];
        r.codec = codec;
        let waiting = self.input.iter_mut().filter(|(at, _)| *at == route);
        let newest = r.newest.iter_mut().flat_map(|newest| newest.events_mut());
        let places = newest
            .chain(r.history.events_mut())
            .chain(waiting.map(|(_, event)| event));
        for (place, payload) in places.zip(payloads) {
            *place = Arc::new(Event {
                payload,
                ..(**place).clone()
            });
        }
        r.history_bytes = r
            .history
            .iter()
            .map(|event| event.payload.as_ref().map_or(0, |p| p.len()))
            .sum();
        if let Some(newest) = &mut r.newest {
            newest.weigh();
        }
        true
    }
}
