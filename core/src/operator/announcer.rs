//! `announcer`: collects the progress of the origins on an output route, for the reports that follow its events.
//!
//! An event tells its readers of its own time. So a report has only what events do not show: time that has passed without
//! events, origins that have ended, and the merged origin. Every report has that one, so that a reader which starts later
//! also waits for an origin that is offline.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::invalid::LateSignal;
use super::keyed::Key;
use super::traits::{Keeps, Traits, Updates, Values};
use super::watermark::{Beat, Clock, SECOND, State, TimeSettings, WAIT_MAX, Watermarks};
use super::{BuildError, Item, Lead, Operator, Out, ROUTE_WRITERS, Table, load, save};
use crate::event::{Event, Tag};
use crate::format_level::FormatLevel;
use crate::gap::{Cause, Gap, Scope};
use crate::origin::{ANY_SOURCE, BOUNDED, EXPLICIT, ORDERED, OriginId, STAND_IN, WriterId};
use crate::progress::{News, Progress, REPORT_ENTRIES_MAX, Report, SKEW_MAX};

/// The precision of the times in reports, ns.
const BEAT: Beat = Beat::exactly(SECOND / 10, 0);
/// How long after the previous report the next one is due, ns: for an origin that has advanced, for the merged origin
/// alone, and for events alone.
const ORIGIN_INTERVAL: i64 = SECOND;
const MERGED_INTERVAL: i64 = 5 * SECOND;
const EVENTS_INTERVAL: i64 = 60 * SECOND;

/// See `Announcer::take_gaps`.
const GAPS_MAX: usize = 256;
/// So many entries with long keys fit into a frame.
const KEYED_ENTRIES_MAX: usize = 1024;

type Entries = Vec<(OriginId, News)>;
/// One as a report has it.
type Entry = (u64, u64, News);
/// Returns the device of the input route with a tag, if it is the match of a route with placeholders.
type DeviceOf<'a> = &'a dyn Fn(Tag) -> Option<Arc<str>>;

/// In a step, the time of a `News::Writes` that only takes back `News::LEFT`.
const RETURNED: i64 = News::LEFT - 1;

/// The order of the statements of a writer in a report.
const RESUMED: u8 = 0;
const CLOCK: u8 = 1;
const STOPPED: u8 = 2;

/// See the module.
#[allow(missing_debug_implementations, reason = "its tables may be large")]
#[allow(clippy::struct_excessive_bools, reason = "independent properties")]
pub struct Announcer {
    watermarks: Watermarks,
    /// The news of the present step.
    step: Vec<Progress>,
    /// What readers must know before they get the next events.
    urgent: Vec<(OriginId, News)>,
    /// The last news of each origin since the last report.
    pending: BTreeMap<OriginId, News>,
    /// The same for each writer, by its kind, and the gaps that have changed, by writer and id.
    statements: BTreeMap<(u8, WriterId), News>,
    gaps: BTreeMap<(WriterId, u64), Gap>,
    /// The writers whose gaps a retirement has shortened since the last report, with their `News::GapsEnd`.
    gaps_ends: BTreeMap<WriterId, i64>,
    /// The keys that origins have left since the last report, and have not written again.
    left: BTreeSet<(OriginId, Key)>,
    /// The origins of the results that are provisional until a repair, each with the time that its events have not shown.
    withheld: BTreeMap<OriginId, i64>,
    /// Whether `left` or `step` may have any.
    has_left: bool,
    has_ended: bool,
    has_events: bool,
    /// Whether this run has reported all origins.
    has_reported: bool,
    /// The last `News::Waits` of this run.
    reported_wait: i64,
    /// Whether the next report needs `News::WaitsLess`.
    waits_less: bool,
    signal: LateSignal,
    /// The time from which results are published from a state that this graph rebuilds. The earlier ones are kept, so the
    /// gaps of the rebuild do not apply to them. None if those gaps apply to no result.
    pub rebuilt_since: Option<i64>,
}

