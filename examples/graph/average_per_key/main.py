"""Compute the average of the last three temperatures of each kiln in native code. Needs: nothing."""

import meshfold as mf

temperature = mf.route("plant/thermal/temperature", float)
average = mf.route("plant/thermal/average", float)

graph = mf.Graph()
graph.pipe(temperature).key_by(mf.key).sliding_count_window(3, aggregate=mf.mean()).into(average)
graph.observe(average, lambda event: print(f"{event.key}: {event.value:.1f}"))

for kiln, celsius in (("a", 870.0), ("b", 400.0), ("a", 880.0), ("a", 890.0), ("a", 900.0), ("b", 420.0)):
    graph.publish(temperature, celsius, key=kiln)
