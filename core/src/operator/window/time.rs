//! `window_time`: windows that have fixed starts and ends.
//!
//! Time is cut into slices wherever a window starts or ends. An item is in one slice, however many windows overlap.

use super::content::Content;
use super::frame::Frame;
use super::slice::{Fit, Pane, Shape, Slice, Slices};
use crate::operator::Item;

impl Shape for Frame {
    #[inline]
    fn fit(&self, _: &Slices, _: u64, time: i64, closed: i64) -> Fit {
        match self.ends(time).last() {
            None => Fit::Nowhere,
            Some(last) if last <= closed => Fit::Late,
            Some(_) => Fit::Window,
        }
    }

    #[inline]
    fn insert(
        &self,
        slices: &mut Slices,
        key: u64,
        content: &Content,
        item: Item,
        opened: i64,
        cut: i64,
    ) -> (i64, bool) {
        let time = self.slice(item.time).min(cut);
        if let Some(slice) = slices.get_mut(&(key, time)) {
            let is_earlier = opened < slice.time && item.is_provisional;
            if is_earlier {
                slice.time = opened;
            }
            slice.add(content, item);
            return (time, is_earlier);
        }
        let mut slice = Slice::new(opened);
        slice.add(content, item);
        slices.insert((key, time), slice);
        (time, true)
    }

    fn next(&self, slices: &Slices, key: u64, after: i64) -> Option<Pane> {
        let from = match after {
            i64::MIN => after,
            _ => self.needless(after).checked_add(1)?,
        };
        let ((_, time), slice) = slices.range((key, from)..=(key, i64::MAX)).next()?;
        let end = self.end_after(after.max(time.saturating_sub(1)))?;
        Some(Pane {
            start: self.begin(end).saturating_add(1),
            end,
            opened: slice.time,
        })
    }

    fn needless(&self, end: i64) -> i64 {
        let next = self.end_after(end);
        next.map_or(i64::MAX, |next| self.begin(next))
    }

    fn frame(&self) -> Option<&Frame> {
        Some(self)
    }
}