pub(super) fn build() -> Result<Box<dyn Operator>, BuildError> {
    let mut watermarks = Watermarks::new(Clock::compile(&TimeSettings::default())?);
    watermarks.announce(BEAT);
    Ok(Box::new(Announcer {
        watermarks,
        step: Vec::new(),
        urgent: Vec::new(),
        pending: BTreeMap::new(),
        statements: BTreeMap::new(),
        gaps: BTreeMap::new(),
        gaps_ends: BTreeMap::new(),
        left: BTreeSet::new(),
        withheld: BTreeMap::new(),
        has_left: false,
        has_ended: false,
        has_events: false,
        has_reported: false,
        reported_wait: WAIT_MAX,
        waits_less: false,
        signal: LateSignal::default(),
        rebuilt_since: None,
    }))
}

fn named((origin, news): (OriginId, News)) -> Entry {
    (origin.in_output().source, origin.name, news)
}

/// Return reports with at most so many entries.
fn encode(epoch: u16, entries: &[Entry], most: usize) -> Vec<Vec<u8>> {
    let reports = entries.chunks(most).map(<[Entry]>::to_vec);
    (reports.map(|entries| Report { epoch, entries }.encode())).collect()
}

impl Announcer {
    fn collect(&mut self, out: &mut Out) {
        self.watermarks.pass_on(out);
        (self.step).extend(out.progress.drain(..).map(|(_, progress)| progress));
    }

    fn keep_step(&mut self) {
        let merged = self.watermarks.merged_id();
        for Progress { origin, news, .. } in self.step.drain(..) {
            match news {
                News::Writes(key, News::LEFT) => drop(self.left.insert((origin, key))),
                News::Writes(key, RETURNED) => drop(self.left.remove(&(origin, key))),
                News::Writes(ref key, _) => {
                    self.left.remove(&(origin, key.clone()));
                    self.urgent.push((origin, news));
                }
                News::Outage(_) => self.urgent.push((origin, news)),
                News::Declared { wait: 1.., .. } => {
                    self.pending.remove(&origin);
                    self.urgent.push((origin, news));
                }
                News::Gap(gap) => drop(self.gaps.insert((origin.writer(), gap.id), gap)),
                News::GapsEnd(time) => drop(self.gaps_ends.insert(origin.writer(), time)),
                News::WaitsLess(_) => self.waits_less = true,
                News::Stored(_) | News::Waits(_) | News::WrittenBefore(_) => {}
                News::Missing(true) => {
                    self.statements.remove(&(RESUMED, origin.writer()));
                    self.urgent.push((origin, news));
                }
                News::Clock { .. } => {
                    self.statements.remove(&(STOPPED, origin.writer()));
                    self.statements.insert((CLOCK, origin.writer()), news);
                }
                News::Missing(false) | News::Stopped => {
                    let kind = if news == News::Stopped {
                        STOPPED
                    } else {
                        RESUMED
                    };
                    self.statements.insert((kind, origin.writer()), news);
                    self.has_ended = true;
                }
                News::Reached { time: i64::MIN, .. } if origin == merged => {
                    self.urgent.push((origin, news));
                }
                _ => {
                    self.has_ended |= matches!(news, News::Ended | News::Declared { .. });
                    self.pending.insert(origin, news);
                }
            }
        }
    }

    /// Return how long after the previous report the next one is due, ns. None if there is nothing to report.
    pub fn interval(&mut self) -> Option<i64> {
        self.keep_step();
        let is_first = !self.has_reported && self.watermarks.has_origins();
        let has_merged = self.pending.contains_key(&self.watermarks.merged_id());
        let has_longer_wait = self.watermarks.state.wait_max > self.reported_wait;
        if is_first
            || self.has_ended
            || has_longer_wait
            || self.waits_less
            || !self.urgent.is_empty()
            || !self.left.is_empty()
            || !self.withheld.is_empty()
            || self.has_changed_gaps()
        {
            Some(0)
        } else if self.pending.len() + self.statements.len() > usize::from(has_merged) {
            Some(ORIGIN_INTERVAL)
        } else if has_merged {
            Some(MERGED_INTERVAL)
        } else {
            self.has_events.then_some(EVENTS_INTERVAL)
        }
    }

