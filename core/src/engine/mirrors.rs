//! Mirrors: the routes that hold the events of other sites.
//!
//! An event has the same id at every site, so its id has the tag of its route at home. The mirrors of many sites, and a
//! route of this site, can share that tag. `Extra::mirror` says which of them has the event.
//!
//! With the mirror's tag in an id, parents and spans would have to be translated at each link.

use std::sync::Arc;

use super::Engine;
use crate::event::{Event, EventId, Extra, Tag};

/// Assign events that were decoded with the tag `home` to the route `tag`. It does nothing unless that is a mirror.
#[inline]
pub fn assign_to_mirror(events: &mut [Event], home: Tag, tag: Tag) {
    if home == tag {
        return;
    }
    let plain = Arc::new(Extra {
        mirror: Some(tag),
        ..Extra::default()
    });
    for event in events {
        if event.extra.is_none() {
            event.extra = Some(plain.clone());
        } else if event.is_unproven {
            // The id could be that of an event of another site. The default trace follows from the causality.
            let causality = event.causality.unwrap_or_else(|| event.id());
            event.extra_mut().causality = Some(causality);
            event.route = tag;
        } else {
            event.extra_mut().mirror = Some(tag);
        }
    }
}

impl Engine {
    /// Declare that a new route is a mirror of the route with the tag `home`.
    pub fn set_home(&mut self, route: usize, home: Tag) {
        self.routes[route].home = home;
        self.mirrors.entry(home).or_default().push(route);
    }

    /// Return the routes whose events have a tag in their ids.
    fn routes_of(&self, tag: Tag) -> impl Iterator<Item = usize> {
        let mirrors = self.mirrors.get(&tag).into_iter().flatten();
        self.index(tag).into_iter().chain(mirrors.copied())
    }

    /// Return an event that a mirror retains.
    pub(super) fn find_mirrored(&self, id: EventId) -> Option<&Arc<Event>> {
        let mut mirrors = self.mirrors.get(&id.route)?.iter();
        mirrors.find_map(|route| self.routes[*route].find(id))
    }

    /// Return the route of an event. None if several routes could have it, and none retains it.
    pub fn route_of(&self, id: EventId) -> Option<usize> {
        let mut routes = self.routes_of(id.route);
        match (routes.next(), routes.next()) {
            (only, None) => only,
            _ if id.producer == self.producer => self.index(id.route),
            _ => self.index(self.find(id)?.local_route()),
        }
    }
}
