//! `collect`: gathers events in a list. All of them are its parents.

use serde::{Deserialize, Serialize};

use super::tick::json;
use super::{Behavior, Outcome, Tick, keeps};
use crate::expr::document::BYTES_MAX;
use crate::operator::Item;
use crate::value::Value;

const FLUSH: usize = 1;
const OUT: usize = 0;
const COUNT: usize = 1;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Collect {
    count: usize,
    /// How long the first event of a list may wait, ns.
    wait: Option<i64>,
    /// Whether the values are arrays, and the result is their bytes, one after the other.
    #[serde(default)]
    stack: bool,
    #[serde(skip)]
    list: Option<List>,
}

#[derive(Serialize, Deserialize)]
struct List {
    data: Vec<u8>,
    count: usize,
    since: i64,
    causes: Item,
}

impl Behavior for Collect {
    fn run(&mut self, tick: &mut Tick) -> Outcome {
        if tick.port == FLUSH {
            return self.drain(tick);
        }
        let data = match tick.value() {
            Value::Encoded(array, ..) if self.stack => array.to_vec(),
            // The value is checked as a list of one, so that it cannot make the whole list fail later.
            value => json(&Value::List([value].into()))?,
        };
        let causes = tick.causes();
        if self
            .list
            .as_ref()
            .is_some_and(|list| list.data.len() + data.len() > BYTES_MAX)
        {
            self.drain(tick)?;
        }
        let list = if let Some(list) = &mut self.list {
            if self.stack {
                list.data.extend_from_slice(&data);
            } else {
                list.data.pop();
                list.data.push(b',');
                list.data.extend_from_slice(&data[1..]);
            }
            list.causes.also(&causes);
            list
        } else {
            self.list.insert(List {
                data,
                count: 0,
                since: tick.now,
                causes,
            })
        };
        list.count += 1;
        if list.count >= self.count {
            self.drain(tick)
        } else {
            Ok(())
        }
    }

    fn drain(&mut self, tick: &mut Tick) -> Outcome {
        let Some(list) = self.list.take() else {
            return Ok(());
        };
        tick.also(&list.causes);
        let value = if self.stack {
            Value::encoded
        } else {
            Value::Json
        };
        tick.emit(OUT, &value(list.data.into()))?;
        tick.emit(COUNT, &Value::count(list.count))
    }

    fn timed(&self) -> bool {
        self.wait.is_some()
    }

    fn deadline(&self) -> Option<i64> {
        Some(self.list.as_ref()?.since.saturating_add(self.wait?))
    }

    fn on_time(&mut self, tick: &mut Tick) -> Outcome {
        self.drain(tick)?;
        tick.item.mark(crate::registry::DET_PROCESSING_CLOCK);
        Ok(())
    }

    fn set_back(&mut self, by: i64) {
        if let Some(list) = &mut self.list {
            list.since = list.since.saturating_sub(by);
        }
    }

    fn kept(&self) -> usize {
        self.list.as_ref().map_or(0, |list| list.count)
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        vec![("collected", self.kept() as u64)]
    }

    keeps!(list);
}
