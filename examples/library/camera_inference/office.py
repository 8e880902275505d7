"""The node with the model."""

from pathlib import Path

from gate import frames

import meshfold as mf
from meshfold.actors import Effects, Network, template
from meshfold.core import event_labels
from meshfold.library import Classes

classes = mf.route("office/camera/classes", Classes, retention="7d")


def classify(graph: mf.Graph, model: Path, labels: list[str]) -> None:
    """Select frames by their labels. Only `vision.resize` needs the pixels, so it fetches them."""
    net = Network(graph, "office", effects=Effects(files=[model]))
    net.add("small", template("vision.resize", width=224, height=224, fit="cover", interpolation="area"))
    net.add(
        "tensor",
        template("inference.to_tensor", mean=[0.485, 0.456, 0.406], deviation=[0.229, 0.224, 0.225]),
    )
    net.add("model", template("inference.onnx", file=str(model)))
    net.add("classes", template("inference.classes", labels=labels))
    net.connect("small.out", "tensor.in")
    net.connect("tensor.out", "model.in")
    net.connect("model.out", "classes.in")
    net.start()
    graph.pipe(frames).filter(event_labels.contains("motion")).into(net.route("small.in"))
    graph.connect(net.route("classes.out"), classes)
