//! Side outputs of operators, such as late events.
//!
//! The engine encodes plain values itself. The caller encodes all others, such as records, with the schema of the route,
//! as it does for the main output.

use super::{Engine, Outcome};
use crate::item::Item;

/// An item of a side output that waits for the caller to encode it.
#[derive(Debug)]
pub struct SideItem {
    node: u32,
    /// The route whose schema encodes the value.
    pub route: usize,
    /// The item.
    pub item: Item,
}

impl Engine {
    /// Publish an item on the route of a side output.
    pub(super) fn give_side(&mut self, id: u32, stage: usize, side: usize, item: Item) {
        let Some(node) = self.nodes.get(&id) else {
            return;
        };
        let to = node
            .sides
            .iter()
            .find(|(s, o, _)| (*s, *o) == (stage, side));
        // A side output without a route drops its items. The operator has already counted them.
        let Some(&(_, _, route)) = to else {
            return;
        };
        match item.value.encode(self.routes[route].codec, route) {
            // An item must not overtake those that wait.
            Some(payload) if self.unencoded.is_empty() => {
                self.land_encoded(id, route, item, payload, false);
            }
            _ => self.encode_later(id, route, item),
        }
    }

    /// Queue an item of a side output for `TurnAction::Encode`.
    pub(super) fn encode_later(&mut self, node: u32, route: usize, item: Item) {
        self.unencoded.push_back(SideItem { node, route, item });
    }

    /// Pass the result of `TurnAction::Encode` back: the encoded value, or a failure.
    pub fn resume_side(&mut self, side: SideItem, outcome: Outcome) {
        match outcome {
            Outcome::Value(value) => self.land(side.node, side.route, side.item.with(value)),
            Outcome::Failed(why) => self.fail_at(side.node, 0, why),
            _ => {}
        }
    }
}
