//! Progress: what a stage on event time learns about origins besides their events.
//!
//! In a graph it travels between the items, and keeps its place among them. In a durable route it is a **report**.

use std::collections::{BTreeMap, HashSet};
use std::mem::discriminant;

use serde::{Deserialize, Serialize};

use crate::event::{Event, Tag};
use crate::gap::{Cause, Gap, Scope};
use crate::key::{self, FullKey};
use crate::origin::{AHEAD, ANY_SOURCE, BOUNDED, DERIVED, EXPLICIT, NONE, Origin, OriginId, STORE};
use crate::outage::Outage;
use crate::text::fit;

/// How far an event time may be ahead of the time of storage and still advance a watermark, ns.
pub const SKEW_MAX: i64 = 60_000_000_000;
/// Maximum number of entries in a report.
pub const REPORT_ENTRIES_MAX: usize = 8192;

/// Maximum number of gaps in a report that apply to all sources of its producer.
const PRODUCER_GAPS_MAX: usize = 64;
/// For so long after a superseded report, a reader expects the producer's recomputed results, ns.
const REPLACED_WITHIN: i64 = 8 * 86_400_000_000_000;

/// Whether an event time is too far ahead of the event's publication, or of its time of storage.
#[inline]
pub fn is_ahead(time: i64, origin: &Origin, stored: i64) -> bool {
    let is_own = origin.published != 0 && !origin.has(DERIVED);
    let present = if is_own {
        stored.min(origin.published)
    } else {
        stored
    };
    time > present.saturating_add(SKEW_MAX)
}

/// The `root` of an origin that stands for several. A reader names the producer of the report instead.
pub const MERGED_ROOT: Tag = [u8::MAX; 8];

/// News of one origin, or of all origins of a writer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The origin.
    pub origin: OriginId,
    /// See `Origin::epoch`.
    pub epoch: u16,
    /// The news.
    pub news: News,
}

/// What has happened to an origin.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum News {
    /// None of its later events is earlier than `time`, which is `i64::MIN` if only its existence is known.
    Reached {
        /// ns.
        time: i64,
        /// Whether it is the output of a stage on event time.
        is_derived: bool,
        /// The producer at the start of its chain of stages, for messages. In a report, it is only a claim of the writer.
        root: Tag,
    },
    /// It writes this key, whose results up to this time were final without it. With `News::LEFT`, it has left the key.
    Writes(FullKey, i64),
    /// It has stopped counting.
    Ended,
    /// This other producer will report origins on the same route. Until then it counts as an origin itself.
    Expects(Tag),
    /// The producer has reported its origins. Those of another epoch have ended, which with the epoch 0 are all.
    Complete,
    /// The writer has published all that it has, and its clock shows this time.
    Clock {
        /// ns.
        time: i64,
        /// How old its later events may be.
        max_age: MaxAge,
    },
    /// The producer may be offline for so long, ns.
    Waits(i64),
    /// The writer has a backlog, whose origins may be unknown, until it reports this time. With 0, until it is first heard.
    Backlog(i64),
    /// The writer has sent the backlog that it had at this time.
    CaughtUp(i64),
    /// The writer has stopped with nothing left to send.
    Stopped,
    /// Events of the writer are missing.
    Gap(Gap),
    /// Whether events of the writer are missing that will still come. Its watermarks stand still meanwhile.
    Missing(bool),
    /// The producer has entries in the store up to this time of storage.
    Stored(i64),
    /// What the reader has yet to read of the route. Its producer is `STORE`.
    Unread {
        /// None of those events is earlier, ns. None: all are read.
        since: Option<i64>,
        /// Whether every key waits for them, because they have several writers or are out of order.
        is_shared: bool,
    },
    /// The producer was retired at this time. With `ANY_PRODUCER`, all producers of the route were.
    Retired(i64),
    /// A successor of the retired producer publishes its events from this time on.
    Replayed(i64),
    /// The next events and reports of the producer were written before this time, whatever its clock has shown. Later
    /// times advance no watermark. None: those that follow have no such limit.
    WrittenBefore(Option<i64>),
    /// The gaps of the writer end at this time, because an earlier stage has seen a retirement. Those that remain follow.
    /// Replacing each by its id would miss the gaps that a stage has merged.
    GapsEnd(i64),
    /// Lowers `Waits` to this, because the writer that has asked for more was retired, ns.
    WaitsLess(i64),
    /// What was stated in the producer's name may be forged. Its backlogs, pauses and gaps in the future end now. Its origins
    /// and expected producers end with the next `Complete`, unless it names them again.
    Reset,
    /// The origin outlasts a `Reset`, also at a stage that gets no `Reached`.
    Keeps,
    /// The writer has not measured. It replaces an open outage of the writer with the same id.
    Outage(Box<Outage>),
    /// The writer has declared its route, and has had no event. The source 0 stands for any source of the producer.
    Declared {
        /// Shared keys wait for it beyond this time, ns.
        time: i64,
        /// For how much more time of storage they wait, ns. With 0, they wait no longer.
        wait: i64,
        /// See `Reached`.
        root: Tag,
    },
    /// Undoes `Stopped`, because the producer may have run again without being heard.
    Resumed,
}

