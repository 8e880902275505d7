//! The setting `expire` of a stage that keeps a state for each key: a time to live in event time.
//!
//! An item that is more than that after the previous one of its key finds no state, whatever a watermark says. The
//! watermark of the key only decides when the state of a key without further items is deleted.

use serde_json::Value as Config;

use super::keyed::{Key, Keyed, keys_default};
use super::reach::Reach;
use super::running::{Copying, same_kind};
use super::traits::{Expiry, Flow, Traits};
use super::watermark::{self, Beat, Clock, TimeSettings, Watermarks};
use super::{BuildError, Item, Lead, Operator, Out, Table, load, save};
use crate::format_level::FormatLevel;
use crate::key::covering;
use crate::progress::{Progress, SKEW_MAX};

struct Expiring {
    stage: Box<dyn Operator>,
    /// Those of `stage`.
    traits: Traits,
    ns: i64,
    /// The time of the last item of each key.
    last: Keyed<i64>,
    /// All inputs count as one, so a key waits for each origin that has written it.
    watermarks: Watermarks,
    /// Whether a later stage takes progress.
    is_leading: bool,
}

/// Create a stage with `expire`. None if it has no such setting, or reads that itself, as time windows do.
pub(super) fn build(kind: &str, with: &Config) -> Result<Option<Box<dyn Operator>>, BuildError> {
    if with["expire"].is_null() {
        return Ok(None);
    }
    let mut own = with.clone();
    (own.as_object_mut()).map(|settings| settings.remove("expire"));
    let mut stage = super::build(kind, &own)?;
    let traits = stage.traits();
    if traits.expiry == Expiry::Never {
        return Ok(None);
    }
    let ns = with["expire"].as_i64().filter(|ns| *ns > 0);
    let ns = ns.ok_or_else(|| BuildError("expire must be above 0".into()))?;
    if let Some(gaps) = stage.state_gaps(0) {
        gaps.expire = ns;
    }
    let mut clock = Clock::compile(&TimeSettings::default())?;
    clock.beat = Beat::within(ns).delayed(-1);
    Ok(Some(Box::new(Expiring {
        traits,
        stage,
        ns,
        last: Keyed::new(keys_default()),
        watermarks: Watermarks::new(clock),
        is_leading: false,
    })))
}

impl Expiring {
    /// Record that an item uses the state of a key.
    fn renew(&mut self, key: &Key, item: &Item, out: &mut Out) {
        let mut time = item.time;
        if let Some(last) = self.last.get(key).map(|entry| entry.state) {
            if time.saturating_sub(last) > self.ns {
                self.stage.forget(key, out);
            } else if last <= out.arrival().saturating_add(SKEW_MAX) {
                // A wrong date must not keep the key forever.
                time = time.max(last);
            }
        }
        self.last.touch(key).state = time;
        if let Some(arrival) = self.watermarks.arrive(0, key, item, item.time, out) {
            self.watermarks.schedule(key, time.saturating_add(self.ns));
            self.watermarks.advance(&arrival, out);
        }
    }

    fn delete_expired(&mut self, out: &mut Out) {
        out.expired.clear();
        // Only the live stage knows whether the origins of a key have passed its expiry.
        while out.batch.is_none()
            && let Some((key, scheduled)) = self.watermarks.take_due()
        {
            let last = self.last.get(&key).map_or(i64::MIN, |entry| entry.state);
            let due = last.saturating_add(self.ns);
            // Taking the key at its present time records whether that is in a gap.
            if scheduled < due || self.watermarks.of_key(&key) < due {
                self.watermarks.schedule(&key, due);
            } else {
                self.stage.forget(&key, out);
                self.last.remove(&key);
                if !self.watermarks.has_given_up(&key, due) {
                    self.watermarks.forget(&key);
                }
                out.expired.push((key, due));
            }
        }
        self.watermarks.pass_on(out);
    }
}

