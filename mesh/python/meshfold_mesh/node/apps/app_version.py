"""Determines the version of an app, so that `meshfold status` can show which version each node runs."""

import sys

__all__ = ("find_app_version",)


def find_app_version(app: str) -> str:
    """Return the version of the imported app `package.module:function`, or an empty string.

    The version is the `__version__` of the module or of a parent package, or else the version of the
    distribution that installed it. This function blocks.
    """
    module, is_users, _ = app.partition(":")
    if not is_users:
        return ""
    parts = module.split(".")
    for count in range(len(parts), 0, -1):
        version = getattr(sys.modules.get(".".join(parts[:count])), "__version__", None)
        if isinstance(version, str):
            return version
    from importlib import metadata

    distributions = set(metadata.packages_distributions().get(parts[0], ()))
    return metadata.version(distributions.pop()) if len(distributions) == 1 else ""
