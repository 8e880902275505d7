"""Join accelerometer and gyroscope samples by event time, although they arrive out of order.
Needs: nothing.
"""

import meshfold as mf

accel = mf.route("imu-1/motion/accel", float)
gyro = mf.route("imu-1/motion/gyro", float)
pose = mf.route("imu-1/motion/pose", str)
MS = 1_000_000

graph = mf.Graph()
near = graph.pipe(accel).interval_join(
    gyro, "5ms", lambda a, g: f"accel {a} with gyro {g}", out_of_orderness="50ms"
)
near.into(pose)
graph.observe(pose, lambda event: print(event.value, "- causes:", len(event.parents)))

for at_ms, sensor, value in (
    (10, accel, 9.8),
    (30, accel, 9.7),
    (12, gyro, 0.1),
    (50, gyro, 0.3),
    (31, gyro, 0.2),
):
    graph.publish(sensor, value, time=at_ms * MS, key="imu-1")