    /// Leave it to the next report to advance the origin of a result, if a result of that origin is held back. Otherwise
    /// the timers of a reader would not wait for that one.
    pub fn withhold(&mut self, result: &mut Event, is_held_back: bool) {
        for id in result.origin.ids().filter(|_| is_held_back) {
            self.withheld.entry(id).or_insert(i64::MIN);
        }
        if !(result.is_provisional || result.origin.has(EXPLICIT | BOUNDED))
            && let Some(time) = self.withheld.get_mut(&result.origin.id)
        {
            *time = result.time.max(*time);
            result.extra_mut().origin.flags |= EXPLICIT | ORDERED;
        }
    }

    /// Whether a gap has changed since the last report.
    fn has_changed_gaps(&self) -> bool {
        !(self.gaps.is_empty() && self.gaps_ends.is_empty())
    }

    /// Return the gaps for the next report, and those that are filled.
    ///
    /// Each report has the open ones, so that they do not expire. Many new ones of a writer are reported as they were merged.
    fn take_gaps(&mut self) -> (Entries, Entries) {
        let mut changed = std::mem::take(&mut self.gaps);
        let takes_all = !self.has_reported || changed.len() > GAPS_MAX;
        // A reader cannot tell which keys a gap of merged writers applies to.
        changed.retain(|(writer, _), gap| {
            gap.is_filled || !takes_all || self.watermarks.has_merged_gaps(*writer)
        });
        let known = self
            .watermarks
            .gaps(..)
            .filter(|(_, gap)| takes_all || gap.is_open());
        changed.extend(known.map(|(writer, gap)| ((writer, gap.id), gap.clone())));
        // A repair may fill the gap of a tainted value, so no later run may report it again.
        for ((writer, _), gap) in changed.iter().filter(|_| self.signal.has_repairs()) {
            if gap.cause == Cause::Tainted && !gap.is_open() {
                self.watermarks.forget_gap(*writer, gap);
            }
        }
        let all = changed
            .into_iter()
            .map(|((writer, _), gap)| (writer.origin(0), News::Gap(gap)));
        all.partition(|(_, news)| matches!(news, News::Gap(gap) if !gap.is_filled))
    }

    /// Confine the gaps of writers to the devices of their routes, because a history cannot tell which keys a writer has.
    fn name_devices(&self, entries: &mut Entries, device_of: DeviceOf<'_>) {
        self.name_keys(entries);
        for (origin, news) in entries {
            if let News::Gap(gap) = news
                && gap.scope == Scope::Writer
                && !self.watermarks.state.has_shared_keys
                && let Some(device) = device_of(origin.route)
            {
                gap.scope = Scope::Device(device);
            }
        }
    }

    /// Replace the gaps of writers by those of their own keys.
    fn name_keys(&self, entries: &mut Entries) {
        for (origin, news) in std::mem::take(entries) {
            if let News::Gap(gap) = news {
                let gaps = self.watermarks.by_own_keys(origin.writer(), gap);
                entries.extend(gaps.into_iter().map(|own| (origin, News::Gap(own))));
            }
        }
    }

    /// Return the entries for the origins that have left a key. The gaps of this report still have that key.
    fn take_left(&mut self) -> Entries {
        self.has_left = false;
        let (mut out, mut entries) = (Out::default(), Vec::new());
        for (origin, key) in std::mem::take(&mut self.left) {
            self.watermarks.leave(0, origin, &key, &mut out);
            entries.push((origin, News::Writes(key, News::LEFT)));
        }
        entries.extend(out.progress.into_iter().map(|(_, it)| (it.origin, it.news)));
        entries
    }

