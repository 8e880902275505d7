"""What each gateway runs."""

import meshfold as mf
from meshfold.actors import Network, template
from meshfold.library import Signal

sound = mf.route("hub/hall/sound", Signal, retention="1d")
powers = mf.route("line-7/hall/powers", dict[str, float], retention="1d")
loud = mf.route("line-7/hall/loud", bool, retention="1d")


def watch(graph: mf.Graph) -> None:
    net = Network(graph, "noise")
    net.add("clean", template("signal.filter", kind="highpass", hz=80))
    net.add("spectrum", template("signal.spectrum", size=2048))
    net.add("bands", template("signal.band_power", bands={"voice": [200, 1000], "hiss": [2000, 4000]}))
    net.connect("clean.out", "spectrum.in")
    net.connect("spectrum.out", "bands.in")
    net.start()
    graph.connect(sound, net.route("clean.in"))
    graph.connect(net.route("bands.out"), powers)
    graph.pipe(powers).hysteresis(low=1e-4, high=2e-3, of=mf.field("voice")).into(loud)


def serve(name: str) -> None:
    node = mf.Node.open(name, context="hall")
    node.pipeline("noise", failover=True)(watch)
    node.run()
