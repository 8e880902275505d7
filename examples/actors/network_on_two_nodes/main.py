"""Run one network on two nodes. The second node starts later and misses no events.

Needs: a running `meshfold up`.
"""

import subprocess
from functools import partial
from itertools import islice

import meshfold as mf
from meshfold.actors import Network, actor, template
from meshfold.mesh import NodePlacement

readings = mf.route("gateway/kiln/celsius", float, retention="1d")
warnings = mf.route("office/kiln/warnings", str, retention="1d")


@actor
def warn(celsius: float) -> str:
    return f"the kiln has {celsius:.0f} degrees"


def kiln(node: mf.Node, graph: mf.Graph) -> None:
    """Every node declares the whole network, and runs its part as a consumer."""
    net = Network(graph, "kiln", placement=NodePlacement(node))
    net.add("hot", template("branch", when="value > 900"), on="gateway")
    net.add("warn", warn, on="office")
    net.connect("hot.yes", "warn.celsius")
    if node.name == "gateway":
        graph.connect(readings, net.route("hot.in"))
    else:
        graph.connect(net.route("warn.out"), warnings)
    net.start()


# An output that leaves its node is a route of the mesh, so the node needs a grant for it.
command = "meshfold grant issue gateway kiln/hot/yes --action publishes"
with mf.Node.open("gateway"):
    subprocess.run(command.split(), check=True, capture_output=True)

with mf.Node.open("gateway") as gateway:
    gateway.pipeline("kiln")(partial(kiln, gateway))
    for celsius in (850.0, 910.0, 880.0, 960.0):
        gateway.publish(readings, celsius).result()

    with mf.Node.open("office") as office:
        results = office.stream(warnings)
        office.pipeline("kiln")(partial(kiln, office))
        for event in islice(results.blocking(timeout=60), 2):
            print(event.value)
