"""Raise an alarm on the power in an audio frequency band, and fail over when the gateway is killed.

Needs: the extra `signal`, and a WAV file as the argument, or Debian's `pocketsphinx-testdata`.
"""

import multiprocessing
import subprocess
import sys
import tempfile
from pathlib import Path

from gateway import loud, powers, serve, sound, watch

import meshfold as mf
from meshfold.actors import Network, template
from meshfold.library import Signal
from meshfold.mesh import LocalMesh

RULES = Path(__file__).with_name("rules.toml")
RECORDING = "/usr/share/pocketsphinx/test/data/cards/005.wav"


def read(path: Path) -> list[Signal]:
    with mf.Graph() as graph, Network(graph, "file") as net:
        blocks: list[Signal] = []
        net.add("wav", template("signal.decode_wav", size=4000))
        graph.observe(net.route("wav.out"), lambda event: blocks.append(event.value))
        net.publish("wav.in", path.read_bytes())
        net.start()
        net.drain()
    return blocks


def main(path: Path, folder: Path) -> None:
    blocks = read(path)
    halves = {"a": blocks[: len(blocks) // 2], "b": blocks[len(blocks) // 2 :]}
    with mf.Graph() as alone, LocalMesh(folder, name="hall") as mesh, mesh.node("hub") as hub:
        subprocess.check_output(["meshfold", "rules", "apply", RULES, "--context", "hall"])
        # A graph that never fails shows what the gateways should report.
        watch(alone)
        expected = {output: alone.stream(output) for output in (powers, loud)}
        results = {output: hub.stream(output).blocking(timeout=30) for output in (powers, loud)}
        for name, half in halves.items():
            gateway = multiprocessing.get_context("spawn").Process(target=serve, args=(name,), daemon=True)
            gateway.start()
            for block in half:
                alone.publish(sound, block)
                hub.publish(sound, block).result()
            same = [next(results[powers]).value == own.value for own in expected[powers].blocking(timeout=0)]
            alarms = [next(results[loud]).value for _ in expected[loud].blocking(timeout=0)]
            print(
                f"{name} reports {sum(same)} of {len(same)} powers as without a failure,"
                f" the alarms {alarms}, and is killed"
            )
            gateway.kill()


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        main(Path(sys.argv[1] if len(sys.argv) > 1 else RECORDING), Path(temporary))
