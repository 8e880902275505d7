//! `silence`: emits whether a key is silent, with its first item and whenever that changes.
//!
//! A key is silent when it has had no item for a duration, until its next item or the retirement of its last producer.
//! Time is that of arrival. With a second port, a duration ends only when the wall-clock time there has passed it.

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::{Key, Keyed, keys_default};
use super::traits::{Flow, GapEffect, Keeps, Traits, Values};
use super::watermark::Beat;
use super::{BuildError, Item, Lead, Operator, Out, Table, config};
use crate::origin::WriterId;
use crate::progress::{News, Progress};
use crate::value::Value;

/// The least time between the start of a silence and its end, so that databases can sort them, ns.
const LASTS_MIN: i64 = 1000;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    ns: i64,
    /// Whether the second port has the time up to which the input is read.
    #[serde(default)]
    read_time: bool,
}

/// The last item of a key, without its value.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Heard {
    item: Item,
    /// When the key becomes silent: a wall-clock time with `read_time`, and otherwise a steady one.
    due: i64,
}

struct Silence {
    settings: Settings,
    /// Sorted by `due`.
    heard: Keyed<Heard>,
    /// The result that has reported each silent key.
    silent: Keyed<Item>,
    /// Whether a later stage takes progress.
    is_leading: bool,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings: Settings = config(with)?;
    if settings.ns <= 0 {
        return Err(BuildError("the duration must be above 0".into()));
    }
    Ok(Box::new(Silence {
        settings,
        heard: Keyed::new(keys_default()),
        silent: Keyed::new(keys_default()),
        is_leading: false,
    }))
}

/// Return the keys whose items are from the writers that `retired` stands for.
fn keys_of<S: Clone>(table: &Keyed<S>, item: fn(&S) -> &Item, retired: WriterId) -> Vec<Key> {
    let is_retired = |state: &S| {
        let writer = item(state).origin.id.writer();
        writer.covering().contains(&retired)
    };
    let found = table.iter().filter(|(_, entry)| is_retired(&entry.state));
    found.map(|(key, _)| key.clone()).collect()
}

/// Emit that the key of an item is not silent, at a steady time and after the result that has said the opposite.
fn emit_heard(mut item: Item, silent_since: Option<i64>, now: i64, out: &mut Out) {
    let earliest = silent_since.map_or(i64::MIN, |time| time.saturating_add(LASTS_MIN));
    (item.time, item.ingest) = (out.wall(now).max(earliest), now);
    out.emit(item.with(Value::Bool(false)));
}

impl Silence {
    /// Report the keys that are due at `until`.
    fn report_due(&mut self, until: i64, now: i64, out: &mut Out) {
        while let Some((key, Heard { item, due })) = self.heard.expire(|heard| heard.due <= until) {
            let mut item = item.with(Value::Bool(true));
            // The read time lags, and results must be in the order of their times.
            item.ingest = if self.settings.read_time { now } else { due };
            item.time = out.wall(item.ingest);
            self.silent.touch_or(&key, || item.clone());
            out.emit(item);
        }
    }

    fn retire(&mut self, retired: WriterId, out: &mut Out) {
        for key in keys_of(&self.heard, |heard| &heard.item, retired) {
            self.heard.remove(&key);
        }
        for key in keys_of(&self.silent, |item| item, retired) {
            if let Some(entry) = self.silent.take(&key) {
                let since = entry.state.time;
                emit_heard(entry.state, Some(since), out.now, out);
            }
        }
    }
}

impl Operator for Silence {
    fn traits(&self) -> Traits {
        Traits {
            ports: &["in", "read_time"][..=usize::from(self.settings.read_time)],
            collects: true,
            timed: true,
            ..Traits::new(
                Keeps::Clocked,
                Flow::Take,
                GapEffect::Nothing,
                Values::Other,
            )
        }
    }

    fn lead(&mut self, lead: Lead) {
        self.is_leading = lead.beat.is_some();
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        (port == 0).then_some(Beat::NEVER)
    }

    /// It takes progress only for retirements, and otherwise treats origins like any stage that assigns new times.
    fn on_progress(&mut self, _port: usize, mut progress: Progress, out: &mut Out) {
        if let News::Retired(_) = progress.news {
            self.retire(progress.origin.writer(), out);
        }
        if self.is_leading && !progress.news.is_promise() {
            Flow::Retime.adjust(&mut progress.news, out);
            out.progress(progress);
        }
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let now = item.ingest;
        if port == 1 {
            if let Value::Int(read_time) = *item.value.plain() {
                self.report_due(read_time, now, out);
            }
            return;
        }
        let arrival = if self.settings.read_time {
            out.wall(now)
        } else {
            self.report_due(now, now, out);
            now
        };
        Flow::Retime.enter(&mut item, out);
        let (key, item) = (item.key.clone(), item.made().with(Value::None));
        if self.heard.get(&key).is_none() {
            let since = self.silent.take(&key).map(|entry| entry.state.time);
            emit_heard(item.clone(), since, now, out);
        }
        let due = arrival.saturating_add(self.settings.ns);
        self.heard.touch(&key).state = Heard { item, due };
    }

    fn deadline(&self) -> Option<i64> {
        let first = self.heard.iter().next().map(|(_, entry)| entry.state.due);
        first.filter(|_| !self.settings.read_time)
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        if !self.settings.read_time {
            self.report_due(now, now, out);
        }
    }

    fn resume(&mut self, now: i64) {
        if !self.settings.read_time {
            let latest = now.saturating_add(self.settings.ns);
            for entry in self.heard.iter_mut() {
                entry.state.due = entry.state.due.min(latest);
            }
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let silent = self.silent.len() as u64;
        vec![
            ("keys", self.heard.len() as u64 + silent),
            ("silent", silent),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.heard, &mut self.silent]
    }
}
