//! The stages around a callback that keeps a state for each key. The callback has the states, and their timers.
//!
//! - `with_key` gives it `[key, value]`, and `carry` behind it adds the taints of the key's earlier items.
//! - `with_time` gives it `[key, value, time, watermark]`. If only the watermark has moved, the others are None. At the
//!   end of the input the watermark is `i64::MAX`.
//! - `key_results` behind that takes `[watermark, rows]`. Each row is `[kind, key, time, value]`; see `Kind`.

use serde::Deserialize;
use serde_json::Value as Config;

use super::keyed::{Key, Keyed, keys_default};
use super::watermark::{Arrival, Beat, Clock, TimeSettings, Watermark};
use super::{
    BuildError, Chunk, Column, Item, Operator, Out, Ran, Record, Table, Upstream, config, load,
    save,
};
use crate::event::Tag;
use crate::value::Value;

fn value_of(key: Key) -> Value {
    key.map_or(Value::None, Value::Str)
}

struct WithKey;

pub(super) fn with_key() -> Box<dyn Operator> {
    Box::new(WithKey)
}

impl Operator for WithKey {
    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let pair = [value_of(item.key.clone()), std::mem::take(&mut item.value)];
        out.emit(item.with(Value::List(pair.into())));
    }

    fn on_chunk(&mut self, _port: usize, mut chunk: Chunk, _out: &mut Out) -> Ran {
        let keys = match &chunk.keys {
            Some(keys) => Column::Values(keys.iter().cloned().map(Value::Str).collect()),
            None => Column::Same(Value::None),
        };
        let values = std::mem::replace(&mut chunk.values, Column::Same(Value::None));
        chunk.values = Column::Zip(vec![keys, values]);
        Ran::Done(chunk)
    }
}

/// The taints of each key that has some. The engine does not know what a state depends on, so every taint is kept.
struct Carry(Keyed<u64>);

pub(super) fn carry() -> Box<dyn Operator> {
    Box::new(Carry(Keyed::new(keys_default())))
}

impl Operator for Carry {
    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        if item.taints != 0 {
            self.0.touch(&item.key).state |= item.taints;
        }
        if let Some(entry) = self.0.get(&item.key) {
            item.mark(entry.state);
        }
        out.emit(item);
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.0]
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    clock: TimeSettings,
}

struct WithTime {
    clock: Clock,
    watermark: Watermark,
    /// A copy of it, because saved bytes leave out when each source was heard.
    at_savepoint: Watermark,
}

pub(super) fn with_time(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    Ok(Box::new(WithTime {
        clock: Clock::compile(&config::<Settings>(with)?.clock)?,
        watermark: Watermark::default(),
        at_savepoint: Watermark::default(),
    }))
}

/// Tell the callback of a watermark.
fn tick(watermark: Option<i64>, now: i64, out: &mut Out) {
    let watermark = watermark.map_or(Value::None, Value::Int);
    let record = Record {
        value: Value::List([Value::None, Value::None, Value::None, watermark].into()),
        ingest: now,
        ..Record::default()
    };
    out.emit(record.into());
}

impl WithTime {
    /// See `Watermark::rewind`.
    fn rewind(&mut self, arrival: &Arrival, out: &mut Out) {
        if let Some(at) = self.watermark.rewind(&self.clock, arrival, out) {
            tick(Some(at), arrival.now, out);
        }
    }
}

impl Operator for WithTime {
    fn follow(&mut self, upstream: Upstream) -> bool {
        self.clock.follow(upstream)
    }

    fn beat_of(&self, port: usize) -> Option<Beat> {
        self.clock.beat_of(port)
    }

    fn on_item(&mut self, port: usize, mut item: Item, out: &mut Out) {
        let (now, wall) = (item.ingest, out.wall(item.ingest));
        if port != 0 {
            let mark = Arrival::of_mark(port, &item, out);
            self.rewind(&mark, out);
            if self.watermark.receive(&self.clock, port, &mark, out) {
                tick(self.watermark.at(), now, out);
            }
            return;
        }
        let time = match self.clock.time_of(&item) {
            Ok(time) => time,
            Err(fault) => return out.fail(fault),
        };
        if self.watermark.begins_anew(&self.clock, time, now, wall) {
            tick(Some(i64::MAX), now, out);
        }
        let arrival = Arrival::of_item(&self.clock, 0, &item, time, out);
        self.rewind(&arrival, out);
        self.watermark.advance(&self.clock, &arrival, out);
        let arguments = [
            value_of(item.key.clone()),
            std::mem::take(&mut item.value),
            Value::Int(time),
            self.watermark.at().map_or(Value::None, Value::Int),
        ];
        item.time = time;
        out.emit(item.with(Value::List(arguments.into())));
    }