    /// Return the entries that end the gaps of retired writers.
    ///
    /// A reader may have merged the gaps of many writers with those of all others. Then all end, and are stated again.
    fn take_gaps_ends(&mut self, device_of: DeviceOf<'_>) -> Vec<Entry> {
        let ends = std::mem::take(&mut self.gaps_ends);
        let entry = |writer: WriterId, news| (writer.origin(0).in_output().source, 0, news);
        if ends.len() <= ROUTE_WRITERS && ends.keys().all(|writer| writer.source != ANY_SOURCE) {
            let ends = ends.into_iter();
            return (ends.map(|(writer, time)| entry(writer, News::GapsEnd(time)))).collect();
        }
        let last = ends.into_values().fold(i64::MIN, i64::max);
        let remaining = self.watermarks.gaps(..).filter(|(_, gap)| gap.until > last);
        let remaining = remaining.map(|(writer, gap)| (writer.origin(0), News::Gap(gap.clone())));
        let mut remaining: Entries = remaining.collect();
        self.name_devices(&mut remaining, device_of);
        let remaining = (remaining.into_iter()).map(|(origin, news)| entry(origin.writer(), news));
        let end = (ANY_SOURCE, 0, News::GapsEnd(last));
        std::iter::once(end).chain(remaining).collect()
    }

    /// Return the entries that come before the events since the last report, and the filled gaps, which follow them.
    fn take_urgent(&mut self, device_of: DeviceOf<'_>) -> [Vec<Entry>; 2] {
        let (mut gaps, mut filled) = self.take_gaps();
        self.name_devices(&mut filled, device_of);
        self.name_devices(&mut gaps, device_of);
        let mut before: Vec<_> = self.urgent.drain(..).chain(gaps).map(named).collect();
        before.extend(self.take_gaps_ends(device_of));
        [before, filled.into_iter().map(named).collect()]
    }

    /// Like `take`, while no origin may advance or end. No state keeps the news of a filled gap, so that cannot wait.
    pub fn take_without_progress(
        &mut self,
        epoch: u16,
        device_of: DeviceOf<'_>,
    ) -> [Vec<Vec<u8>>; 2] {
        self.keep_step();
        if self.urgent.is_empty() && !self.has_changed_gaps() {
            return Default::default();
        }
        (self.take_urgent(device_of)).map(|entries| encode(epoch, &entries, KEYED_ENTRIES_MAX))
    }

    /// Return the reports that come before the events since the last call, and those that come after them.
    ///
    /// * `siblings`: the producers of the other partitions
    /// * `resets`: whether they replace all earlier reports. See `News::Reset`
    pub fn take(
        &mut self,
        epoch: u16,
        siblings: &[Tag],
        resets: bool,
        device_of: DeviceOf<'_>,
    ) -> [Vec<Vec<u8>>; 2] {
        self.has_reported &= !resets;
        let mut out = Out::default();
        self.keep_step();
        self.watermarks.repeat(!self.has_reported, &mut out);
        let repeated = out.progress.into_iter();
        (self.pending).extend(repeated.map(|(_, progress)| (progress.origin, progress.news)));
        let [mut before, filled] = self.take_urgent(device_of);
        (self.has_reported, self.has_ended, self.has_events) = (true, false, false);

        before.splice(..0, resets.then_some((ANY_SOURCE, 0, News::Reset)));
        let mut after: Vec<_> = siblings
            .iter()
            .map(|tag| (0, 0, News::Expects(*tag)))
            .collect();
        after.extend(std::mem::take(&mut self.pending).into_iter().map(named));
        let withheld = std::mem::take(&mut self.withheld).into_iter();
        after.extend(
            withheld
                .filter(|it| it.1 != i64::MIN)
                .map(|(origin, time)| {
                    let (is_derived, root) = (true, Tag::default());
                    named((
                        origin,
                        News::Reached {
                            time,
                            is_derived,
                            root,
                        },
                    ))
                }),
        );
        // The slowest comes first, so that no other origin overtakes it.
        after.sort_by_key(|(.., news)| match news {
            News::Reached { time, .. } => (1, *time),
            News::Ended | News::Declared { .. } => (2, 0),
            _ => (0, 0),
        });
        if resets {
            let kept = after
                .iter()
                .filter(|(.., news)| matches!(news, News::Reached { .. }));
            let kept = kept.map(|(source, name, _)| (*source, *name, News::Keeps));
            after.extend(kept.collect::<Vec<_>>());
        }
        let statements = std::mem::take(&mut self.statements).into_iter();
        let statements = statements.map(|((_, writer), news)| (writer.origin(0), news));
        after.extend(statements.map(named).chain(filled));
        self.reported_wait = self.watermarks.state.wait_max;
        if self.reported_wait > WAIT_MAX {
            after.insert(0, (0, 0, News::Waits(self.reported_wait)));
        }
        if std::mem::take(&mut self.waits_less) {
            after.insert(0, (0, 0, News::WaitsLess(self.reported_wait)));
        }
        after.push((0, 0, News::Complete));
        // They follow the events of their keys, and the report ends with `Complete`.
        let left = self.take_left();
        let most = if left.is_empty() && !self.watermarks.has_own_keys {
            REPORT_ENTRIES_MAX
        } else {
            KEYED_ENTRIES_MAX
        };
        let end = after.len() - 1;
        after.splice(end..end, left.into_iter().map(named));
        [(before, KEYED_ENTRIES_MAX), (after, most)]
            .map(|(entries, most)| encode(epoch, &entries, most))
    }
}

