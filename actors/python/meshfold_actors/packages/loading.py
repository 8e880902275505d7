"""The only place that imports the entry points of templates and connectors.

The restriction for rollouts is a context variable, so it also holds wherever one template leads to another,
such as in a subgraph or during the verification of a pack.
"""

import contextlib
from collections.abc import Generator, Sequence
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from meshfold_actors.packages.package import MESHFOLD, package_of
from meshfold_core.errors import EffectDenied, SchemaMismatch, WiringError

if TYPE_CHECKING:
    from importlib.metadata import EntryPoint

__all__ = ("load_entry_point", "only_packages")

_allowed: ContextVar[Sequence[str] | None] = ContextVar("allowed_packages", default=None)


@contextlib.contextmanager
def only_packages(names: Sequence[str]) -> Generator[None]:
    """Within the block, load only the entry points of Meshfold and of these packages."""
    token = _allowed.set((MESHFOLD.name, *names))
    try:
        yield
    finally:
        _allowed.reset(token)


def load_entry_point(point: EntryPoint, kind: str) -> Any:
    """Return what an entry point names. Do not cache the result, because that would bypass `only_packages`.

    :param kind: what it is, for errors, such as `template`
    :raises EffectDenied: if `only_packages` excludes its package. Nothing is imported
    :raises WiringError: if its package does not fit this version of Meshfold, or cannot be imported
    """
    package = package_of(point)
    what = f"the {kind} {point.name}"
    if (allowed := _allowed.get()) is not None and not package.is_among(allowed):
        raise EffectDenied(
            f"{what} is in the package {package.name}, which this machine does not allow for rollouts",
            fix=f'add "{package.name}" to `packages` in the table [allow], and restart the node',
            effect="packages",
            target=package.name,
        )
    fix = f"install a version of {package.name} for Meshfold {MESHFOLD.version}"
    if reason := package.incompatibility:
        raise WiringError(f"{what} cannot be loaded: {reason}", fix=fix, item=point.name)
    try:
        return point.load()
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        # Neither a panic in Rust nor `SystemExit` is an `Exception`.
        family = point.name.partition(".")[0]
        extras = point.dist.metadata.get_all("Provides-Extra", ()) if point.dist and package.name else ()
        if isinstance(error, ImportError | SchemaMismatch) and family in extras:
            fix = f"install {package.name} with the extra `{family}`, from the same source as before"
        else:
            fix += " and this platform, with its dependencies"
        raise WiringError(
            f"{what} of {package.name} {package.version} cannot be loaded: {type(error).__name__}: {error}",
            fix=fix,
            item=point.name,
        ) from error
