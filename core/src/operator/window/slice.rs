//! The state of the windows on event time. Each **slice** is a row of a table, so a key may have any number of them.

use std::borrow::Cow;

use serde::{Deserialize, Serialize};

use super::content::Content;
use super::packed::Packable;
use super::rare::{Empty, Rare};
use super::summary::Summary;
use crate::event::EventId;
use crate::operator::Item;
use crate::operator::producers::Usage;
use crate::operator::sorted::Sorted;

/// The number of a key, and a time: the last ns of a slice of time, or the first ns of a session.
pub(super) type Place = (u64, i64);
pub(super) type Slices = Sorted<Place, Slice>;

/// The items of one key that are all in the same windows.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Slice {
    /// The final items.
    summary: Option<Packable<Summary>>,
    /// The last update of each provisional item, as `Summary::add` takes it.
    pub(super) updates: Rare<Vec<Item>>,
    /// For a session, the time of its last item. Otherwise the time of storage from which `idle` counts.
    pub(super) time: i64,
}

impl Empty for Vec<Item> {
    fn empty() -> &'static Self {
        const { &Vec::new() }
    }

    fn is_empty(&self) -> bool {
        self[..].is_empty()
    }
}

impl Slice {
    pub(super) fn new(time: i64) -> Self {
        Self {
            summary: None,
            updates: Rare::default(),
            time,
        }
    }

    /// The final items.
    #[inline]
    pub(super) fn summary(&self) -> Option<Cow<'_, Summary>> {
        self.summary.as_ref().map(Packable::get)
    }

    /// Replace the summary of the final items.
    pub(super) fn change_summary(
        &mut self,
        change: impl FnOnce(Option<Summary>) -> Option<Summary>,
    ) {
        let known = self.summary.take().map(Packable::into_inner);
        self.summary = change(known).map(Packable::new);
    }

    /// Take less memory until the next item arrives.
    pub(super) fn pack(&mut self) {
        if let Some(summary) = &mut self.summary {
            summary.pack_if(Summary::has_no_values);
        }
    }

    /// Add an item, as `Summary::add` takes it.
    #[inline]
    pub(super) fn add(&mut self, content: &Content, item: Item) {
        match &mut self.summary {
            _ if item.is_provisional => self.updates.push(item),
            Some(summary) => summary.get_mut().add(content, item),
            None => self.summary = Some(Packable::new(Summary::of(content, item))),
        }
    }

    /// The items that it holds one by one.
    pub(super) fn held(&self) -> Usage {
        match &self.summary {
            Some(Packable::Plain(summary)) => summary.held.clone(),
            Some(Packable::Packed(_)) | None => Usage::default(),
        }
    }

    /// The id of one of its items.
    pub(super) fn source(&self) -> EventId {
        let update = self.updates.first().map(|item| item.id);
        (self.summary().map(|own| own.source()).or(update)).unwrap_or_default()
    }

    /// Add its items to a summary of earlier ones.
    pub(super) fn add_to(&self, all: &mut Option<Summary>, content: &Content, with_updates: bool) {
        match (&mut *all, self.summary()) {
            (Some(all), Some(own)) => all.join(content, &own),
            (None, own) => *all = own.map(Cow::into_owned),
            (Some(_), None) => {}
        }
        for item in self.updates.iter().filter(|_| with_updates).cloned() {
            match all {
                Some(all) => all.add(content, item),
                None => *all = Some(Summary::of(content, item)),
            }
        }
    }
}

/// A window that has items.
#[derive(Clone, Copy, Debug)]
pub(super) struct Pane {
    /// Its first ns.
    pub(super) start: i64,
    /// Its last ns.
    pub(super) end: i64,
    /// The `Slice::time` of its first slice.
    pub(super) opened: i64,
}

/// Where an item belongs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fit {
    /// In a window that is not final.
    Window,
    /// Only in windows that are.
    Late,
    /// In no window.
    Nowhere,
}

/// The positions of an operator's windows. `key` is the number of a key.
pub(super) trait Shape: Send {
    /// Return where an item with this time belongs, if the windows up to `closed` are final.
    fn fit(&self, slices: &Slices, key: u64, time: i64, closed: i64) -> Fit;

    /// Add an item that belongs in a window. Returns its slice, and whether that is new or has another end now.
    ///
    /// * `opened`: the time of storage from which `idle` counts
    /// * `cut`: the time at which the slice of a window with fixed ends has to end at the latest
    fn insert(
        &self,
        slices: &mut Slices,
        key: u64,
        content: &Content,
        item: Item,
        opened: i64,
        cut: i64,
    ) -> (i64, bool);

    /// Return the first window with items that ends after a time.
    fn next(&self, slices: &Slices, key: u64, after: i64) -> Option<Pane>;

    /// Return the time up to which slices are no longer needed, once the window with this end is final.
    fn needless(&self, end: i64) -> i64;

    /// Return how far the last ns of a session is after its last item.
    fn gap(&self) -> i64 {
        0
    }

    /// Return the frame of windows with fixed starts and ends. Only those have provisional results.
    fn frame(&self) -> Option<&super::frame::Frame> {
        None
    }
}
