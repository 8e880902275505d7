"""Tensor inputs that accept any compatible schema.

The dtype and shape are checked when the network is validated, so a mismatch is found before any event flows.
"""

from typing import Any, NamedTuple

from meshfold_actors.ports import In, Var
from meshfold_core.errors import SchemaMismatch
from meshfold_core.schema import Schema

__all__ = ("Layout",)


class Layout(NamedTuple):
    """The dtype of a tensor, and the length of each axis. None: any length."""

    dtype: str
    axes: tuple[int | None, ...]

    @property
    def schema(self) -> Schema[Any]:
        """The schema of such tensors."""
        return Schema.tensor(self.dtype, self.axes)

    def input(self, name: str, capacity: int | None = None) -> In[Any]:
        """Return an input for tensors. Call `require` in the actor's `infer`."""
        return In(Var(name, ("tensor",), self.schema), capacity=capacity)

    def fits(self, other: Layout) -> bool:
        """Return whether a tensor can have both layouts."""
        return (self.dtype, len(self.axes)) == (other.dtype, len(other.axes)) and all(
            ours == theirs or None in (ours, theirs)
            for ours, theirs in zip(self.axes, other.axes, strict=True)
        )

    def require(self, port: str, schema: Schema[Any]) -> None:
        """Raise `SchemaMismatch` if no value of a schema has this layout."""
        bare = schema.descriptor()["shape"]["tensors"].get("")
        if bare is None or not self.fits(Layout(bare["dtype"], tuple(bare["shape"]))):
            raise SchemaMismatch(
                f"{port} takes {self.schema.name}, not {schema.name}",
                fix="convert the values to that dtype and shape",
                route=port,
                expected=self.schema.name,
                found=schema.name,
            )
