"""Send the frames of a camera through a byte stream, until the reader has seen enough. Needs: nothing."""

from itertools import count

import meshfold as mf
from meshfold.actors import Actor, ByteStream, In, Network, Out, actor, template
from meshfold.core.errors import StreamClosed

WIDTH = 320
HEIGHT = 240


class Camera(Actor):
    fade_in = In(int)
    video = Out(ByteStream)

    def run(self, tick):
        try:
            with tick.open(self.video, content_type="video/x-raw") as video:
                for brightness in count(step=tick[self.fade_in]):
                    # Half a frame at a time. `write` blocks while the reader lags.
                    for _ in range(2):
                        video.write(bytes([min(brightness, 255)]) * (WIDTH * HEIGHT // 2))
        except StreamClosed:
            print("the reader has left, so the camera stops")
        tick.done()


@actor
def wait_for_light(video: ByteStream) -> None:
    print("reading", video.content_type)
    for number, frame in enumerate(video):
        print(f"frame {number}: {len(frame)} bytes, brightness {frame[0]}")
        if frame[0] > 100:
            break


with mf.Graph() as graph, Network(graph, "door") as net:
    net.add("camera", Camera)
    net.add("frames", template("rebatch", bytes=WIDTH * HEIGHT))
    net.add("detect", wait_for_light)
    net.connect("camera.video", "frames.in")
    net.connect("frames.out", "detect.video")
    net.start()
    net.publish("camera.fade_in", 60)
    net.drain()
