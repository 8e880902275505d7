//! The extension module `meshfold_native`. This is the only crate that depends on Python.

mod actors;
mod alarm;
mod batch_scan;
mod buffer;
mod callbacks;
mod clock;
mod codec;
mod consensus;
mod convert;
mod credit;
mod deadlock;
mod decoder;
mod downstream;
mod edges;
mod envelope;
mod errors;
mod event;
mod event_columns;
mod event_lists;
mod event_time;
mod failures;
mod flat_records;
mod fork;
mod format_level;
mod fresh_context;
mod graph;
mod held;
mod host;
mod incoming;
mod job_table;
mod keys;
mod labels;
mod lazy;
mod lineage;
mod mailbox;
mod many;
mod nodes;
mod noise;
mod observers;
mod placeholders;
mod publish;
mod queue;
mod reading;
mod reading_rows;
mod records;
mod repairs;
mod replay;
mod reports;
mod retained;
mod revisions;
mod route;
mod rows;
mod run;
mod running;
mod saved_state;
mod savepoint;
mod sealing;
mod spans;
mod spare;
mod stage_traits;
mod stamps;
mod stored_frames;
mod stores;
mod tasks;
mod templates;
mod turn;
mod validation;
mod values;
mod versions;
mod waiting;
mod writes;

// `spare.rs` changes an object that has no other references. That is safe only under the interpreter lock.
#[pyo3::pymodule(gil_used = true)]
mod meshfold_native {
    #[pymodule_export]
    use crate::actors::{
        Leases, StepBase, TickBase, between_turns, drain_operator, in_turn, is_closed,
        redrive_operator, unpack_event, wait_for_ticks, wait_idle, wait_room, waiting_in,
    };
    #[pymodule_export]
    use crate::alarm::{Alarm, alarm_of, begin, now_ns, on_timed};
    #[pymodule_export]
    use crate::batch_scan::{
        batch_intervals, batch_keys, batch_order, batch_times, filter_batch, sampled_in_batch,
    };
    #[pymodule_export]
    use crate::buffer::{PayloadDraft, PayloadView};
    #[pymodule_export]
    use crate::codec::{check_json, decode_scalar, encode_scalar};
    #[pymodule_export]
    use crate::consensus::{Raft, RaftReady, crc32c, raft_members};
    #[pymodule_export]
    use crate::credit::{room_for, when_room, window_for};
    #[pymodule_export]
    use crate::deadlock::{task_goes_on, task_waits, thread_flows};
    #[pymodule_export]
    use crate::decoder::{Decoder, DecoderBudget};
    #[pymodule_export]
    use crate::downstream::{is_busy, keep_arrivals, notes_downstream, queue_levels, running_turn};
    #[pymodule_export]
    use crate::edges::{
        attach_forward, attach_observer, attach_queue, detach, edges, notes, set_note,
    };
    #[pymodule_export]
    use crate::event::Event;
    #[pymodule_export]
    use crate::event_columns::{envelope_columns, field_columns, widest_event};
    #[pymodule_export]
    use crate::event_lists::{
        batch_events, clear_recomputed, expression_keys, guard_batch, join_batches, mark_unproven,
        pack_events, push_events, slice_batch, split_by_key, unpack_events, with_payload,
        with_time,
    };
    #[pymodule_export]
    use crate::event_time::{
        accept_gaps, end_input, end_report, events_report, install_announcer, limit_report,
        preload_table, producer_faults, progress_interval, push_live_loss, push_progress,
        push_rebuild_gap, set_batch_origins, set_rebuilt_since, set_replay_time, set_storage_time,
        shed_state, take_gaps, take_given_times, take_progress, waiting_origins, wants_progress,
    };
    #[pymodule_export]
    use crate::repairs::{
        StageReach, begin_batch_run, correct_table, cut_windows, expect_findings, final_times,
        findings_of, inherit_key_writers, observed_items, regrouped_keys, result_origins,
        set_repaired_outputs, take_batch_failures, take_findings, take_invalid, withhold_times,
    };
    #[pymodule_export]
    use crate::reports::{
        Gap, Report, event_gap, gap_sources, has_stopped, replayed_since, report_gaps,
    };
    #[pymodule_export]
    use crate::stamps::order_batch_times;
    #[pymodule_export]
    const STORE_PRODUCER: [u8; 8] = meshfold_core::origin::STORE;
    #[pymodule_export]
    const ANY_PRODUCER: [u8; 8] = meshfold_core::origin::ANY_PRODUCER;
    #[pymodule_export]
    const ROUTE_WRITERS: usize = meshfold_core::operator::ROUTE_WRITERS;
    #[pymodule_export]
    use crate::failures::{failure_rows, note_failure};
    #[pymodule_export]
    use crate::fork::{end_in_child, forked};
    #[pymodule_export]
    use crate::format_level::{format_level_of, set_format_level};
    #[pymodule_export]
    use crate::graph::GraphBase;
    #[pymodule_export]
    use crate::incoming::{
        Incoming, expect_seq, forget_producer, producers, push_batch, push_waiting, unpack_batch,
    };
    #[pymodule_export]
    use crate::job_table::JobTable;
    #[pymodule_export]
    use crate::keys::{describe_key, hash_slot, split_key};
    #[pymodule_export]
    const HASH_SLOTS: usize = crate::keys::HASH_SLOTS;
    #[pymodule_export]
    use crate::labels::check_labels;
    #[pymodule_export]
    use crate::lazy::{PayloadPending, forwarded_reference, publish_reference, set_fetcher};
    #[pymodule_export]
    use crate::lineage::{inherited_from, parent_ranges, set_intermediate};
    #[pymodule_export]
    use crate::mailbox::{MailboxBase, attach_mailbox, credit_rows, mailbox_of};
    #[pymodule_export]
    use crate::many::publish_all;
    #[pymodule_export]
    use crate::nodes::{install_operator, keep_transcript, operators, run_timers, transcript};
    #[pymodule_export]
    use crate::noise::{NoiseHandshake, NoiseSession};
    #[pymodule_export]
    use crate::observers::refuse_coroutine;
    #[pymodule_export]
    use crate::placeholders::placeholder_device;
    #[pymodule_export]
    use crate::queue::{Batch, Queue};
    #[pymodule_export]
    use crate::reading::{
        bound_taints, declare, find_event, kept, known_routes, published, redact, route_of,
        taint_bound, wall_ns,
    };
    #[pymodule_export]
    use crate::reading_rows::{ReadingRows, encode_reading, value_digest};
    #[pymodule_export]
    use crate::records::RecordCodec;
    #[pymodule_export]
    use crate::replay::{
        finalize_batch, first_partial, hold_back_batch, renumber_batch, runs_since, taint_batch,
    };
    #[pymodule_export]
    use crate::retained::{
        keys_evicted, newest, newest_in_batch, pack_newest, retain, retention_of, unpack_retained,
    };
    #[pymodule_export]
    use crate::revisions::{
        as_first_versions, batch_corrections, correction_indices, offer_corrections,
        publish_revisions, publish_withdrawal, without_revisions,
    };
    #[pymodule_export]
    use crate::route::RouteBase;
    #[pymodule_export]
    use crate::rows::{
        CreditRow, EdgeCounters, EdgeInfo, InputInfo, OperatorInfo, OutputInfo, ProducerInfo,
        StageInfo, StageTraits,
    };
    #[pymodule_export]
    use crate::running::{
        begin_tail, copy_keys, cut_running, end_tail, feed_tail, has_mixed_writers,
        set_repair_edge, taint_running,
    };
    #[pymodule_export]
    use crate::saved_state::{
        load_operator, rewrite_operator, route_index, save_operator, settle_operator,
    };
    #[pymodule_export]
    use crate::savepoint::{
        begin_step, end_step, fail_step, has_busy_operator, has_paused_stage, has_results,
        isolate_tick, step_progress, supervise, take_result,
    };
    #[pymodule_export]
    use crate::sealing::{EventFrame, RouteSeal, SectionKey, SigningKey, VerifyingKey};
    #[pymodule_export]
    use crate::spans::{
        event_span, trace_bridge, trace_bridging, trace_counts, trace_event, trace_ignored,
        trace_start, trace_stop, trace_take,
    };
    #[pymodule_export]
    use crate::stage_traits::stage_traits;
    #[pymodule_export]
    use crate::stored_frames::{OpenedFrames, WriterKeys, link_to, verify_frame};
    #[pymodule_export]
    use crate::stores::{EventLogBase, KeyspaceBase, derive_all, pack_event, restore};
    #[pymodule_export]
    use crate::templates::settle_template;
    #[pymodule_export]
    use crate::validation::{invalid_events, invalid_payloads};

    #[pymodule_export]
    use crate::tasks::{this_thread, work_for};
    #[pymodule_export]
    use crate::values::{plain_scalar, with_view};
    #[pymodule_export]
    use crate::versions::forget_routes;
    #[pymodule_export]
    use crate::writes::{
        checkpoint_rows, end_route, frozen, live_until, lives, own, publish_owned,
    };

    /// See `meshfold_core::event`.
    #[pymodule_export]
    const NAMELESS: &[u8] = &meshfold_core::event::NAMELESS;
    #[pymodule_export]
    const JOINED_AHEAD_NS: i64 = crate::stored_frames::JOINED_AHEAD_NS;
    #[pymodule_export]
    const JOINED_FRAMES_MAX: usize = crate::stored_frames::JOINED_FRAMES_MAX;
    #[pymodule_export]
    const VERSION: &str = env!("CARGO_PKG_VERSION");
    #[pymodule_export]
    const OPT_LEVEL: &str = env!("MESHFOLD_OPT_LEVEL");

    #[pymodule_init]
    fn init(module: &pyo3::Bound<'_, pyo3::types::PyModule>) -> pyo3::PyResult<()> {
        crate::actors::define_done(module.py())
    }
}
