//! The state of a graph that recomputes results from stored input, which it gets in the order of event time.
//!
//! All input then has one origin, and an item that a stage gives another time advances no watermark. So nothing is late.

use std::collections::BTreeMap;

use super::Out;
use super::invalid::{FinalTimes, StagePlace};
use crate::event::{EventId, Tag};
use crate::key::FullKey;
use crate::origin::OriginId;

/// The producer of the one origin. Its route has the same tag.
pub const BATCH_PRODUCER: Tag = *b"\xffsorted\xff";

/// See the module.
#[derive(Debug, Default)]
pub struct BatchRun {
    /// The input is complete for the results up to this time.
    pub(crate) until: i64,
    /// The input events for which a stage has failed, with the reasons.
    pub(crate) failures: Vec<(EventId, String)>,
    /// If a stage needs it: the stored origin of the last event of each full key.
    pub(crate) origins: Option<BTreeMap<FullKey, OriginId>>,
    /// By stage with running state: the times after which no timer fires, because the live stage has not come so far.
    pub(crate) timer_cuts: BTreeMap<StagePlace, FinalTimes>,
    /// By stage, key and measure: how many values decide its state, and the items with their numbers.
    series: BTreeMap<(StagePlace, FullKey, usize), Series>,
}

type Series = (usize, Vec<(i64, f64)>);

/// What a stage has seen of one key.
#[derive(Debug)]
pub struct Observed {
    /// The full key.
    pub key: FullKey,
    /// So many of `times` in a row decide the state.
    pub count: usize,
    /// The sorted times of the items that count for that.
    pub times: Vec<i64>,
    /// The time of its last item of any kind.
    pub last: i64,
}

impl BatchRun {
    /// Return what a stage has seen. A missing number never counts, and among several, a repeated one does not.
    pub(crate) fn observed(&mut self, place: StagePlace) -> Vec<Observed> {
        let own = self.series.iter_mut().filter(|(of, _)| of.0 == place);
        own.map(|((_, key, _), (count, items))| {
            items.sort_by_key(|(time, _)| *time);
            let mut counted: Vec<_> = items.iter().filter(|it| !it.1.is_nan()).collect();
            counted.dedup_by(|a, b| *count > 1 && a.1.total_cmp(&b.1).is_eq());
            Observed {
                key: key.clone(),
                count: *count,
                times: counted.into_iter().map(|(time, _)| *time).collect(),
                last: items.last().map_or(i64::MIN, |(time, _)| *time),
            }
        })
        .collect()
    }
}

impl Out {
    /// See `BatchRun::timer_cuts`.
    pub(crate) fn timer_cuts(&self, place: StagePlace) -> Option<&FinalTimes> {
        self.batch.as_ref()?.timer_cuts.get(&place)
    }

    /// Whether a timer of a key may fire.
    #[inline]
    pub(crate) fn may_fire(&self, place: StagePlace, key: &FullKey, due: i64) -> bool {
        self.timer_cuts(place)
            .is_none_or(|cuts| due <= cuts.of(key))
    }

    /// In a batch run, record an item that decides how far the `Memory` of a stage reaches.
    #[inline]
    pub(crate) fn observe(&mut self, place: StagePlace, key: &FullKey, time: i64) {
        if self.batch.is_some() {
            self.observe_number(place, key, (0, 1), (time, 0.0));
        }
    }

    /// Like `observe`, for a measure whose state so many of its numbers decide.
    #[cold]
    pub(crate) fn observe_number(
        &mut self,
        place: StagePlace,
        key: &FullKey,
        (measure, count): (usize, usize),
        item: (i64, f64),
    ) {
        if let Some(batch) = &mut self.batch {
            let series = batch.series.entry((place, key.clone(), measure));
            series.or_insert((count, Vec::new())).1.push(item);
        }
    }
}
