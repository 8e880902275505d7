//! What an event or an item knows about its trace, besides the trace id and the sampling decision, and its window.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum number of sampled inputs that an item refers to. The first and the last ones are kept.
pub const ITEM_LINKS_MAX: usize = 32;
/// Maximum length of a `tracestate`. W3C Trace Context asks to propagate at least this much.
const STATE_BYTES_MAX: usize = 512;

/// Eight bytes that identify a span.
pub type SpanId = [u8; 8];

/// An input with another trace, or an additional input with the same trace.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Link {
    /// The trace of the input.
    pub trace: [u8; 16],
    /// The span of the input.
    pub span: SpanId,
}

/// It exists only with a `tracestate`, a sampled cause or a window. A batch contains only `state` and `window`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TraceContext {
    /// The W3C `tracestate`.
    pub state: Option<Arc<str>>,
    /// The parent of further spans in this graph. None: the span in which the event was published.
    pub span: Option<SpanId>,
    /// The parent of the span in which the event was published.
    pub parent: Option<SpanId>,
    /// The sampled inputs.
    pub links: Vec<Link>,
    /// The start and the exclusive end of the window whose result this is, ns.
    pub window: Option<(i64, i64)>,
}

impl TraceContext {
    /// Return it in the form that events and items store: None if it is empty.
    pub fn held(self) -> Option<Arc<Self>> {
        (self != Self::default()).then(|| Arc::new(self))
    }

    /// Return the context that has only a `tracestate`.
    pub fn of_state(state: Option<Arc<str>>) -> Self {
        Self {
            state,
            ..Self::default()
        }
    }

    /// Return the part that a batch contains.
    pub(crate) fn in_batch(&self) -> Self {
        Self {
            window: self.window,
            ..Self::of_state(self.state.clone())
        }
    }

    /// Return the part that passes from an event to its items.
    #[cold]
    pub(crate) fn inherited(&self) -> Option<Arc<Self>> {
        Self {
            span: self.span,
            ..self.in_batch()
        }
        .held()
    }

    pub(crate) fn link(&mut self, link: Link) {
        if !self.links.contains(&link) {
            if self.links.len() >= ITEM_LINKS_MAX {
                self.links.remove(ITEM_LINKS_MAX / 2);
            }
            self.links.push(link);
        }
    }
}

/// Return the leading entries of a `tracestate` header that fit the limit. None if it is empty or not printable ASCII.
pub fn valid_state(header: &str) -> Option<&str> {
    if !header
        .bytes()
        .all(|byte| matches!(byte, b' '..=b'~' | b'\t'))
    {
        return None;
    }
    let end = match header.get(..=STATE_BYTES_MAX) {
        Some(too_long) => too_long.rfind(',')?,
        None => header.len(),
    };
    (end > 0).then(|| &header[..end])
}
