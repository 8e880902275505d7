//! `window_session`: groups the items of one partition key into sessions. Consecutive items of a session are less
//! than `gap` apart in event time. A session excludes its end, which is `gap` after its last item.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::content::Content;
use super::panes::{Pane, Panes, Place, Void};
use super::summary::Summary;
use crate::operator::Item;
use crate::operator::producers::Usage;

#[derive(Clone, Serialize, Deserialize)]
struct Session {
    last: i64,
    /// The revision of the last result. None if there was no result.
    revision: Option<u64>,
    summary: Summary,
}

/// Return the last ns of a session whose last item has this time.
fn last_ns(last: i64, gap: i64) -> i64 {
    last.saturating_add(gap - 1)
}

/// Sessions by the time of their first item.
#[derive(Clone, Default, Serialize, Deserialize)]
pub(super) struct Sessions {
    all: BTreeMap<i64, Session>,
    /// Sessions with new items.
    open: BTreeSet<i64>,
}

impl Sessions {
    /// Return the sessions that an item at `time` belongs to, by their first times. There are two if the item joins
    /// them.
    fn near(&self, gap: i64, time: i64) -> impl Iterator<Item = i64> + use<> {
        let before = self.all.range(..=time).next_back();
        let before = before.filter(|(_, session)| time < session.last.saturating_add(gap));
        let after = self.all.range(time.saturating_add(1)..).next();
        let after = after.filter(|(first, _)| first.saturating_sub(gap) < time);
        let first = |session: Option<(&i64, &Session)>| session.map(|(first, _)| *first);
        first(before).into_iter().chain(first(after))
    }
}

impl Panes for Sessions {
    /// The gap, ns.
    type Shape = i64;

    fn place(&self, gap: &i64, time: i64, closed: Option<i64>) -> Place {
        let over = closed.is_some_and(|closed| last_ns(time, *gap) <= closed);
        if over && self.near(*gap, time).next().is_none() {
            Place::Late
        } else {
            Place::Window
        }
    }

    fn insert(&mut self, gap: &i64, content: &Content, item: Item, _: Option<i64>) -> Vec<Void> {
        let near = self.near(*gap, item.time);
        let (mut first, mut last) = (item.time, item.time);
        let mut parts = Vec::new();
        for begin in near {
            self.open.remove(&begin);
            if let Some(session) = self.all.remove(&begin) {
                (first, last) = (first.min(begin), last.max(session.last));
                parts.push((begin, session));
            }
        }
        // A result is identified by the end of its session. If no session ends there any more, the result is retracted.
        let (mut revision, mut void) = (None, Vec::new());
        for (begin, part) in &parts {
            if part.last == last {
                revision = part.revision;
            } else if let Some(of) = part.revision {
                void.push(Void {
                    start: *begin,
                    end: last_ns(part.last, *gap),
                    revision: of + 1,
                    cause: item.clone(),
                });
            }
        }
        let mut parts = parts.into_iter().map(|(_, part)| part.summary);
        let summary = match parts.next() {
            Some(mut summary) => {
                summary.add(content, item);
                parts.for_each(|later| summary.join(content, &later));
                summary
            }
            None => Summary::of(content, item),
        };
        self.open.insert(first);
        let session = Session {
            last,
            revision,
            summary,
        };
        self.all.insert(first, session);
        void
    }

    fn next(&self, gap: &i64, grace: i64) -> Option<i64> {
        let end = |session: &Session| last_ns(session.last, *gap);
        let fires = self
            .open
            .first()
            .and_then(|first| self.all.get(first))
            .map(end);
        let closes = self.all.first_key_value();
        let closes = closes.map(|(_, session)| end(session).saturating_add(grace));
        fires.into_iter().chain(closes).min()
    }

    fn fire(&mut self, gap: &i64, _: &Content, until: i64) -> Option<Pane> {
        let first = *self.open.first()?;
        let session = self.all.get_mut(&first)?;
        let end = last_ns(session.last, *gap);
        if end > until {
            return None;
        }
        self.open.remove(&first);
        let revision = session.revision.map_or(0, |revision| revision + 1);
        session.revision = Some(revision);
        Some(Pane {
            start: first,
            end,
            revision,
            summary: session.summary.clone(),
        })
    }

    fn forget(&mut self, gap: &i64, closed: i64) -> Usage {
        let mut gone = Usage::default();
        while let Some(first) = self.all.first_entry() {
            let over = last_ns(first.get().last, *gap) <= closed;
            if !over || self.open.contains(first.key()) {
                break;
            }
            gone += &first.remove().summary.held;
        }
        gone
    }

    fn items(&self) -> Usage {
        self.all.values().map(|session| &session.summary.held).sum()
    }
}