    fn timed(&self) -> bool {
        self.clock.timed()
    }

    fn deadline(&self) -> Option<i64> {
        self.watermark.deadline()
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        if self.watermark.settle(&self.clock, now, out.wall(now)) {
            tick(self.watermark.at(), now, out);
        }
    }

    fn on_end(&mut self, now: i64, out: &mut Out) {
        self.watermark = Watermark::default();
        tick(Some(i64::MAX), now, out);
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        self.watermark.gauge().into_iter().collect()
    }

    fn save(&self) -> Result<Vec<u8>, BuildError> {
        save(&self.watermark)
    }

    fn load(&mut self, state: &[u8]) -> Result<(), BuildError> {
        self.watermark = load(state)?;
        Ok(())
    }

    fn savepoint(&mut self) -> Result<Vec<u8>, BuildError> {
        self.at_savepoint.clone_from(&self.watermark);
        Ok(Vec::new())
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.watermark.clone_from(&self.at_savepoint);
        Ok(())
    }

    fn adopt(&mut self, from: Tag, to: Tag) {
        self.watermark.adopt(from, to);
    }
}

/// What a row of the callback says. `key_state.py` has the same numbers.
struct Kind;

impl Kind {
    /// The item is now the latest of its key.
    const TAKEN: i64 = 0;
    /// The value is a result of the key, at the time.
    const RESULT: i64 = 1;
    /// The key has no state any more.
    const FORGOTTEN: i64 = 2;
    /// The value is the message of a failure.
    const FAILED: i64 = 3;
    /// The same for a timer.
    const TIMER_FAILED: i64 = 4;
}

struct KeyResults {
    /// The latest item of each key that has a state, without its value, and with the taints of all its items.
    latest: Keyed<Option<Item>>,
    /// Whether a later stage wants the watermark.
    leads: bool,
}

pub(super) fn key_results() -> Box<dyn Operator> {
    Box::new(KeyResults {
        latest: Keyed::new(keys_default()),
        leads: false,
    })
}

impl KeyResults {
    fn take_row(&mut self, row: &Value, item: &Item, out: &mut Out) -> Option<()> {
        let Value::List(row) = row else {
            return None;
        };
        let [Value::Int(kind), key, Value::Int(time), value] = &row[..] else {
            return None;
        };
        let key = key.key();
        match (*kind, value) {
            (Kind::TAKEN, _) => {
                let latest = &mut self.latest.touch(&key).state;
                let taints = latest.as_ref().map_or(0, |latest| latest.taints);
                latest.insert(item.clone().made()).mark(taints);
            }
            (Kind::RESULT, _) => {
                let mut result = self.latest.get(&key)?.state.clone()?;
                result.time = *time;
                result.ingest = item.ingest;
                out.emit(result.with(value.clone()));
            }
            (Kind::FORGOTTEN, _) => self.latest.remove(&key),
            (Kind::FAILED, Value::Str(why)) => out.fail(&**why),
            (Kind::TIMER_FAILED, Value::Str(why)) => out.fail_result(&**why, (key, *time)),
            _ => return None,
        }
        Some(())
    }
}

impl Operator for KeyResults {
    fn lead(&mut self) {
        self.leads = true;
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        const WRONG: &str = "the callback has not returned the rows of its keys";
        let Value::List(answer) = std::mem::take(&mut item.value) else {
            return out.fail(WRONG);
        };
        let [watermark, Value::List(rows)] = &answer[..] else {
            return out.fail(WRONG);
        };
        for row in rows.iter() {
            if self.take_row(row, &item, out).is_none() {
                out.fail(WRONG);
            }
        }
        if let (true, Value::Int(at)) = (self.leads, watermark) {
            out.watermark(*at, item.ingest);
        }
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("keys", self.latest.len() as u64)]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.latest]
    }
}
