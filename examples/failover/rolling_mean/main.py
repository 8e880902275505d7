"""Fail over a rolling mean to another node when its process is killed. Needs: nothing."""

import multiprocessing
import subprocess
import tempfile
from pathlib import Path

import meshfold as mf
from meshfold.mesh import LocalMesh

RULES = Path(__file__).with_name("rules.toml")
readings = mf.route("hub/kiln/celsius", float, retention="1d")
averages = mf.route("line-7/kiln/mean", float, retention="1d")


def serve(name: str) -> None:
    node = mf.Node.open(name, context="kiln")
    node.pipe(readings).window(3, aggregate=mf.mean()).into(averages, name="means", failover=True)
    node.run()


if __name__ == "__main__":
    folder = tempfile.TemporaryDirectory()
    with folder, LocalMesh(Path(folder.name), name="kiln") as mesh, mesh.node("hub") as hub:
        subprocess.run(
            ["meshfold", "rules", "apply", RULES, "--context", "kiln"], check=True, stdout=subprocess.PIPE
        )
        results = hub.stream(averages).blocking()
        for name, values in (("a", [10.0, 20.0]), ("b", [30.0, 40.0])):
            process = multiprocessing.get_context("spawn").Process(target=serve, args=(name,), daemon=True)
            process.start()
            for value in values:
                hub.publish(readings, value).result()
            print(name, "reports", [next(results).value for _ in values], "and is killed")
            process.kill()
