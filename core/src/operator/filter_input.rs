//! `with_key` before a callback that filters by a state for each key, such as `deadband`.
//!
//! It gives the callback `[key, value, resumes]`. `resumes` is true for the first item of a key after an outage.

use super::keyed::{Keyed, keys_default};
use super::outages::Outages;
use super::traits::{Drops, Flow, GapEffect, Keeps, Traits, Values};
use super::user_state::{WithKey, value_of};
use super::watermark::WAIT_MAX;
use super::{Chunk, Column, Item, Operator, Out, Ran, Table};
use crate::gap::Scope;
use crate::origin::WriterId;
use crate::outage::Outage;
use crate::value::Value;

struct FilterInput {
    outages: Outages,
    /// For each key, the time of its last item that has followed an outage.
    resumed: Keyed<i64>,
}

pub(super) fn build() -> Box<dyn Operator> {
    Box::new(FilterInput {
        outages: Outages::default(),
        resumed: Keyed::new(keys_default()),
    })
}

impl Operator for FilterInput {
    fn traits(&self) -> Traits {
        let gaps = GapEffect::Lasting { is_keyed: true };
        Traits {
            added_tables: 2,
            drops: Drops::Never,
            ..Traits::new(Keeps::Previous, Flow::Pass, gaps, Values::Other)
        }
    }

    fn on_outage(&mut self, writer: WriterId, outage: &Outage) {
        if self.outages.set(writer, outage) {
            let long_ago = outage.gap.since.saturating_sub(WAIT_MAX);
            let old = |own| if own == writer { long_ago } else { i64::MIN };
            // The end of an outage comes with the value that ends it, so giving up the oldest ones changes no result.
            self.outages.sweep(|own, scope| match scope {
                Scope::Key(key) => self.resumed.get(key).map_or(old(own), |it| it.state),
                _ => old(own),
            });
        }
    }

    fn on_item(&mut self, _port: usize, mut item: Item, out: &mut Out) {
        let last = self.resumed.get(&item.key).map_or(i64::MIN, |it| it.state);
        let resumes = (self.outages.find(&item.key, item.origin.writers(), last))
            .any(|outage| (last..item.time).contains(&outage.stale_until.min(outage.gap.until)));
        if resumes {
            self.resumed.touch(&item.key).state = item.time;
        }
        let value = std::mem::take(&mut item.value);
        let row = [value_of(item.key.clone()), value, Value::Bool(resumes)];
        out.emit(item.with(Value::List(row.into())));
    }

    fn on_chunk(&mut self, port: usize, chunk: Chunk, out: &mut Out) -> Ran {
        if !self.outages.is_empty() {
            return Ran::Alone(chunk.len(), chunk);
        }
        let mut ran = WithKey.on_chunk(port, chunk, out);
        if let Ran::Done(chunk) = &mut ran
            && let Column::Zip(columns) = &mut chunk.values
        {
            columns.push(Column::Same(Value::Bool(false)));
        }
        ran
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![self.outages.table(), &mut self.resumed]
    }
}
