//! Lets a window begin at a cut: the end of the last result that an earlier version has published for its key.
//!
//! The items up to the cut have a slice of their own. No result includes it, but a meter continues from it.
//! Cuts are not part of the saved state.

use super::{Open, Pane, Shape, Summary, Windowed};
use crate::operator::Cuts;
use crate::operator::keyed::Key;
use crate::operator::window::frame::Frame;

impl<S: Shape> Windowed<S> {
    /// See `Operator::cut_windows`.
    pub(super) fn set_cuts(&mut self, mut cuts: Cuts) -> Cuts {
        let frame = self.shape.frame().filter(|frame| frame.is_tumbling());
        cuts.retain(|_, cut| frame.is_some_and(|frame| frame.slice(*cut) != *cut));
        self.cuts.clone_from(&cuts);
        cuts
    }

    /// Return the cut that follows a time in its window, or the last possible time.
    #[inline]
    pub(super) fn cut_after(&self, key: &Key, time: i64) -> i64 {
        let cut = self.cuts.get(key).copied();
        let shares_window =
            |cut: i64, frame: &Frame| time <= cut && frame.slice(time) == frame.slice(cut);
        cut.filter(|cut| self.shape.frame().is_some_and(|it| shares_window(*cut, it)))
            .unwrap_or(i64::MAX)
    }

    /// Return the part of a window after its cut.
    pub(super) fn after_cut(&self, key: &Key, mut pane: Pane) -> Pane {
        if let Some(cut) = (self.cuts.get(key)).filter(|cut| (pane.start..pane.end).contains(cut)) {
            pane.start = cut + 1;
        }
        pane
    }

    /// Return the summary of the items of a window up to its cut.
    pub(super) fn before_cut(&self, key: &Key, open: &Open, pane: Pane) -> Option<Summary> {
        let cut = (self.cuts.get(key)).filter(|cut| **cut + 1 == pane.start)?;
        Some(
            self.slices
                .get(&(open.number, *cut))?
                .summary()?
                .into_owned(),
        )
    }
}
