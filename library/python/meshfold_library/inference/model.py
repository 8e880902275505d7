"""A loaded ONNX model, with dynamic batching.

Calls from several threads that wait for the model at the same time can run as one batch.
"""

import hashlib
import os
import threading
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any, Final

import numpy
import onnxruntime

from meshfold_library.records import Array
from meshfold_library.tensors import Layout

__all__ = ("Model",)

_DTYPES: Final = {"float": "float32", "double": "float64"}
_ERRORS_ONLY: Final = 4


@dataclass(slots=True, eq=False)
class _Job:
    tensors: Sequence[Array]
    outcome: Sequence[Array] | Exception | None = None


def _layouts(ends: Sequence[Any]) -> dict[str, Layout]:
    layouts: dict[str, Layout] = {}
    for end in ends:
        if not end.type.startswith("tensor("):
            raise ValueError(f"{end.name} is a {end.type}, not a tensor")
        dtype: str = end.type.removeprefix("tensor(").removesuffix(")")
        axes = tuple(axis if isinstance(axis, int) and axis > 0 else None for axis in end.shape)
        layouts[end.name] = Layout(_DTYPES.get(dtype, dtype), axes)
    return layouts


class Model:
    """A loaded model. For invalid bytes, the constructor raises ONNX Runtime's own error.

    :param threads: the number of threads for one run. None uses one for each core
    """

    def __init__(self, data: bytes, providers: Sequence[str], threads: int | None) -> None:
        options = onnxruntime.SessionOptions()
        options.intra_op_num_threads = threads or 0
        options.log_severity_level = _ERRORS_ONLY
        # Idle threads would otherwise use the cores that the other actors need.
        options.add_session_config_entry("session.intra_op.allow_spinning", "0")
        # A model can name files with its weights. It must not read any, and they would not be in its hash.
        options.add_session_config_entry("session.model_external_initializers_file_folder_path", os.devnull)
        absent = set(providers) - set(onnxruntime.get_available_providers())
        if absent:
            raise ValueError(f"this build of ONNX Runtime does not have {', '.join(sorted(absent))}")
        self._session: Any = onnxruntime.InferenceSession(
            data, options, list(providers), enable_fallback=False
        )
        self.label = f"model:sha256:{hashlib.sha256(data).hexdigest()}"
        self.inputs = _layouts(self._session.get_inputs())
        self.outputs = _layouts(self._session.get_outputs())
        self._waiting: deque[_Job] = deque()
        self._running = threading.Lock()

    def run(self, tensors: Sequence[Array]) -> Sequence[Array]:
        """Return the outputs for one tensor of each input."""
        results: Sequence[Array] = self._session.run(None, dict(zip(self.inputs, tensors, strict=True)))
        return results

    def run_in_batch(self, tensors: Sequence[Array]) -> Sequence[Array]:
        """Like `run`, but batched with the concurrent calls of other threads."""
        job = _Job(tensors)
        self._waiting.append(job)
        with self._running:
            if job.outcome is None:
                self._run_together([self._waiting.popleft() for _ in range(len(self._waiting))])
        if job.outcome is None or isinstance(job.outcome, Exception):
            raise job.outcome or RuntimeError("the batch was interrupted")
        return job.outcome

    def _run_together(self, jobs: list[_Job]) -> None:
        try:
            if len(jobs) == 1:
                jobs[0].outcome = self.run(jobs[0].tensors)
                return
            ends = numpy.cumsum([len(job.tensors[0]) for job in jobs])
            results = self.run(
                [numpy.concatenate(parts) for parts in zip(*(job.tensors for job in jobs), strict=True)]
            )
            if any(len(result) != ends[-1] for result in results):
                raise ValueError("the first axis of an output is not the batch")
            for job, *parts in zip(
                jobs, *(numpy.split(result, ends[:-1]) for result in results), strict=True
            ):
                job.outcome = parts
        except Exception as error:  # noqa: BLE001 - the tick that has caused it raises it
            jobs[0].outcome = error
            for job in jobs if len(jobs) > 1 else ():
                self._run_together([job])
