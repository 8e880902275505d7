//! The **reach** of a stage: which results the items of a range of event time affect, and which items those results need.
//!
//! A repair recomputes only the results of stages that have one. All ranges include both ends.

use super::window::Frame;

/// See the module.
#[derive(Clone, Debug)]
pub enum Reach {
    /// A result may depend on all earlier items, on their order in the store, or on the clock.
    Unbounded,
    /// Its results never change, because the program has asked for the first ones.
    Closed,
    /// A run over a part of the input gives the results of that part.
    Bounded(Bounds),
}

/// How far an item reaches.
#[derive(Clone, Debug)]
pub struct Bounds {
    span: Span,
    /// See `Memory`.
    pub memory: Memory,
    /// See `Order`.
    pub order: Order,
    /// Whether the items of each key must come in the order of their times.
    pub needs_order: bool,
    /// How many of its first ports have data. A further one has watermarks.
    pub ports: usize,
    /// If it has running state: the number of stages that keep it, beginning with this one. See `running.rs`.
    pub running: usize,
}

/// The part of a reach that the settings determine.
#[derive(Clone, Debug)]
enum Span {
    /// The results of an item are at most so many ns earlier, and later.
    Near(i64, i64),
    Windows(Box<Frame>),
}

/// The part of a reach that depends on the data. A stage records what decides it with `Out::observe`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[allow(missing_docs, reason = "each variant explains its fields")]
pub enum Memory {
    /// None.
    Nothing,
    /// The state of a key depends on all its items.
    All,
    /// The state of a key begins anew after `ns` without an item.
    UntilPause { ns: i64 },
    /// A key has results for `silence` ns after its last item. With `has_values`, they depend on its last values.
    Neighbours { has_values: bool, silence: i64 },
    /// The second port is a table with versions. The stage reports which results a late one affects.
    Versions { by_own_key: bool, waits: bool },
}

/// In which order a stage emits its results, if its items come in the order of their times.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// In the same one, and at once.
    Kept,
    /// Later, but in that order for each key.
    ByKey,
    /// In any.
    Any,
}

impl Bounds {
    /// Return the bounds of a stage whose results are at most so many ns earlier and later than their items.
    pub(crate) fn near(earlier: i64, later: i64) -> Self {
        Self {
            span: Span::Near(earlier, later),
            memory: Memory::Nothing,
            order: Order::Kept,
            needs_order: false,
            ports: usize::MAX,
            running: 0,
        }
    }

    pub(super) fn windows(frame: &Frame) -> Self {
        Self {
            span: Span::Windows(Box::new(frame.clone())),
            ..Self::near(0, 0)
        }
    }

    /// Return the times of the results that items between two times may be part of.
    pub fn affects(&self, since: i64, until: i64) -> (i64, i64) {
        match &self.span {
            Span::Near(earlier, later) => {
                (since.saturating_sub(*earlier), until.saturating_add(*later))
            }
            Span::Windows(frame) => {
                let (first, last) = frame.ends_between(since, until);
                (first.min(last), last)
            }
        }
    }

    /// Return the times of the items that results between two times may consist of.
    pub fn needs(&self, since: i64, until: i64) -> (i64, i64) {
        match &self.span {
            Span::Near(earlier, later) => {
                (since.saturating_sub(*later), until.saturating_add(*earlier))
            }
            Span::Windows(frame) => (frame.start_from(since).min(until), until),
        }
    }
}

impl Reach {
    /// Return that of a stage whose results depend on one item, and have its time.
    pub(crate) fn instant() -> Self {
        Self::Bounded(Bounds::near(0, 0))
    }

    /// Return `instant` if a condition holds.
    pub(crate) fn instant_if(holds: bool) -> Self {
        if holds {
            Self::instant()
        } else {
            Self::Unbounded
        }
    }
}
