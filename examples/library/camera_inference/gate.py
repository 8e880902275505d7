"""The node with the camera."""

from urllib.parse import urlsplit

import meshfold as mf
from meshfold.actors import Actor, Effects, In, Network, Out, Tick, template
from meshfold.library import Image, Motion

frames = mf.route("gate/camera/frames", Image, retention="7d", lazy_bytes=32 * 1024**2)


class Announce(Actor):
    """Writes each frame to the payload store, which keeps the newest GiB. Only its metadata is sent."""

    wait = "zip"
    runs = "thread"
    image = In(Image)
    motion = In(Motion)
    count = Out(int)

    def __init__(self, node: mf.Node) -> None:
        self.payloads = node.bridge.graph.payloads

    def run(self, tick: Tick[None]) -> None:
        labels = ["motion"] if tick[self.motion].moving else []
        self.payloads.publish_value(frames, tick[self.image], labels=labels)
        tick.done()


def camera(node: mf.Node, source: str) -> Network:
    url = urlsplit(source)
    effects = (
        Effects(connect=[f"{url.hostname}:{url.port or 554}"])
        if url.scheme
        else Effects(files=[source], devices=[source])
    )
    net = Network(node.bridge.graph, "gate", effects=effects)
    net.add("camera", template("video.camera", source=source))
    net.add("motion", template("vision.motion", share=0.1))
    net.add("announce", Announce(node))
    net.connect("camera.out", "motion.in")
    net.connect("camera.out", "announce.image")
    net.connect("motion.out", "announce.motion")
    return net
