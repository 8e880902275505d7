"""The node with the model."""

from pathlib import Path

from gate import models
from resnet import class_names, write_model

import meshfold as mf
from meshfold.actors import Effects
from meshfold.library import Image


def classifier(node: mf.Node, clips: Path) -> mf.Network:
    net = mf.Network(node.graph, "office", effects=Effects(files=[clips]))
    layouts = {"input": ["float32", [None, 3, 224, 224]], "output": ["float32", [None, 1000]]}
    net.add("frame", mf.template("pass"), types={"in": Image})
    net.add("small", mf.template("vision.resize", width=224, height=224, fit="cover", interpolation="area"))
    net.add(
        "tensor",
        mf.template("inference.to_tensor", mean=[0.485, 0.456, 0.406], deviation=[0.229, 0.224, 0.225]),
    )
    net.add("model", mf.template("inference.onnx", replaceable=True, **layouts))
    net.add("classes", mf.template("inference.classes", labels=class_names()))
    net.add("clip", mf.template("video.clip", folder=clips, before="1s", after="1s"))
    for source, sink in (
        ("frame", "clip"),
        ("frame", "small"),
        ("small", "tensor"),
        ("tensor", "model"),
        ("model", "classes"),
    ):
        net.connect(f"{source}.out", f"{sink}.in")
    net.connect("classes.out", "clip.trigger")
    node.graph.connect(models, net.route("model.model"))
    return net


def send_model(gate: mf.Node, office: mf.Node, file: Path) -> None:
    write_model(file)
    gate.share(models)
    arrived = office.graph.stream(models)
    office.read(models)
    gate.graph.payloads.publish_file(models, file)
    next(arrived.blocking(timeout=60))