impl Operator for Expiring {
    fn traits(&self) -> Traits {
        Traits {
            expiry: Expiry::Active,
            reach: Reach::Unbounded,
            ..self.traits.clone()
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.is_leading = lead.beat.is_some();
        self.stage.lead(lead);
    }

    fn state_gaps(&mut self, port: usize) -> Option<&mut super::StateGaps> {
        self.stage.state_gaps(port)
    }

    fn newest(&self, port: usize, key: &Key) -> Option<&Item> {
        self.stage.newest(port, key)
    }

    fn preload(&mut self, item: Item) {
        self.stage.preload(item);
    }

    fn correct(&mut self, item: Item, is_withdrawn: bool, out: &mut Out) {
        self.stage.correct(item, is_withdrawn, out);
    }

    fn decides(&self, item: &Item) -> bool {
        self.stage.decides(item)
    }

    fn copy_key(&mut self, from: &dyn Operator, copying: &Copying<'_>) {
        if let Some(from) = same_kind::<Self>(from) {
            self.stage.copy_key(from.stage.as_ref(), copying);
            if let Some(last) = self.last.copy_key(&from.last, copying.key) {
                (self.watermarks).schedule(copying.key, last.saturating_add(self.ns));
            }
        }
    }

    fn waiting_for(&self, now: i64) -> Vec<watermark::Waiting> {
        self.stage.waiting_for(now)
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        let own = self.watermarks.clock.beat_of(0).into_iter();
        own.chain(self.stage.beat_of(port)).reduce(Beat::with)
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        if self.watermarks.has_given_up(&item.key, item.time) {
            item.mark(crate::registry::STATE_PARTIAL);
        }
        if let Some(gaps) = self
            .stage
            .state_gaps(port)
            .filter(|it| port == 0 && !it.gaps.is_empty())
        {
            let last = self.last.get(&item.key).map(|entry| entry.state);
            gaps.continues = Some(last.is_some_and(|it| item.time.saturating_sub(it) <= self.ns));
        }
        let has_tables = self.traits.expiry == Expiry::Tables;
        for key in self.stage.keys_of(port, &item) {
            self.renew(&key, &item, out);
            // A value without a key or a device also applies to this key.
            for wider in covering(&key).skip(1).take_while(|_| has_tables) {
                if self.last.get(&wider).is_some() {
                    self.renew(&wider, &item, out);
                }
            }
        }
        self.stage.on_item(port, item, out);
        self.delete_expired(out);
    }

    fn on_progress(&mut self, port: usize, progress: Progress, out: &mut Out) {
        let passes = match self.traits.flow {
            Flow::Pass => port == 0,
            Flow::Take => {
                self.stage.on_progress(port, progress.clone(), out);
                false
            }
            flow => flow.keeps_promises(out) || !progress.news.is_promise(),
        };
        if passes && self.is_leading {
            out.progress(progress.clone());
        }
        self.watermarks.take_progress(0, progress, out);
        self.delete_expired(out);
    }

    fn deadline(&self) -> Option<i64> {
        self.stage.deadline()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.stage.on_time(now, out);
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        self.stage.on_end(now, out);
    }

    fn resume(&mut self, now: i64) {
        self.stage.resume(now);
    }

    fn shed(&mut self, out: &mut Out) -> bool {
        self.stage.shed(out)
    }

    fn rows(&self) -> usize {
        self.stage.rows()
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.stage.gauges()
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        let mut tables = self.stage.tables();
        tables.extend(self.watermarks.tables());
        tables.push(&mut self.last);
        tables
    }

    fn save(&self, level: FormatLevel) -> Result<Vec<u8>, BuildError> {
        save(&(&self.watermarks.state, self.stage.save(level)?))
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        let (own, inner): (watermark::State, Vec<u8>) = load(state)?;
        self.watermarks.load(own);
        self.stage.load(&inner)
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        (self.watermarks.tables().into_iter()).for_each(Table::savepoint);
        self.watermarks.savepoint();
        self.last.savepoint();
        self.stage.savepoint()
    }

    fn roll_back(&mut self, own: &[u8]) -> Result<(), BuildError> {
        self.watermarks.roll_back();
        self.last.roll_back();
        self.stage.roll_back(own)
    }
}
