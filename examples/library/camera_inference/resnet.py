"""Builds an ONNX model from `timm/resnet18.a1_in1k`, for which the Hugging Face Hub has only the weights."""

import json
from pathlib import Path

from huggingface_hub import hf_hub_download
from onnx import TensorProto, helper, numpy_helper
from safetensors.numpy import load_file


def write_model(path: Path) -> None:
    """Write the model. Its input is `image`, of the shape (n, 3, 224, 224)."""
    weights = load_file(hf_hub_download("timm/resnet18.a1_in1k", "model.safetensors"))
    nodes = []

    def add(operator: str, *inputs: str, **attributes: object) -> str:
        output = f"{operator}_{len(nodes)}"
        nodes.append(helper.make_node(operator, inputs, [output], **attributes))
        return output

    def convolution(source: str, kernel: str, norm: str, stride: int = 1) -> str:
        margin = weights[f"{kernel}.weight"].shape[2] // 2
        result = add("Conv", source, f"{kernel}.weight", strides=[stride, stride], pads=[margin] * 4)
        statistics = [f"{norm}.{part}" for part in ("weight", "bias", "running_mean", "running_var")]
        return add("BatchNormalization", result, *statistics)

    def residual(source: str, name: str, stride: int) -> str:
        inner = add("Relu", convolution(source, f"{name}.conv1", f"{name}.bn1", stride))
        if stride > 1:
            source = convolution(source, f"{name}.downsample.0", f"{name}.downsample.1", stride)
        return add("Relu", add("Add", convolution(inner, f"{name}.conv2", f"{name}.bn2"), source))

    stem = add("Relu", convolution("image", "conv1", "bn1", 2))
    features = add("MaxPool", stem, kernel_shape=[3, 3], strides=[2, 2], pads=[1, 1, 1, 1])
    for layer in range(1, 5):
        features = residual(features, f"layer{layer}.0", 1 if layer == 1 else 2)
        features = residual(features, f"layer{layer}.1", 1)
    logits = add("Gemm", add("Flatten", add("GlobalAveragePool", features)), "fc.weight", "fc.bias", transB=1)
    graph = helper.make_graph(
        nodes,
        "resnet18",
        [helper.make_tensor_value_info("image", TensorProto.FLOAT, ["n", 3, 224, 224])],
        [helper.make_tensor_value_info(logits, TensorProto.FLOAT, ["n", 1000])],
        [numpy_helper.from_array(array, name) for name, array in weights.items() if array.ndim],
    )
    model = helper.make_model(graph, opset_imports=[helper.make_opsetid("", 17)], ir_version=9)
    path.write_bytes(model.SerializeToString())


def class_names() -> list[str]:
    """Return the names of the 1,000 ImageNet classes, from the configuration of another model."""
    names = json.loads(Path(hf_hub_download("microsoft/resnet-50", "config.json")).read_text())["id2label"]
    return [names[str(number)].partition(",")[0] for number in range(1000)]
