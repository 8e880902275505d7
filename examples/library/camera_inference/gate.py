"""The node with the camera."""

from urllib.parse import urlsplit

import meshfold as mf
from meshfold.actors import Effects
from meshfold.library import Image, Motion

frames = mf.route("gate/camera/frames", Image, retention="7d")


class Announce(mf.Actor):
    """Writes each frame to the payload store, which keeps the newest GiB. Only its metadata is sent."""

    wait = "zip"
    runs = "thread"
    image = mf.In(Image)
    motion = mf.In(Motion)
    count = mf.Out(int)

    def __init__(self, node: mf.Node) -> None:
        self.payloads = node.bridge.graph.payloads

    def run(self, tick: mf.Tick[None]) -> None:
        labels = ["motion"] if tick[self.motion].moving else []
        self.payloads.publish_value(frames, tick[self.image], labels=labels)
        tick.done()


def camera(node: mf.Node, source: str) -> mf.Network:
    url = urlsplit(source)
    effects = (
        Effects(connect=[f"{url.hostname}:{url.port or 554}"])
        if url.scheme
        else Effects(files=[source], devices=[source])
    )
    net = mf.Network(node.bridge.graph, "gate", effects=effects)
    net.add("camera", mf.template("video.camera", source=source))
    net.add("motion", mf.template("vision.motion", share=0.1))
    net.add("announce", Announce(node))
    net.connect("camera.out", "motion.in")
    net.connect("camera.out", "announce.image")
    net.connect("motion.out", "announce.motion")
    return net
