//! Routes with placeholders, such as `{vehicle}/gps/position`. They get the events of all routes that they match.
//!
//! Such an event keeps its id, so it names the route on which it was published. Only its key is replaced. On a
//! route of other sites, such as `engine/fuel/used@{site}`, its own key stays behind the new one.

use std::sync::Arc;

use super::{Engine, Kind};
use crate::batch::TEXT_BYTES_MAX;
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
    pub(super) fn arrive_with_key(
        &mut self,
        sink: usize,
        event: &Event,
        key: Arc<str>,
        keeps_own: bool,
    ) {
        let mut keyed = event.clone();
        set_key(&mut keyed, key, keeps_own);
        self.hand_out(sink, &Arc::new(keyed));
    }
}

/// Give an event the key that `key_of` has returned. With `keeps_own`, a key that it has follows behind a `/`,
/// unless it begins like that already.
pub fn set_key(event: &mut Event, key: Arc<str>, keeps_own: bool) {
    let key = match event.key.as_deref() {
        // A task keys its events before they enter its graph.
        Some(own) if keeps_own && begins_with(own, &key) => return,
        Some(own) if keeps_own => {
            let mut joined = format!("{key}/{own}");
            while joined.len() > TEXT_BYTES_MAX {
                joined.pop();
            }
            joined.into()
        }
        _ => key,
    };
    event.extra_mut().key = Some(key);
}

fn begins_with(own: &str, key: &str) -> bool {
    own.strip_prefix(key)
        .is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
}

/// Return the name of the site in the text of a route. None for a route of this site.
pub fn site_of(text: &str) -> Option<&str> {
    text.split_once('@').map(|(_, site)| site)
}

/// Whether the text of a route has a placeholder.
pub fn has_placeholders(text: &str) -> bool {
    text.contains('{')
}

/// Return the key of a route's events: the parts that the placeholders stand for, joined by `/`. None if the route does
/// not match.
pub fn key_of(pattern: &str, route: &str) -> Option<String> {
    let separators = ['/', '.', '@'];
    let form = |text: &str| (text.contains('/'), site_of(text).is_some());
    if has_placeholders(route) || form(pattern) != form(route) {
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
