"""An IMU is fused into poses, and each point of a lidar is placed by the pose at its time. Needs: the extra
`geometry`. The argument may be a CSV file with a header, and seconds, gyroscope in deg/s and accelerometer in
its first seven columns.
"""

import sys

import numpy
from scipy.spatial.transform import Rotation

import meshfold as mf
from meshfold.actors import Network, template
from meshfold.library import Points, Poses, Signal

MOUNT = numpy.array([[0.2, 0.0, 0.5]])
POST = numpy.array([3.0, 1.0, 0.5])


def orientation(seconds: numpy.ndarray) -> Rotation:
    """The robot turns on the spot and rocks."""
    return Rotation.from_euler("xz", numpy.stack((0.1 * numpy.sin(3 * seconds), 0.8 * seconds), axis=1))


if len(sys.argv) > 1:
    table = numpy.loadtxt(sys.argv[1], delimiter=",", skiprows=1)
    rate = (len(table) - 1) / (table[-1, 0] - table[0, 0])
    readings = table[:, 1:7]
else:
    rate = 200.0
    seconds = numpy.arange(2000) / rate
    turning = (orientation(seconds - 1 / rate).inv() * orientation(seconds)).as_rotvec(degrees=True) * rate
    readings = numpy.hstack((turning, orientation(seconds).inv().apply([0, 0, 9.81])))
    readings += numpy.random.default_rng(0).normal(0, 0.05, readings.shape)

with mf.Graph() as graph, Network(graph, "robot") as net:
    net.add("imu", template("geometry.imu", unit="deg/s"))
    net.add("frames", template("geometry.frames", target="world"))
    net.connect("imu.out", "frames.poses")
    placed: list[numpy.ndarray] = []
    graph.observe(net.route("frames.out"), lambda event: placed.append(event.value.positions))
    net.start()
    upright = numpy.array([[0.0, 0, 0, 1]])
    net.publish("frames.poses", Poses("body", "lidar", numpy.array([0]), MOUNT, upright, fixed=True))
    for index in range(0, len(readings) - 19, 20):
        # A sweep sees the post 50 times, and arrives before the poses of its time.
        times = numpy.linspace(index, index + 19, 50) / rate
        seen = orientation(times).inv().apply(POST) - MOUNT
        net.publish("frames.points", Points("lidar", (times * 1e9).astype("int64"), seen))
        net.publish("imu.in", Signal(readings[index : index + 20], rate, index))

points = numpy.concatenate(placed)
print(f"{len(points)} points of {len(placed)} sweeps are placed in the world")
if len(sys.argv) == 1:
    print(
        f"all are within {numpy.linalg.norm(points - POST, axis=1).max() * 100:.0f} cm of the post, 3 m away"
    )
else:
    print("the last one is at", points[-1].round(2))
