//! Routes with placeholders, such as `{vehicle}/gps/position`. They get the events of all routes that they match.
//!
//! Such an event keeps its id, so it names the route on which it was published. Only its key is replaced.

use std::sync::Arc;

use super::{Engine, Kind};
use crate::event::Event;

/// The label of the edge from a route to one with placeholders.
const LABEL: &str = "placeholder";

impl Engine {
    /// Let the events of `source` also arrive on `sink`, with this key. One of the two routes must be new, so that this
    /// cannot close a cycle.
    pub fn gather(&mut self, source: usize, sink: usize, name: String, key: Arc<str>) {
        let id = self.attach(source, name, LABEL, Kind::Forward(sink, true), false);
        if let Some(edge) = self.edges.get_mut(&id) {
            edge.key = Some(key);
        }
    }

    /// Let an event arrive on a route with placeholders.
    pub(super) fn arrive_with_key(&mut self, sink: usize, event: &Event, key: Arc<str>) {
        let mut keyed = event.clone();
        keyed.extra_mut().key = Some(key);
        self.hand_out(sink, &Arc::new(keyed));
    }
}

/// Whether the text of a route has a placeholder.
pub fn has_placeholders(text: &str) -> bool {
    text.contains('{')
}

/// Return the key of a route's events: the parts that the placeholders stand for, joined by `/`. None if the route does
/// not match.
pub fn key_of(pattern: &str, route: &str) -> Option<String> {
    let separators = ['/', '.'];
    if has_placeholders(route) || pattern.contains('/') != route.contains('/') {
        return None;
    }
    let mut values = Vec::new();
    for (wanted, part) in pattern.split(separators).zip(route.split(separators)) {
        if has_placeholders(wanted) {
            values.push(unescaped(part)?);
        } else if wanted != part {
            return None;
        }
    }
    Some(values.join("/"))
}

/// Return the text of a part, in which `_` and two hex digits stand for a byte.
fn unescaped(part: &str) -> Option<String> {
    let mut pieces = part.split('_');
    let mut bytes = pieces.next()?.as_bytes().to_vec();
    for piece in pieces {
        let (digits, plain) = piece.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(digits, 16).ok()?);
        bytes.extend_from_slice(plain.as_bytes());
    }
    String::from_utf8(bytes).ok()
}
