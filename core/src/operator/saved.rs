//! The saved state of a stage. It consists of *layers*, each with what has changed since the layer before it. So the
//! cost of saving follows the change, not the state.
//!
//! In a *round*, consecutive layers also rewrite the rows that have not changed. Once it is finished, the layers before
//! it are not needed. A layer says where the round continues, so another process can finish it.
//!
//! A layer has the stage's own bytes (`Operator::save`), of which only the last count, and a part for each `Table`.
//! A further part has its `InputGaps`, if there are any. `Traits::added_tables` follow that part, which may then be empty.
//! Each layer begins with its length, so layers are joined by appending their bytes.

use super::input_gaps::InputGaps;
use super::{BuildError, Operator};
use crate::event::Tag;
use crate::format_level::FormatLevel;

/// How much of a state to save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Everything.
    Whole,
    /// What has changed since the state was last settled.
    Changes,
}

/// The part of a round that the next layers rewrite.
#[derive(Clone, Copy, Debug)]
pub struct Rewrite {
    /// Whether a round begins with them.
    pub begins: bool,
    /// How many more bytes may be rewritten. The last row may exceed that.
    pub budget: usize,
    /// Becomes false if a table has rows left.
    pub is_finished: bool,
}

/// A part of a state that can be large, and knows what has changed in it.
pub trait Table {
    /// Return its part of a layer.
    fn save(&self, extent: Extent, level: FormatLevel) -> Result<Vec<u8>, BuildError>;

    /// Replace the content by that of some layers, oldest first. Everything then counts as changed.
    fn load(&mut self, layers: &[&[u8]]) -> Result<(), BuildError>;

    /// Add the next rows of the round to the changes.
    fn rewrite(&mut self, rewrite: &mut Rewrite);

    /// Note that the content is saved, so that later changes are counted from here. Returns the bytes of all rows.
    fn settle(&mut self) -> usize;

    /// Begin to record changes, so that they can be undone. Do not save or settle before they end.
    fn savepoint(&mut self);

    /// Keep the changes since the savepoint, and end it.
    fn release(&mut self);

    /// Undo the changes since the savepoint, and end it.
    fn roll_back(&mut self);
}

/// Return a layer of a stage, and its bytes outside of tables. It is empty if the whole state is asked for, and the
/// stage has none.
pub(crate) fn save_layer(
    operator: &mut dyn Operator,
    gaps: &InputGaps,
    producer: Tag,
    extent: Extent,
    level: FormatLevel,
) -> Result<(Vec<u8>, usize), BuildError> {
    let (own, gaps) = (operator.save(level)?, gaps.save()?);
    let own_bytes = own.len() + gaps.as_ref().map_or(0, Vec::len);
    let mut parts = vec![own];
    for table in operator.tables() {
        parts.push(table.save(extent, level)?);
    }
    let traits = operator.traits();
    let mut added = parts.split_off(parts.len() - traits.added_tables);
    if level < FormatLevel::CORRECTIONS {
        added.truncate(traits.added_tables - traits.level_5_tables);
    }
    parts.extend(gaps.or((!added.is_empty()).then(Vec::new)));
    parts.extend(added);
    if extent == Extent::Whole && parts.iter().all(Vec::is_empty) {
        return Ok((Vec::new(), 0));
    }
    let size = producer.len() + parts.iter().map(|part| 4 + part.len()).sum::<usize>();
    let mut layer = Vec::with_capacity(4 + size);
    layer.extend_from_slice(&length(size)?);
    layer.extend_from_slice(&producer);
    for part in parts {
        layer.extend_from_slice(&length(part.len())?);
        layer.extend_from_slice(&part);
    }
    Ok((layer, own_bytes))
}

/// Restore a stage from its layers. Each piece of `state` has any number of them. The events of the graph that has saved
/// them now belong to `producer`.
pub(crate) fn load_layers(
    operator: &mut dyn Operator,
    gaps: &mut InputGaps,
    producer: Tag,
    state: &[&[u8]],
) -> Result<(), BuildError> {
    let mut tables = vec![Vec::new(); operator.tables().len()];
    let added_tables = operator.traits().added_tables;
    let (mut last, mut last_gaps) = (None, None);
    let pieces = state.iter().map(|piece| split(piece));
    for layer in pieces.collect::<Result<Vec<_>, _>>()?.concat() {
        let (from, rest) = layer.split_first_chunk().ok_or_else(invalid)?;
        let parts = split(rest)?;
        let (own, parts) = parts.split_first().ok_or_else(invalid)?;
        let required = tables.len() - added_tables;
        let (parts, rest) = parts.split_at_checked(required).ok_or_else(invalid)?;
        last_gaps = rest.first().copied().filter(|part| !part.is_empty());
        let added = rest.get(1..).unwrap_or_default();
        if added.len() > added_tables {
            return Err(invalid());
        }
        for (table, part) in tables.iter_mut().zip(parts.iter().chain(added)) {
            table.push(*part);
        }
        last = Some((*from, *own));
    }
    gaps.load(last_gaps)?;
    let Some((from, own)) = last.filter(|(_, own)| !own.is_empty() || !tables.is_empty()) else {
        return Ok(());
    };
    for (table, layers) in operator.tables().into_iter().zip(&tables) {
        if !layers.is_empty() {
            table.load(layers)?;
        }
    }
    operator.load(own)?;
    operator.adopt(from, producer);
    Ok(())
}

fn length(size: usize) -> Result<[u8; 4], BuildError> {
    let size = u32::try_from(size).map_err(|_| BuildError("it has more than 4 GiB".into()))?;
    Ok(size.to_be_bytes())
}

/// Return the pieces of bytes in which each piece follows its length.
fn split(mut data: &[u8]) -> Result<Vec<&[u8]>, BuildError> {
    let mut pieces = Vec::new();
    while !data.is_empty() {
        let (size, rest) = data.split_first_chunk().ok_or_else(invalid)?;
        let size = u32::from_be_bytes(*size) as usize;
        let (piece, rest) = rest.split_at_checked(size).ok_or_else(invalid)?;
        pieces.push(piece);
        data = rest;
    }
    Ok(pieces)
}

fn invalid() -> BuildError {
    BuildError("the saved state is not valid: its layers do not fit this stage".into())
}
