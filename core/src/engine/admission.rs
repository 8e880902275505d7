//! Decides which items and progress of a run enter a stage.

use crate::chunk::{Batch, Mark};
use crate::node::{self, Hop};
use crate::operator::Out;
use crate::operator::traits::Flow;

/// Return what enters a stage of the batches of a port.
pub(super) fn admitted(
    stage: &mut node::Stage,
    port: usize,
    mut batches: Vec<Batch>,
    out: &mut Out,
) -> Vec<Batch> {
    stage.received += batches.iter().map(Batch::len).sum::<usize>() as u64;
    let has_gaps = |batch: &Batch| match batch {
        Batch::Chunk(chunk) => stage.gap_behind(&chunk.common).is_some(),
        Batch::Items(items) => items
            .iter()
            .any(|(_, item)| stage.gap_behind(item).is_some()),
        Batch::Mark(_) => false,
    };
    if stage.wants_gaps && batches.iter().any(has_gaps) {
        for batch in std::mem::take(&mut batches) {
            if !has_gaps(&batch) {
                batches.push(batch);
                continue;
            }
            for (row, item) in batch.into_items() {
                let gap = stage.gap_behind(&item);
                batches.push(Batch::Items(vec![(row, item)]));
                batches.extend(gap.map(|progress| Batch::Mark(Mark { row, progress })));
            }
        }
    }
    batches.retain_mut(|batch| {
        if let Batch::Chunk(chunk) = batch
            && chunk.keys.is_some()
            && matches!(
                stage.traits.flow,
                Flow::Merge | Flow::Combine | Flow::Retime
            )
        {
            *batch = Batch::Items(chunk.items());
        }
        match batch {
            Batch::Chunk(chunk) => stage.admits(&mut chunk.common, out),
            Batch::Items(items) => {
                items.retain_mut(|(_, item)| stage.admits(item, out));
                true
            }
            Batch::Mark(mark) => stage.hop(port, &mut mark.progress, out) != Hop::Stop,
        }
    });
    match &mut stage.progress_tracker {
        Some(tracker) if port == 0 => tracker.marked(batches),
        _ => batches,
    }
}
