"""Gateway files with default options, beside Telegraf if that is on the PATH.

The gateway, the voter and the NATS server are measured. Telegraf neither encrypts nor keeps a copy on disk.
"""

import json
import shutil
import subprocess
import sys
import time
from string import Template

from benchmarks.workloads.bench import Bench, Comparison, Role, Usage
from benchmarks.workloads.gateways.files import MESHFOLD, SITE_RULES, TAGS, TELEGRAF, tags_csv
from benchmarks.workloads.gateways.plant import Plant

__all__ = ("measure_disk", "measure_modbus", "measure_mqtt", "measure_traffic")

_RUN = "-m meshfold network run gateway.toml --node gateway"
_OURS = [sys.executable, *_RUN.split()]
_THEIRS = ["telegraf", "--quiet", "--config=gateway.toml"]


def _run(name: str, hertz: int, warm_s: int, seconds: int, *, is_ours: bool) -> Usage:
    protocol = "mqtt" if name == "mqtt" else "modbus"
    has_database = not name.endswith("means")
    with Bench() as bench:
        plant = Role(Plant)
        bench.callback(plant.kill)
        bench.callback(plant.call, "stop")
        text = Template((MESHFOLD if is_ours else TELEGRAF)[name]).substitute(
            device=plant.call(f"start_{protocol}"), database=has_database and plant.call("start_database")
        )
        (bench.folder / "gateway.toml").write_text(text)
        (bench.folder / "tags.csv").write_text(tags_csv(TAGS))
        if is_ours:
            bench.mesh()
        ours = [*_OURS, f"--context={bench.folder}/mesh/context.json"]
        bench.program("gateway", ours if is_ours else _THEIRS)
        plant.call(f"run_{protocol}", hertz, warm_s)
        with bench.measuring(f"{name}-{hertz}-{'meshfold' if is_ours else 'telegraf'}") as usage:
            plant.call(f"run_{protocol}", hertz, seconds)
        if has_database:
            plant.call("wait_for_rows")
    return usage


def _compare_cpu(case: str, name: str, hertz: int, *, quick: bool) -> list[Comparison]:
    warm_s, seconds = (1, 1) if quick else (10, 15)
    events = hertz * seconds
    usage = _run(name, hertz, warm_s, seconds, is_ours=True)
    has_peer = shutil.which("telegraf")
    theirs = _run(name, hertz, warm_s, seconds, is_ours=False).us_each(events) if has_peer else 0.0
    gateway_us = usage.processor_s["gateway"] / events * 1e6
    written_gb = usage.per_day(usage.written_bytes["gateway"]) / 1e9
    return [
        Comparison(f"{case}: gateway's CPU", "µs/event", gateway_us, "Telegraf", theirs),
        Comparison("the same with broker and voter", "µs/event", usage.us_each(events), "Telegraf", theirs),
        Comparison("the same: gateway's disk", "GB/day", written_gb),
    ]


def measure_modbus(*, quick: bool) -> list[Comparison]:
    """Poll 1,000 tags each second, and write them to PostgreSQL."""
    return _compare_cpu("1,000 Modbus tags to PostgreSQL", "modbus", TAGS, quick=quick)


def measure_mqtt(*, quick: bool) -> list[Comparison]:
    """Write records of eight fields from MQTT to PostgreSQL."""
    return [
        row
        for hertz in (1000, 10)
        for row in _compare_cpu(f"MQTT to PostgreSQL, {hertz:,}/s", "mqtt", hertz, quick=quick)
    ]


def measure_disk(*, quick: bool) -> list[Comparison]:
    """Run the gateway of the README with 1,000 tags, for the five minutes of one Parquet file."""
    warm_s, seconds = (1, 2) if quick else (60, 300)
    rows: list[Comparison] = []
    for name, case in (
        ("means", "1,000 Modbus tags, means, Parquet: gateway's disk"),
        ("local-means", "the same with local readings"),
    ):
        usage = _run(name, TAGS, warm_s, seconds, is_ours=True)
        rows.append(Comparison(case, "GB/day", usage.per_day(usage.written_bytes["gateway"]) / 1e9))
    return rows


def _daily_mb(warm_s: int, seconds: int, *, is_ours: bool) -> float:
    with Bench() as bench:
        plant = Role(Plant)
        bench.callback(plant.kill)
        bench.callback(plant.call, "stop")
        text = Template((MESHFOLD if is_ours else TELEGRAF)["site"]).substitute(
            device=plant.call("start_modbus"), broker=is_ours or bench.plain_broker()
        )
        (bench.folder / "gateway.toml").write_text(text)
        (bench.folder / "tags.csv").write_text(tags_csv(4))
        if is_ours:
            bench.mesh()
            (bench.folder / "rules.toml").write_text(SITE_RULES)
            _command(bench, "rules apply rules.toml")
            (bench.folder / "token").write_text(
                json.loads(_command(bench, "node invite gateway --json"))["token"]
            )
            _command(bench, "node join --token-file token --state-dir site")
        bench.program("gateway", [*_OURS, "--context=site/context.json"] if is_ours else _THEIRS)
        plant.call("run_modbus", 2, warm_s)
        with bench.measuring(f"site-{'meshfold' if is_ours else 'telegraf'}") as usage:
            time.sleep(seconds)
        if is_ours and seconds >= 60:
            _command(
                bench,
                f"route export gateway/line-7/means means.jsonl --context={bench.folder}/mesh/context.json",
            )
            assert len((bench.folder / "means.jsonl").read_text().splitlines()) >= 4 * (seconds // 60)
    return usage.per_day(usage.client_bytes["gateway"]) / 1e6


def _command(bench: Bench, line: str) -> bytes:
    return subprocess.check_output([sys.executable, "-m", "meshfold", *line.split()], cwd=bench.folder)


def measure_traffic(*, quick: bool) -> list[Comparison]:
    """Read four tags every two seconds, and send their means once a minute.

    It counts the TCP payload in both directions, for the ten minutes after which a node renews its keys.
    """
    warm_s, seconds = (1, 1) if quick else (130, 600)
    row = Comparison(
        "4 tags, means, offline_max: gateway's traffic", "MB/day", _daily_mb(warm_s, seconds, is_ours=True)
    )
    if not shutil.which("telegraf"):
        return [row]
    return [row._replace(peer="Telegraf", theirs=_daily_mb(warm_s, seconds, is_ours=False))]
