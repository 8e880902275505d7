"""WebAssembly packs: a function that is called with columns, in a new instance for each tick.

`docs/reference/actors.md` describes the calling convention. This module needs the package `wasmtime`.
"""

import dataclasses
import keyword
import random
import struct
from collections.abc import Callable, Sequence
from typing import Annotated, Any, ClassVar, Final

import msgspec
import wasmtime

from meshfold_actors.actor import Actor
from meshfold_actors.ports import In, Out
from meshfold_actors.tick import Tick
from meshfold_core.errors import PackRejected
from meshfold_ops.packs.manifest import PackTemplate

__all__ = ("wasm_actor",)

PAGE_BYTES: Final = 65_536
#: Defaults of the parameters that every template has. One unit of fuel is about one instruction.
LIMITS: Final = {"fuel": 100_000_000, "memory_bytes": 64 * 1024 * 1024}
TABLE_ENTRIES_MAX: Final = 65_536
#: The Python type of each type of port, and the `struct` code of one row.
_TYPES: Final[dict[str, tuple[Any, str]]] = {
    "float": (float, "d"),
    "int": (int, "q"),
    "list[float]": (list[float], "d"),
    "list[int]": (list[int], "q"),
    "bytes": (bytes, "B"),
}
#: The result type of the function that each effect lets a module import.
_EFFECTS: Final = {"clock": "i64", "random": "f64"}