/// How old an event may be when it is published.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum MaxAge {
    /// At most so many ns. A report then advances the watermark.
    Declared(i64),
    /// Unknown. A report then fires timers early.
    Undeclared,
    /// Any age. A report then only shows that the writer is running.
    Unbounded,
}

impl MaxAge {
    /// Return what it is behind a stage that delays items or gives them other times.
    #[must_use]
    pub fn without_promise(self) -> Self {
        match self {
            Self::Declared(_) => Self::Undeclared,
            other => other,
        }
    }
}

impl News {
    /// The time of a `Writes` whose origin no longer writes the key.
    pub const LEFT: i64 = i64::MAX;
    /// That of one which a repair has found. It does not begin an origin that has ended, and does not leave the graph.
    pub const MOVED: i64 = i64::MIN + 1;

    /// Whether it says how far event time has come, so that it must not overtake items.
    pub fn is_promise(&self) -> bool {
        matches!(
            self,
            Self::Reached { .. }
                | Self::Writes(..)
                | Self::Clock {
                    max_age: MaxAge::Declared(_),
                    ..
                }
        )
    }

    /// Return the time at which it ends the gaps of its writer.
    pub(crate) fn gaps_end(&self) -> Option<i64> {
        match self {
            Self::Retired(time) | Self::GapsEnd(time) => Some(*time),
            _ => None,
        }
    }

    /// Confine its keys to a device.
    pub fn set_device(&mut self, device: &str) {
        let confined = |key| key::with_device(key, device);
        let below = |own: Option<&str>| {
            let full = confined(key::join(own, None));
            key::device(full.as_deref()).unwrap_or(device).into()
        };
        let confine = |scope: &mut Scope| match scope {
            Scope::Writer => {}
            Scope::Key(key) => *key = confined(key.take()),
            _ => *scope = Scope::Device(below(scope.device())),
        };
        match self {
            Self::Writes(key, _) => *key = confined(key.take()),
            Self::Gap(gap) => confine(&mut gap.scope),
            Self::Outage(outage) => {
                confine(&mut outage.gap.scope);
                outage.device = Some(below(outage.device.as_deref()));
            }
            _ => {}
        }
    }

    /// Shorten its keys and devices like those of the events in a batch.
    fn fit_texts(&mut self) {
        let fit_scope = |gap: &mut Gap| {
            if let Scope::Key(Some(text)) | Scope::Device(text) = &mut gap.scope {
                fit(text);
            }
        };
        match self {
            Self::Writes(Some(key), _) => fit(key),
            Self::Gap(gap) => fit_scope(gap),
            Self::Outage(outage) => {
                fit_scope(&mut outage.gap);
                outage.device.iter_mut().for_each(fit);
            }
            _ => {}
        }
    }

    /// Whether a producer may state it for a source.
    fn is_valid(&self, producer: Tag, source: u64) -> bool {
        match self {
            Self::Gap(gap) => gap.cause != Cause::NotMeasured,
            Self::Outage(outage) => outage.gap.cause == Cause::NotMeasured && source != ANY_SOURCE,
            Self::GapsEnd(_) | Self::Stopped | Self::Missing(_) => true,
            Self::Retired(_) | Self::Replayed(_) | Self::Reset | Self::Resumed => {
                source == ANY_SOURCE
            }
            Self::Complete
            | Self::Expects(_)
            | Self::Waits(_)
            | Self::WaitsLess(_)
            | Self::Stored(_)
            | Self::WrittenBefore(_) => source == 0,
            Self::Unread { .. } => producer == STORE,
            _ => source != ANY_SOURCE,
        }
    }

    /// Whether a stage visits all origins of the writer for it. Only the last one of a kind in a report then counts.
    fn is_costly(&self, name: u64) -> bool {
        if *self == Self::Keeps {
            return name == 0;
        }
        matches!(
            self,
            Self::Complete
                | Self::Clock { .. }
                | Self::Declared { .. }
                | Self::Stopped
                | Self::Resumed
                | Self::Missing(_)
                | Self::Retired(_)
                | Self::Replayed(_)
                | Self::GapsEnd(_)
                | Self::WaitsLess(_)
                | Self::Reset
        )
    }
}

impl Progress {
    /// Return the progress that an item of this origin with this time implies.
    #[inline]
    pub fn reached(origin: &Origin, time: i64) -> Self {
        let is_unknown = origin.has(EXPLICIT | AHEAD | BOUNDED);
        Self {
            origin: origin.counted(),
            epoch: origin.epoch,
            news: News::Reached {
                time: if is_unknown { i64::MIN } else { time },
                is_derived: origin.has(DERIVED),
                root: Tag::default(),
            },
        }
    }
}

/// The content of a progress report. Its origins belong to the producer of its frame.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Report {
    /// See `Origin::epoch`.
    pub epoch: u16,
    /// News with the source and the name of its origin, in order.
    pub entries: Vec<(u64, u64, News)>,
}

