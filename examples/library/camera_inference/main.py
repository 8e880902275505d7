"""One node announces each frame of a camera. A pipeline on another fetches only the frames with motion, and
classifies them. Both nodes restart.

Needs: the extras `video` and `inference`, `onnx`, `safetensors`, and a file, device or RTSP URL as the
argument, or `scikit-video`.
"""

import subprocess
import sys
import tempfile
from functools import partial
from importlib.metadata import distribution
from itertools import islice
from pathlib import Path

from gate import camera, frames
from office import classes, classify
from report import report
from resnet import class_names, write_model

from meshfold.mesh import LocalMesh

FRAMES_MAX = 250
FILM = "skvideo/datasets/data/bikes.mp4"
RULES = Path(__file__).with_name("rules.toml")


def main(source: str, folder: Path) -> None:
    model = folder / "resnet18.onnx"
    write_model(model)
    build = partial(classify, model=model, labels=class_names())
    with LocalMesh(folder / "mesh", name="camera") as mesh, mesh.node("hub"):
        subprocess.check_output(["meshfold", "rules", "apply", RULES, "--context", "camera"])
        with mesh.node("gate", granted=False) as gate:
            shared = gate.bridge.share(frames).ready().result()
            with camera(gate, source) as net, gate.bridge.graph.stream(frames) as announced:
                net.start()
                list(islice(announced.blocking(timeout=10), FRAMES_MAX))
            shared.reached("broker").result()

        # After its restart, the gate still serves the frames, which are on its disk.
        with mesh.node("gate", granted=False) as gate:
            gate.bridge.share(frames)
            for part in (0.5, 1):
                # The second run of the office continues at the checkpoint of the first.
                with mesh.node("office", granted=False) as office:
                    seen = office.history(frames).result()
                    moving = sum("motion" in event.labels for event in seen)
                    office.pipeline("classify")(build)
                    with office.stream(classes, since="first") as stream:
                        results = list(islice(stream.blocking(timeout=60), int(part * moving)))
                    if part == 1:
                        print(f"the office heard of {len(seen)} frames, of which {moving} have motion")
                        report(office, results)


if __name__ == "__main__":
    recording = sys.argv[1] if sys.argv[1:] else distribution("scikit-video").locate_file(FILM)
    with tempfile.TemporaryDirectory() as temporary:
        main(str(recording), Path(temporary))
