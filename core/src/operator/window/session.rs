//! `window_session`: groups the items of one partition key into sessions. Consecutive items of a session are less
//! than `gap` apart in event time. A session excludes its end, which is `gap` after its last item.

use super::content::Content;
use super::slice::{Fit, Pane, Shape, Slice, Slices};
use crate::operator::Item;

/// The gap, ns.
pub(super) struct Sessions(pub(super) i64);

impl Sessions {
    /// Return the last ns of a session whose last item has this time.
    fn last_ns(&self, last: i64) -> i64 {
        last.saturating_add(self.0 - 1)
    }

    /// Return the sessions that an item at `time` belongs to, by their first times: the one that it follows, and the one
    /// that follows it.
    fn near(&self, slices: &Slices, key: u64, time: i64) -> (Option<i64>, Option<i64>) {
        let before = slices.range((key, i64::MIN)..=(key, time)).next_back();
        let before = before.filter(|(_, session)| time <= self.last_ns(session.time));
        let later = (key, time.saturating_add(1))..=(key, i64::MAX);
        let after = slices.range(later).next();
        let after = after.filter(|((_, first), _)| time < *first && *first <= self.last_ns(time));
        let first = |((_, first), _)| first;
        (before.map(first), after.map(first))
    }
}

impl Shape for Sessions {
    fn fit(&self, slices: &Slices, key: u64, time: i64, closed: i64) -> Fit {
        if self.last_ns(time) <= closed && self.near(slices, key, time) == (None, None) {
            Fit::Late
        } else {
            Fit::Window
        }
    }

    fn insert(
        &self,
        slices: &mut Slices,
        key: u64,
        content: &Content,
        item: Item,
        _: i64,
        _: i64,
    ) -> (i64, bool) {
        let (before, after) = self.near(slices, key, item.time);
        let first = before.unwrap_or(item.time);
        let later = after.and_then(|first| slices.remove(&(key, first)));
        if before.is_none() {
            slices.insert((key, first), Slice::new(first));
        }
        if let Some(session) = slices.get_mut(&(key, first)) {
            session.time = session.time.max(item.time);
            session.add(content, item);
            if let Some(later) = later {
                session.time = later.time;
                session.change_summary(|mut all| {
                    later.add_to(&mut all, content, false);
                    all
                });
            }
        }
        (first, before.is_none())
    }

    fn next(&self, slices: &Slices, key: u64, _: i64) -> Option<Pane> {
        let ((_, start), session) = slices.range((key, i64::MIN)..=(key, i64::MAX)).next()?;
        Some(Pane {
            start,
            end: self.last_ns(session.time),
            opened: i64::MAX,
        })
    }

    fn gap(&self) -> i64 {
        self.0 - 1
    }

    fn needless(&self, end: i64) -> i64 {
        end
    }
}
