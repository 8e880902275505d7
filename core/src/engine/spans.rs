//! Connects the spans of events and stages to their causes.
//!
//! A result continues the trace of one input, for a window the one that arrived last, so a corrected total is in
//! the trace of the late reading. A new trace would break at each window, and preferring a sampled input would make
//! the causality depend on telemetry settings.

use std::sync::Arc;

use super::{Engine, Input};
use crate::event::Event;
use crate::item::Item;
use crate::trace::SpanRecord;
use crate::trace_context::{Link, TraceContext};

impl Engine {
    /// Start the span of a sampled event.
    pub(super) fn record(&mut self, event: &Event) {
        if event.sampled && self.tracer.is_on() {
            let mut tracer = std::mem::take(&mut self.tracer);
            tracer.begin(event, |id| Link::of(self.find(*id)?));
            self.tracer = tracer;
        }
    }

    /// Return the context of an event that is published in a trace that it does not start.
    pub(super) fn published_context(
        &mut self,
        input: &Input,
        trace: [u8; 16],
    ) -> Option<Arc<TraceContext>> {
        let (state, parent) = if let Some(outside) = &input.outside {
            (
                input.trace_state.clone(),
                outside.sampled.then_some(outside.span),
            )
        } else {
            let last = input.parents.iter().rev().find_map(|id| self.known(*id));
            let last = last.filter(|parent| parent.trace() == trace)?;
            (
                last.trace_state().cloned(),
                Link::of(&last).map(|link| link.span),
            )
        };
        TraceContext {
            parent,
            ..TraceContext::of_state(state)
        }
        .held()
    }

    /// Return the context of the event that is made from an item.
    #[inline]
    pub(super) fn derived_context(&self, item: &Item, sampled: bool) -> Option<Arc<TraceContext>> {
        let context = item.lineage.context.as_deref();
        if !sampled {
            return context?.in_batch().held();
        }
        let parent = item.link().map(|link| link.span);
        TraceContext {
            parent,
            // A rollback discards the span of this event, so further spans stay below the attempt.
            span: parent.filter(|_| self.is_supervised()),
            ..context.cloned().unwrap_or_default()
        }
        .held()
    }

    /// Return the record of an item at a stage, without an id and times. None if it is not recorded.
    pub fn stage_span(&self, id: u32, stage: usize, item: &Item) -> Option<SpanRecord> {
        let record = self.tracer.of_item(item)?;
        self.at_stage(id, stage, *record)
    }

    /// Record that a stage has failed in the engine, on the item of this record.
    #[cold]
    pub(super) fn record_failed_stage(&mut self, id: u32, stage: usize, record: SpanRecord) {
        if let Some(record) = self.at_stage(id, stage, record) {
            self.tracer.fail_stage(record);
        }
    }

    fn at_stage(&self, id: u32, stage: usize, mut record: SpanRecord) -> Option<SpanRecord> {
        let node = self.nodes.get(&id)?;
        record.operator = Some(node.name.clone());
        record.stage = Some(node.stages.get(stage).map_or("output".into(), |stage| {
            let with: serde_json::Value = serde_json::from_str(&stage.with).unwrap_or_default();
            with["functions"]
                .as_array()
                .map_or(stage.kind.clone(), |functions| {
                    let names: Vec<_> = functions.iter().filter_map(|name| name.as_str()).collect();
                    names.join(", ")
                })
        }));
        Some(record)
    }
}
