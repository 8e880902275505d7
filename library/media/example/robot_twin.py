"""A digital twin: a robot arm follows a target by inverse kinematics, and the console shows its model."""

import asyncio
import math
import time

import meshfold as mf
from meshfold.actors import Network, template
from meshfold.library import Image
from meshfold_media import SceneState

poses = mf.route("robot/arm/pose", SceneState)
frames = mf.route("twin/arm/frames", Image)

ORANGE = "#f07818"
STEEL = "#4a525c"


def link(parent: str, at: float, length: float, width: float) -> dict[str, object]:
    """Return a segment of the arm, which is hinged `at` metres along its parent."""
    size = [width, length, width]
    offset = [0, length / 2, 0]
    return {
        "shape": "box",
        "parent": parent,
        "position": [0, at, 0],
        "size": size,
        "offset": offset,
        "color": ORANGE,
        "material": "paint",
    }


def motor(parent: str, width: float) -> dict[str, object]:
    return {
        "shape": "cylinder",
        "parent": parent,
        "size": [width] * 3,
        "rotation": [math.pi / 2, 0, 0],
        "color": STEEL,
    }


ARM = {
    "floor": {"shape": "cylinder", "size": [2.4, 0.02, 2.4], "color": "#b8c0c8"},
    "base": {
        "shape": "cylinder",
        "size": [0.4, 0.2, 0.4],
        "offset": [0, 0.1, 0],
        "axis": [0, 1, 0],
        "color": STEEL,
    },
    "shoulder": link("base", 0.28, 0.6, 0.14),
    "elbow": link("shoulder", 0.6, 0.5, 0.1),
    "wrist": link("elbow", 0.5, 0.15, 0.07),
    "tool": {
        "shape": "cone",
        "parent": "wrist",
        "position": [0, 0.21, 0],
        "size": [0.09, 0.12, 0.09],
        "color": "#2060e0",
    },
    "tip": {"parent": "tool", "position": [0, 0.09, 0]},
    "target": {"shape": "sphere", "size": [0.06] * 3, "color": "#20c040"},
    "shoulder_motor": motor("shoulder", 0.22),
    "elbow_motor": motor("elbow", 0.18),
    "wrist_motor": motor("wrist", 0.13),
}
LIMITS = {"base": [-1.5, 1.5], "shoulder": [-1.2, 0.6], "elbow": [-2.4, -0.2], "wrist": [-1.5, -0.5]}
CAMERA = {"position": [1.2, 1.3, 2.0], "target": [0.1, 0.4, 0], "fov": 38}


async def robot(node: mf.Node) -> None:
    """Publish a target that moves in a circle, with the joint angles that reach it."""
    with Network(node.bridge.graph, "control") as net:
        net.add("solve", template("scene.inverse_kinematics", objects=ARM, joints=LIMITS, tip="tip"))
        await asyncio.to_thread(net.start)
        node.bridge.graph.connect(net.route("solve.out"), poses)
        node.bridge.share(poses)
        while True:
            phase = time.monotonic() / 2
            target = (0.65 + 0.2 * math.cos(phase), 0.35, 0.2 * math.sin(phase) - 0.2)
            await asyncio.to_thread(net.publish, "solve.pose", SceneState(positions={"target": target}))
            await asyncio.to_thread(net.publish, "solve.target", target)
            await asyncio.sleep(0.2)


def add_paint(net: Network) -> None:
    """Add a glossy material with diagonal warning stripes, which move with each segment."""
    net.add("tilt", template("shader.node", operation="dot", values={"a": "position", "b": [1, 1, 1]}))
    net.add("bands", template("shader.node", operation="bands", values={"scale": 6}))
    net.add("stripes", template("shader.ramp", stops=[[0.15, "#202020"], [0.3, "object_color"]]))
    net.add("paint", template("shader.material", roughness=0.35))
    net.connect("tilt.out", "bands.vector")
    net.connect("bands.out", "stripes.in")
    net.connect("stripes.out", "paint.color")


async def twin(node: mf.Node) -> None:
    """Render a frame for each pose."""
    with Network(node.bridge.graph, "view") as net:
        net.add("render", template("scene.render", objects=ARM, camera=CAMERA, width=320, height=240))
        add_paint(net)
        net.connect("paint.out", "render.paint")
        await asyncio.to_thread(net.start)
        node.bridge.graph.connect(poses, net.route("render.in"))
        node.bridge.graph.connect(net.route("render.out"), frames)
        node.bridge.share(frames)
        node.bridge.read(poses)
        await asyncio.Event().wait()


async def main() -> None:
    async with mf.Node.open("robot") as arm, mf.Node.open("twin") as view:
        await asyncio.gather(robot(arm), twin(view))


if __name__ == "__main__":
    asyncio.run(main())
