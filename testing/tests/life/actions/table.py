"""The table of all actions: the things that can happen to the plant."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from random import Random
from typing import Final

from testing.tests.life.actions import (
    billing,
    clean_stops,
    consumers,
    faults,
    handlers,
    members,
    outages,
    rollout,
    slow_connection,
    versions,
    years,
)
from testing.tests.life.model.history import (
    ALARMS,
    AT_GATEWAY,
    FILE,
    QUEUE,
    SINKS,
    SITE,
    SUMMARIES,
    TABLE,
    TOTALS,
)
from testing.tests.life.plant import Plant
from testing.tests.life.world import CONTROL, MOVABLE, Layout, Release, only


@dataclass(frozen=True)
class Action:
    """:param run: does it, and undoes what would last"""

    run: Callable[[Plant, Random], Awaitable[None]]
    #: how often it is drawn, compared with the others. With 0 it runs only if it is named
    weight: float = 1.0
    #: whether it needs a plant that works, so that no other action may overlap it
    alone: bool = False
    #: the parts that the plant must have
    needs: tuple[str, ...] = ()
    needs_one_of: tuple[str, ...] = ()
    needs_voters: bool = False
    #: a plant of its own, if it needs other settings or too much time for the whole one.
    #: Nothing else happens in such a life
    layout: Layout | None = None

    @property
    def name(self) -> str:
        return self.run.__name__


_PREFETCHING: Final = only(QUEUE, release=Release(prefetch=256))
_SHORT_STORE: Final = only(TABLE, SUMMARIES, release=Release(retention_events=20))
_COUNTING: Final = replace(only(SUMMARIES, workers=2, release=Release(has_counts=True)), gateways=2)
#: A longer grace period gives longer logins, so that months pass in fewer steps.
_FOR_MONTHS: Final = only(TABLE, grace="7d")
_WITHOUT_GATEWAYS: Final = replace(only(grace="30d"), gateways=0)
_WITH_VOTERS_AND_CONSUMERS: Final = replace(only(TABLE, SUMMARIES, grace="7d"), voters=3)

_TABLE: Final = (
    # Faults
    Action(faults.cut, 3),
    Action(faults.cut_one_way, 2),
    Action(faults.cut_most_voters, needs_voters=True),
    Action(faults.cut_between_sites, needs=(SITE,)),
    Action(faults.kill_link, 0.5, needs=(SITE,)),
    Action(faults.delay, 2),
    Action(faults.bandwidth, 2),
    Action(faults.kill, 4),
    Action(faults.restart, 2),
    Action(faults.power_failure, 0.5),
    Action(faults.pause, 3),
    Action(faults.fill_disk, 2),
    Action(faults.set_clock, 2),
    Action(faults.restart_broker),
    Action(faults.wipe_broker),
    Action(faults.wipe_broker_without_gateway, 0.3, alone=True),
    Action(faults.boot_without_network, 0.3, alone=True),
    Action(faults.start_without_broker, 0.3, alone=True),
    Action(outages.gateway_restarts_offline, 3, needs_one_of=AT_GATEWAY),
    Action(outages.line_pc_restarts_offline, needs=(FILE,)),
    Action(outages.power_cut, 5),
    Action(outages.broker_loses_its_end, 2),
    # Consumers of any kind
    Action(consumers.consumer_raises, 14, needs_one_of=consumers.FAILING),
    Action(consumers.window_function_raises, 2, needs=(SUMMARIES,)),
    Action(consumers.killed_after_a_result, 3, needs_one_of=consumers.PIPELINES),
    Action(consumers.sink_loses_its_peer, 2, needs_one_of=SINKS),
    Action(consumers.consumer_seeks_backward, 5, needs_one_of=consumers.SEEKABLE),
    Action(consumers.pipeline_rewinds_to_a_time, 4, needs_one_of=consumers.REWINDABLE),
    Action(consumers.consumer_is_added, 2),
    Action(consumers.failover_is_added_or_removed, 8, needs_one_of=MOVABLE),
    # Handlers, backlogs and bad events
    Action(handlers.handler_raises, needs=(TABLE,)),
    Action(handlers.handler_raises_until_restart, needs=(TABLE,)),
    Action(handlers.handler_hangs, alone=True, needs=(TABLE,)),
    Action(handlers.handler_is_slow, needs=(TABLE,)),
    Action(clean_stops.handlers_publish_during_clean_stops, 4, layout=only(TABLE)),
    Action(handlers.function_is_slow, needs=(SUMMARIES,)),
    Action(handlers.dead_letters_fill_up, 4, layout=only(SUMMARIES)),
    Action(handlers.consumer_is_slow_to_start, 0.5, layout=only(SUMMARIES)),
    Action(handlers.jobs_fail, alone=True, needs=(QUEUE,)),
    Action(handlers.jobs_fail_unnoticed, 0.5, alone=True, needs=(QUEUE,)),
    Action(handlers.job_waits_for_its_backoff, 0.5, layout=only(QUEUE, release=Release(backoff_s=20))),
    Action(handlers.long_job, 0.5, layout=only(QUEUE)),
    Action(handlers.slow_jobs_are_prefetched, 0.5, layout=_PREFETCHING),
    Action(handlers.worker_restarts_with_prefetched_jobs, 0.5, layout=_PREFETCHING),
    Action(handlers.backlog),
    Action(handlers.backlog_for_a_slow_function, 0.5, layout=only(SUMMARIES)),
    Action(
        handlers.backlog_of_large_results, 0.5, layout=only(SUMMARIES, release=Release(label_bytes=10_000))
    ),
    Action(slow_connection.backlog_over_a_slow_connection, 7, layout=only(TABLE)),
    Action(handlers.large_event, 0.5),
    Action(handlers.event_too_large_for_a_job, 0.5, layout=only(TABLE, QUEUE)),
    Action(handlers.event_too_large_for_a_state, 0.5, layout=only(SUMMARIES)),
    Action(handlers.foreign_event, 0.5, alone=True),
    Action(
        handlers.second_producer_keeps_less, 0.5, layout=only(TABLE, release=Release(retention="forever"))
    ),
    Action(handlers.events_expire, 0.5, layout=_SHORT_STORE),
    Action(handlers.events_of_a_new_run_expire, 0.5, layout=_SHORT_STORE),
    Action(handlers.gateway_uploads_late, 0.5, layout=_COUNTING),
    Action(handlers.new_limit, needs=(SUMMARIES,)),
    Action(handlers.producer_restarts_often),
    Action(handlers.producer_restarts_for_ever, 0.5, layout=only(TABLE)),
    Action(billing.meters_are_billed_despite_incidents, 12, layout=_WITHOUT_GATEWAYS),
    # Versions
    Action(versions.new_version, needs=(SUMMARIES,)),
    Action(versions.rollback, needs=(SUMMARIES,)),
    Action(versions.two_versions_side_by_side, needs=(SUMMARIES,)),
    Action(
        versions.rollback_of_a_new_output,
        0.5,
        layout=only(SUMMARIES, ALARMS, release=Release(has_alarms=True)),
    ),
    Action(versions.gateway_file_is_edited, needs=(FILE,)),
    Action(rollout.revisions_are_rolled_out, 6, layout=only(TABLE)),
    Action(rollout.gateway_is_replaced, 2, layout=only(TABLE)),
    Action(versions.new_input, 0.5, alone=True, needs=(TOTALS,)),
    Action(versions.new_partition_key, 0.5, alone=True, needs=(TOTALS,)),
    Action(versions.new_field, alone=True),
    Action(versions.new_field_worker_by_worker, 0.5, layout=only(TABLE, QUEUE, workers=2)),
    Action(versions.new_field_at_a_producer_first, 0.5, layout=only(TABLE)),
    Action(versions.new_unit, 0.5, layout=only(TABLE, SUMMARIES, TOTALS)),
    Action(versions.new_unit_while_jobs_wait, 0.5, layout=only(QUEUE)),
    # Members and keys
    Action(members.rotate_keys, 2),
    Action(members.rotate_keys_while_a_reader_is_offline, 0.5, layout=only(TABLE)),
    Action(members.retire_a_node_while_workers_are_offline, 0.5, layout=only(QUEUE)),
    Action(members.gateway_joins, 0.5, alone=True),
    Action(members.gateway_is_retired, 0.5, alone=True),
    Action(members.reader_is_retired, 0.5, alone=True),
    Action(members.leader_loses_its_permission, 0.5, alone=True, needs=(CONTROL,)),
    Action(members.site_is_taken_out_of_the_rules, 0.5, layout=only(TABLE, SITE)),
    Action(members.site_loses_its_route, 0.5, layout=only(TABLE, SITE)),
    Action(members.restore_a_fresh_image, 0.5),
    Action(members.restore_an_old_image, 0.5, layout=only(TABLE)),
    Action(members.clone_is_refused, 0.5, layout=only(TABLE)),
    # Time
    Action(years.hours_pass, 0.5, alone=True),
    Action(years.days_pass, 0.3, layout=only(TABLE, SUMMARIES, grace="2d")),
    Action(years.a_month_passes, 0.3, layout=_FOR_MONTHS),
    Action(years.months_pass_with_an_operator, 0.3, layout=_FOR_MONTHS),
    Action(years.months_pass_unattended, 0.3, layout=_FOR_MONTHS),
    Action(years.three_years_pass, 0, layout=_FOR_MONTHS),
    Action(years.three_years_pass_with_voters_and_consumers, 0, layout=_WITH_VOTERS_AND_CONSUMERS),
    Action(years.weekend_off, 0.3, layout=only(TABLE)),
    Action(years.weekend_paused, 0.3, layout=only(TABLE)),
    Action(years.boot_in_1970, 0.3, layout=only(TABLE)),
    Action(years.long_outage, 0.3, layout=only(TABLE)),
    Action(years.outage_after_a_weekend_off, 0.3, layout=only(TABLE)),
    Action(years.sleep_for_half_a_year, 0.3, layout=only(TABLE)),
    Action(years.sleep_for_half_a_year_later, 0.3, layout=only(TABLE)),
)
ACTIONS: Final = {action.name: action for action in _TABLE}
