//! `union`: the stage at which further routes enter a pipeline. All use its one port, and their items keep their origins.

use super::traits::{Traits, Values};
use super::{Chunk, Item, Operator, Out, Ran};

pub(super) struct Union;

impl Operator for Union {
    fn traits(&self) -> Traits {
        Traits::stateless(Values::Merged)
    }

    fn on_item(&mut self, _port: usize, item: Item, out: &mut Out) {
        out.emit(item);
    }

    fn on_chunk(&mut self, _port: usize, chunk: Chunk, _out: &mut Out) -> Ran {
        Ran::Done(chunk)
    }
}
