"""Publish and observe events, derive a route from another, and look up what caused an event.
Needs: nothing.
"""

import meshfold as mf

temperature = mf.route("kiln-7/thermal/temperature", float)
alarm = mf.route("kiln-7/thermal/alarm", str)

graph = mf.Graph()
graph.pipe(temperature).filter(lambda celsius: celsius > 900).map(lambda c: f"{c} is too hot").into(alarm)
graph.observe(alarm, lambda event: print("alarm:", event.value))

for celsius in (871.5, 912.0, 899.9, 930.25):
    graph.publish(temperature, celsius)

last = graph.latest(alarm)
lineage = graph.lineage(last.id)
print("the last alarm is event", last.seq, "of", last.route.text)
print("it was caused by event", lineage.parents[0].first, "of", temperature.text)
