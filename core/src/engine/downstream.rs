//! Finds everything that the events of a route can reach inside the graph.

use std::collections::BTreeSet;

use super::{Engine, Kind};

/// What the events of a route can reach, also in later turns.
#[derive(Debug, Default)]
pub struct Downstream {
    /// The route itself, and the routes that are derived from it.
    pub routes: BTreeSet<usize>,
    /// The queues of these routes, and the nodes that read them.
    pub readers: BTreeSet<u32>,
}

impl Engine {
    /// Follow nodes, connections and mailboxes from a route.
    pub fn downstream(&self, route: usize) -> Downstream {
        let mut reached = Downstream::default();
        let mut open = vec![route];
        while let Some(at) = open.pop() {
            if !reached.routes.insert(at) {
                continue;
            }
            for id in &self.routes[at].edges {
                match &self.edges[id].kind {
                    Kind::Direct => {}
                    Kind::Queue(_) => {
                        reached.readers.insert(*id);
                    }
                    Kind::Forward(sink, _) => open.push(*sink),
                    Kind::Mail(mail) => open.extend(mail.sinks.iter().map(|sink| sink.2)),
                    Kind::Port(node, ..) => {
                        reached.readers.insert(*node);
                        let node = self.nodes.get(node).into_iter();
                        open.extend(node.flat_map(crate::node::Node::outputs));
                    }
                }
            }
        }
        reached
    }
}