class _Function:
    """A compiled function whose imports and signature were checked."""

    def __init__(self, name: str, declared: PackTemplate, code: bytes) -> None:
        self.name = name
        self.declared = declared
        config = wasmtime.Config()
        config.consume_fuel = True
        # Otherwise a trap ends the process if another library has blocked SIGSEGV, or replaced its handler.
        config.signals_based_traps = False
        config.wasm_threads = False
        config.parallel_compilation = False
        config.cranelift_nan_canonicalization = True
        self._engine = wasmtime.Engine(config)
        try:
            self._module = wasmtime.Module(self._engine, code)
        except (wasmtime.WasmtimeError, ValueError) as error:
            raise PackRejected(f"{declared.file} is not WebAssembly: {error!s:.200}", reason="code") from None
        self._imports = [self._effect(wanted) for wanted in self._module.imports]
        exports = {export.name: export.type for export in self._module.exports}
        takes = ["i32"] * (1 + len(declared.inputs) + len(declared.outputs))
        takes += ["f64" if isinstance(value, float) else "i64" for value in declared.parameters.values()]
        if not isinstance(exports.get("memory"), wasmtime.MemoryType) or _signature(exports.get(name)) != (
            takes,
            ["i32"],
        ):
            raise PackRejected(
                f"{declared.file} must export memory and {name}({', '.join(takes)}) -> i32", reason="abi"
            )

    def _effect(self, wanted: wasmtime.ImportType) -> str:
        name = wanted.name or ""
        allowed = wanted.module == "meshfold" and name in self.declared.effects
        if not allowed or _signature(wanted.type) != ([], [_EFFECTS.get(name)]):
            raise PackRejected(
                f"{self.declared.file} imports {wanted.module}.{name}",
                fix="import only meshfold.clock() -> i64 and meshfold.random() -> f64,"
                " and declare them as effects",
                reason="abi",
            )
        return name

    def call(self, rows: int, inputs: Sequence[bytes], config: Any, now_ns: int) -> list[bytes]:
        """Call the function, and return the columns of the outputs.

        :raises ValueError: if it reports an error
        :raises wasmtime.Trap, wasmtime.WasmtimeError: if it traps, or exceeds its fuel or memory
        """
        widths = [struct.calcsize(_TYPES[kind][1]) for kind in self.declared.outputs.values()]
        effects: dict[str, Callable[[], float]] = {"clock": lambda: now_ns, "random": random.random}
        store = wasmtime.Store(self._engine)
        try:
            store.set_fuel(config.fuel)
            store.set_limits(
                memory_size=config.memory_bytes, table_elements=TABLE_ENTRIES_MAX, tables=1, memories=1
            )
            imports = [
                wasmtime.Func(
                    store, wasmtime.FuncType([], [getattr(wasmtime.ValType, _EFFECTS[name])()]), effects[name]
                )
                for name in self._imports
            ]
            exports = wasmtime.Instance(store, self._module, imports).exports(store)
            memory = exports["memory"]
            function = exports[self.name]
            assert isinstance(memory, wasmtime.Memory)
            assert isinstance(function, wasmtime.Func)
            # Each column gets new pages, so the module needs no allocator.
            sizes = [*map(len, inputs), *(max(rows, 1) * width for width in widths)]
            places = [memory.grow(store, size // PAGE_BYTES + 1) * PAGE_BYTES for size in sizes]
            for column, place in zip(inputs, places, strict=False):
                if column:
                    memory.write(store, column, place)
            created = function(
                store, rows, *places, *(getattr(config, name) for name in self.declared.parameters)
            )
            if not isinstance(created, int) or not 0 <= created <= max(rows, 1):
                raise ValueError(f"{self.name} returned {created} for {rows} rows")
            outputs = zip(places[len(inputs) :], widths, strict=True)
            return [bytes(memory.read(store, place, place + created * width)) for place, width in outputs]
        finally:
            store.close()


def _signature(kind: object) -> tuple[list[str], list[str | None]] | None:
    if not isinstance(kind, wasmtime.FuncType):
        return None
    return [str(value_type) for value_type in kind.params], [str(value_type) for value_type in kind.results]


class _WasmActor(Actor):
    """Converts the inputs of a tick to columns, and the result to events."""

    wait = "zip"
    function: ClassVar[_Function]

    def ports(self) -> dict[str, In[Any] | Out[Any]]:
        declared = self.function.declared
        return {
            **{port: In(_TYPES[kind][0]) for port, kind in declared.inputs.items()},
            **{port: Out(_TYPES[kind][0]) for port, kind in declared.outputs.items()},
        }

    def run(self, tick: Tick[Any]) -> None:
        declared = self.function.declared
        values: list[Any] = [tick[port] for port in declared.inputs]
        lengths = {len(value) for value in values if isinstance(value, (list, bytes))}
        if len(lengths) > 1:
            tick.fail(f"the columns have different lengths: {sorted(lengths)}")
            return
        rows = min(lengths, default=1)
        inputs = [
            _column(value, kind, rows) for value, kind in zip(values, declared.inputs.values(), strict=True)
        ]
        columns = self.function.call(rows, inputs, self.config, tick.now)
        for (port, kind), column in zip(declared.outputs.items(), columns, strict=True):
            for value in _values(column, kind):
                tick.emit(port, value)
        tick.done()


def _column(value: Any, kind: str, rows: int) -> bytes:
    """Return the column of a value. A single number is repeated in each row."""
    if kind == "bytes":
        return bytes(value)
    return struct.pack(f"<{rows}{_TYPES[kind][1]}", *(value if kind.startswith("list") else [value] * rows))


def _values(column: bytes, kind: str) -> list[Any]:
    """Return the values to emit for a column: one list or bytes, or a number for each row."""
    if kind == "bytes":
        return [column]
    numbers = list(struct.unpack(f"<{len(column) // 8}{_TYPES[kind][1]}", column))
    return [numbers] if kind.startswith("list") else numbers


def wasm_actor(name: str, declared: PackTemplate, code: bytes) -> type[Actor]:
    """Compile a module, and return the class of the actors that call its function `name`.

    Runs no code of the module.

    :raises PackRejected: if the module is not valid, or does not match the declaration
    """
    kinds = {*declared.inputs.values(), *declared.outputs.values()}
    if not declared.inputs or not kinds <= _TYPES.keys() or declared.inputs.keys() & declared.outputs.keys():
        raise PackRejected(
            f"{name} needs an input, and ports with different names and the types {', '.join(_TYPES)}",
            reason="abi",
        )
    for parameter, value in declared.parameters.items():
        plain = (
            parameter.isidentifier() and not keyword.iskeyword(parameter) and not parameter.startswith("_")
        )
        if not plain or parameter in LIMITS or type(value) not in (int, float):
            raise PackRejected(
                f"{name} cannot have the parameter {parameter!r:.100}",
                fix="use a plain name, and a number as its default",
                reason="abi",
            )
    fields: list[Any] = [
        (key, Annotated[int, msgspec.Meta(gt=0, lt=2**62)], value) for key, value in LIMITS.items()
    ]
    fields += [(key, type(value), value) for key, value in declared.parameters.items()]
    members = {
        "function": _Function(name, declared, code),
        "Config": dataclasses.make_dataclass("Config", fields),
        "taints": ("DET_NONREPLAYABLE",) if declared.effects else (),
    }
    return type(name, (_WasmActor,), members)
