//! Connects each new route of a graph with the routes that it matches, or that match it.

use std::sync::Arc;

use meshfold_core::engine::{device_of, has_placeholders};
use meshfold_core::event::Event as Inner;
use pyo3::prelude::*;

use crate::event::Event;
use crate::graph::{GraphBase, State};
use crate::route::RouteBase;

/// A route of the graph, by its index, and the device of the events that go from one of the two routes to the other.
pub(crate) type Match = (usize, String);

impl State {
    /// The routes that a new one has to be connected with.
    pub(crate) fn matches_of(&self, new: &RouteBase) -> Vec<Match> {
        let text = |index: usize| self.routes[index].get().text.as_str();
        if has_placeholders(&new.text) {
            let known = (0..self.routes.len()).filter(|index| !self.forgotten.contains(index));
            known
                .filter_map(|index| Some((index, device_of(&new.text, text(index))?)))
                .collect()
        } else {
            let patterns = self.patterns.iter();
            patterns
                .filter_map(|index| Some((*index, device_of(text(*index), &new.text)?)))
                .collect()
        }
    }

    /// Connect the new route at an index with its matches.
    pub(crate) fn connect_matches(&mut self, new: usize, matches: Vec<Match>) {
        let is_pattern = has_placeholders(&self.routes[new].get().text);
        if is_pattern && !self.patterns.contains(&new) {
            self.patterns.push(new);
        }
        for (other, device) in matches {
            let (source, sink) = if is_pattern {
                (other, new)
            } else {
                (new, other)
            };
            let name = self.routes[sink].get().text.clone();
            self.engine.gather(source, sink, name, device.into());
            self.forget_readers(source);
        }
    }
}

impl GraphBase {
    /// Wrap an event that a route retains. If that has placeholders, the event may be of another route.
    pub(crate) fn retained_event(&self, r: &Bound<'_, RouteBase>, inner: Arc<Inner>) -> Event {
        let is_foreign = inner.local_route() != r.get().tag;
        let own = is_foreign.then(|| self.state().route_of(r.py(), &inner));
        Event::new(inner, own.flatten().unwrap_or_else(|| r.clone().unbind()))
    }
}

/// Return the device that the events of a route have on one with placeholders. None if it does not match. Both are texts.
#[pyfunction]
pub(crate) fn placeholder_device(pattern: &str, route: &str) -> Option<String> {
    device_of(pattern, route)
}