impl Operator for Announcer {
    fn traits(&self) -> Traits {
        Traits {
            takes_events: true,
            updates: Updates::Choose,
            ..Traits::on_event_time(Keeps::Progress, Values::Other)
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.signal = lead.signal;
        self.watermarks.has_own_keys = lead.has_own_keys;
    }

    fn beat_of(&self, _port: usize) -> Option<Beat> {
        Some(BEAT)
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        self.has_events = true;
        self.statements.remove(&(STOPPED, item.origin.id.writer()));
        if self.has_left && !item.origin.has(STAND_IN) {
            for origin in item.origin.ids().chain([item.origin.counted()]) {
                let news = News::Writes(item.key.clone(), RETURNED);
                self.step.push(Progress {
                    origin,
                    epoch: 0,
                    news,
                });
            }
        }
        self.watermarks.pass_item(&item, out);
        self.collect(out);
    }

    fn on_progress(&mut self, port: usize, mut progress: Progress, out: &mut Out) {
        if let News::Gap(gap) = &mut progress.news
            && gap.cause == Cause::Rebuild
            && progress.origin.is_local()
        {
            match self.rebuilt_since {
                Some(since) if since <= gap.until => gap.since = gap.since.max(since),
                _ => return,
            }
        }
        if matches!(progress.news, News::Writes(_, News::LEFT)) {
            self.has_left = true;
            return self.step.push(progress);
        }
        if let Some(time) = progress.news.gaps_end() {
            let last = time.max(out.storage_time().saturating_add(SKEW_MAX));
            let gaps = self.watermarks.gaps(progress.origin.writer().range());
            let later = gaps.filter(|(_, gap)| gap.until > last);
            self.step.extend(later.map(|(writer, _)| Progress {
                origin: writer.origin(0),
                epoch: 0,
                news: News::GapsEnd(last),
            }));
        }
        let wait = self.watermarks.state.wait_max;
        self.watermarks.take_progress(port, progress, out);
        // Readers see one producer, so what applies to a retired one does not apply to them.
        out.progress.retain(|(_, told)| match told.news {
            News::GapsEnd(_) => false,
            News::WaitsLess(_) => self.watermarks.state.wait_max < wait,
            _ => true,
        });
        self.collect(out);
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        let has_shed = self.watermarks.shed(0, out);
        self.collect(out);
        has_shed
    }

    fn rows(&self) -> usize {
        self.watermarks.rows()
    }

    fn announcer(&mut self) -> Option<&mut Self> {
        Some(self)
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        self.watermarks.tables()
    }

    fn save(&self, _level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&self.watermarks.state)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.watermarks.load(load::<State>(state)?);
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.keep_step();
        self.tables().into_iter().for_each(Table::savepoint);
        self.watermarks.savepoint();
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.step.clear();
        self.watermarks.roll_back();
        Ok(())
    }
}