impl Report {
    /// Return the last report of a producer whose work other producers continue.
    pub fn of_handover(successors: &[Tag]) -> Self {
        let expected = successors.iter().map(|tag| News::Expects(*tag));
        let entries = expected.chain([News::Complete]).map(|news| (0, 0, news));
        Self {
            epoch: 0,
            entries: entries.collect(),
        }
    }

    /// Return the progress that the events of one batch imply, which was stored at a time.
    pub fn of_events<'a>(events: impl Iterator<Item = &'a Event>, stored: i64) -> Self {
        let (mut epoch, mut latest) = (0, BTreeMap::new());
        // The latest plausible time is best. After it comes the earliest one that is ahead.
        let rank = |time: i64| match time {
            i64::MIN => (0, 0),
            _ if time > stored.saturating_add(SKEW_MAX) => (1, -time),
            _ => (2, time),
        };
        for event in events.filter(|event| !event.origin.has(NONE)) {
            let origin = Origin::of_remote(event);
            let time = if origin.has(EXPLICIT | AHEAD | BOUNDED)
                || is_ahead(event.time, &origin, i64::MAX)
            {
                i64::MIN
            } else {
                event.time
            };
            epoch = origin.epoch;
            let known = latest
                .entry(origin.counted())
                .or_insert((time, origin.has(DERIVED)));
            if rank(time) > rank(known.0) {
                known.0 = time;
            }
        }
        let mut sorted: Vec<_> = latest.into_iter().collect();
        sorted.sort_by_key(|(_, (time, _))| *time);
        let root = Tag::default();
        let entries = sorted.into_iter().map(|(id, (time, is_derived))| {
            let news = News::Reached {
                time,
                is_derived,
                root,
            };
            (id.source, id.name, news)
        });
        Self {
            epoch,
            entries: entries.collect(),
        }
    }

    /// Return the bytes of a report for a reader that skips the producer's events from `since` on, because a rewind has
    /// superseded them. No origin passes that time or ends, because their replacements are still ahead in the store. None
    /// if the bytes are not valid.
    ///
    /// * `stored`: the report's time of storage
    pub fn limit(bytes: &[u8], since: i64, stored: i64) -> Option<Vec<u8>> {
        let mut report: Self = postcard::from_bytes(bytes).ok()?;
        report.entries.retain_mut(|(.., news)| match news {
            News::Reached { time, .. } | News::Clock { time, .. } | News::Declared { time, .. } => {
                *time = since.min(*time);
                true
            }
            News::Gap(gap) => {
                // The replay states what is still missing, under the same id.
                (gap.id, gap.until) = (!gap.id, gap.until.min(since.saturating_sub(1)));
                gap.since <= gap.until
            }
            // The replay states it again, after the replacements of the results that precede it.
            News::Writes(_, after) => *after < since,
            other => *other != News::Ended,
        });
        let ahead = News::Stored(stored.saturating_add(REPLACED_WITHIN));
        report.entries.insert(0, (0, 0, ahead));
        Some(report.encode())
    }

    /// Return its bytes.
    pub fn encode(&self) -> Vec<u8> {
        postcard::to_vec(self).unwrap_or_default()
    }

    /// Return the progress in the bytes of a report, which a producer has written on a route. Its keys get the `device`.
    /// None if the bytes are not valid.
    pub fn decode(
        bytes: &[u8],
        (route, producer): (Tag, Tag),
        device: Option<&str>,
    ) -> Option<Vec<Progress>> {
        let (report, rest): (Self, _) = postcard::take_from_bytes(bytes).ok()?;
        let is_wide = |(source, _, news): &&(u64, u64, News)| {
            *source == ANY_SOURCE && matches!(news, News::Gap(_))
        };
        if !rest.is_empty()
            || report.entries.len() > crate::batch::BATCH_EVENTS_MAX
            || report.entries.iter().filter(is_wide).count() > PRODUCER_GAPS_MAX
        {
            return None;
        }
        let (mut all, mut seen) = (Vec::with_capacity(report.entries.len()), HashSet::new());
        for (source, name, mut news) in report.entries.into_iter().rev() {
            if !news.is_valid(producer, source) {
                return None;
            }
            if news.is_costly(name) && !seen.insert((source, discriminant(&news))) {
                continue;
            }
            match &mut news {
                News::Reached { root, .. } if *root == MERGED_ROOT => *root = producer,
                News::Outage(outage) if outage.gap.root == Tag::default() => {
                    outage.gap.root = producer;
                }
                News::Gap(gap) => {
                    if gap.root == Tag::default() {
                        gap.root = producer;
                    }
                    if gap.scope == Scope::Writer && source == ANY_SOURCE && device.is_some() {
                        // It also applies to the keys of the device that have had no event on this route.
                        gap.scope = Scope::All;
                    }
                }
                _ => {}
            }
            news.fit_texts();
            if let Some(device) = device {
                news.set_device(device);
            }
            let origin = OriginId {
                source,
                ..OriginId::remote(route, producer, name)
            };
            all.push(Progress {
                origin,
                epoch: report.epoch,
                news,
            });
        }
        all.reverse();
        Some(all)
    }
}
