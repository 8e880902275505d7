"""Event-time windows: a result is provisional during the grace period, and later events go to a route.
Needs: nothing.
"""

import meshfold as mf

load = mf.route("press-2/load/raw", float)
average = mf.route("press-2/load/average", float)
late = mf.route("press-2/load/late", float)
S = 1_000_000_000

graph = mf.Graph()
graph.pipe(load).tumbling_window("10s", aggregate=mf.mean(), grace="10s", late=late).into(average)
graph.observe(
    average,
    lambda event: print("provisional" if event.provisional else "final", event.value),
    provisional=True,
)
graph.observe(late, lambda event: print("too late", event.value))

for at_s, value in ((3, 10.0), (7, 20.0), (12, 40.0), (5, 60.0), (31, 50.0), (4, 70.0)):
    graph.publish(load, value, time=at_s * S)
