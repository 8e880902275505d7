//! Routes with placeholders, such as `{vehicle}/gps/position`. They get the events of all routes that they match.
//!
//! Such an event keeps its id, so it names the route on which it was published. It also keeps its key. The names that
//! fill the placeholders become its device, also on a route of other sites, such as `engine/fuel/used@{site}`.
//!
//! A fleet thus has one offset, and a route that appears later cannot be missed. On one route with keys, each
//! device could speak for every other one.

use std::sync::Arc;

use super::{Engine, Kind};
use crate::event::Event;
use crate::key::{SEPARATOR, with_device};
use crate::origin::OriginId;
use crate::progress::Progress;

/// The label of the edge from a route to one with placeholders.
const LABEL: &str = "placeholder";

impl Engine {
    /// Let the events of `source` also arrive on `sink`, with this device. One of the two routes must be new, so that this
    /// cannot close a cycle.
    pub fn gather(&mut self, source: usize, sink: usize, name: String, device: Arc<str>) {
        let id = self.attach(source, name, LABEL, Kind::Forward(sink, true), false);
        if let Some(edge) = self.edges.get_mut(&id) {
            edge.device = Some(device);
        }
    }

    /// Let an event arrive on a route with placeholders.
    pub(super) fn arrive_from_device(&mut self, sink: usize, event: &Event, device: &str) {
        let mut event = event.clone();
        set_device(&mut event, device);
        if event.seq_link == 0 {
            let origin = &mut event.extra_mut().origin;
            origin.id = of_device(origin.id, device);
            let others = origin.others.take();
            origin.others = others.map(|ids| ids.iter().map(|id| of_device(*id, device)).collect());
        }
        self.hand_out(sink, &Arc::new(event));
    }
}

/// Return what an origin is on a route with placeholders. There, each route of this graph has origins of its own.
fn of_device(origin: OriginId, device: &str) -> OriginId {
    if !origin.is_local() {
        return origin;
    }
    OriginId {
        source: crate::gap::hash(origin.source, device),
        ..origin
    }
}

/// Adjust progress that goes to a route with placeholders.
pub(super) fn progress_of_device(progress: &mut Progress, device: &str) {
    progress.origin = of_device(progress.origin, device);
    progress.news.set_device(device);
}

/// Give an event the device that `device_of` has returned.
pub fn set_device(event: &mut Event, device: &str) {
    let key = with_device(event.key.clone(), device);
    if key != event.key {
        event.extra_mut().key = key;
    }
}

/// Return the name of the site in the text of a route. None for a route of this site.
pub fn site_of(text: &str) -> Option<&str> {
    text.split_once('@').map(|(_, site)| site)
}

/// Whether the text of a route has a placeholder.
pub fn has_placeholders(text: &str) -> bool {
    text.contains('{')
}

/// Return the device of a route's events: the parts that the placeholders stand for, joined by `/`. None if the route does
/// not match.
pub fn device_of(pattern: &str, route: &str) -> Option<String> {
    let separators = ['/', '.', '@'];
    let form = |text: &str| (text.contains('/'), site_of(text).is_some());
    if has_placeholders(route) || form(pattern) != form(route) {
        return None;
    }
    let mut values = Vec::new();
    for (wanted, part) in pattern.split(separators).zip(route.split(separators)) {
        if has_placeholders(wanted) {
            let name = unescaped(part)?;
            let is_usable = !name.contains(SEPARATOR);
            values.push(if is_usable { name } else { part.to_owned() });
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
