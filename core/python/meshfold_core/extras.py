"""Checks for optional dependencies."""

from __future__ import annotations

from importlib.util import find_spec

from meshfold_core.errors import ConfigError

__all__ = ("require_extra",)


def require_extra(feature: str, extra: str, *modules: str) -> None:
    """Check that the modules required by a feature are installed, without importing them.

    :raises ConfigError: if a module is missing. The message contains the command that installs the extra
    """
    for module in modules:
        if find_spec(module) is None:
            raise ConfigError(
                f"{feature} needs {module}, which is not installed",
                fix=f"run: pip install 'meshfold[{extra}]'",
                item=extra,
            )
