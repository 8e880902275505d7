"""A counter that reads its own output: a feedback loop that runs once per epoch. Needs: nothing."""

import meshfold as mf
from meshfold.core.errors import WiringError
from meshfold.core.writes import ReadThenWriteNextEpochStep

count = mf.route("line-7/counter/count", int)
following = mf.route("line-7/counter/following", int)
graph = mf.Graph()

# A loop without a barrier would never end, so `connect` rejects it.
with graph.pipe(count).map(lambda n: n + 1).into(following):
    try:
        graph.connect(following, count)
    except WiringError as error:
        print("rejected:", error.what)

step = ReadThenWriteNextEpochStep.map("count up", count, following, lambda n: n + 1)
step.install(graph)
graph.connect(following, count)
graph.observe(following, lambda event: print("epoch", event.epoch, "count", event.value))

graph.publish(count, 0, epoch=1)
for epoch in (2, 3, 4):
    step.advance(graph, epoch)
