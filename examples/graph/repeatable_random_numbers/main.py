"""Publish random numbers together with their seed, on a route that retains nothing and expires.
Needs: nothing.
"""

import random

import meshfold as mf
from meshfold.core import ManualClock
from meshfold.core.errors import WiringError

clock = ManualClock()
graph = mf.Graph(clock=clock)
noise = graph.flow.ephemeral("dice-1", "noise", "roll", schema=mf.Schema.int(), ttl="1m", seed=7)
kept = mf.route("dice-1/noise/kept", int)

source = random.Random(noise.seed)
for _ in range(3):
    event = noise.publish(source.randint(1, 6))
    print("rolled", event.value, *event.taints, event.correlation)

print("the graph keeps", graph.latest(noise.route))
copy = noise.promote(kept)
print("promoted", copy.value, *copy.taints)

clock.advance(61)
graph.advance()
try:
    noise.publish(1)
except WiringError:
    print("after a minute, the route has expired")
