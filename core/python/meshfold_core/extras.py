"""Checks for optional dependencies."""

from importlib.util import find_spec

from meshfold_core.errors import ConfigError

__all__ = ("install_hint", "require_extra")


def install_hint(extra: str) -> str:
    """Return the fix for a missing extra.

    It is no command, because one with the bare name would install whatever a package index has under it.
    """
    return f"install Meshfold with the extra `{extra}`, from the same clone, URL or wheel as before"


def require_extra(feature: str, extra: str, *modules: str) -> None:
    """Check that the modules required by a feature are installed, without importing them.

    :raises ConfigError: if a module is missing. The message names the extra
    """
    for module in modules:
        if find_spec(module) is None:
            raise ConfigError(
                f"{feature} needs {module}, which is not installed",
                fix=install_hint(extra),
                item=extra,
            )
