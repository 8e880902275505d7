"""Let a slow reader set the pace of a fast sensor, and count the readings that it misses. Needs: nothing."""

import meshfold as mf

raw = mf.route("imu-1/motion/raw", int)
paced = mf.route("imu-1/motion/paced", int)
demand = mf.route("imu-1/motion/demand", bool)

graph = mf.Graph()
with graph.capacitor(raw, paced, demand=demand) as sensor:
    graph.observe(paced, lambda event: print("took", event.value, *event.taints))
    for value in range(1, 10):
        graph.publish(raw, value)
        if value % 4 == 0:
            graph.publish(demand, True)
    print(
        "published",
        graph.flow.published(raw),
        "held",
        sensor.counters.pending,
        "lost",
        sensor.counters.dropped,
    )
