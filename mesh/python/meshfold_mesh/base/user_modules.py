"""Imports a module that the user has named, such as an app.

The working directory is searched only if the module is not installed. Otherwise an untrusted folder could
shadow the module or its imports.
"""

import importlib
import importlib.util
import os
import stat
import sys
from importlib.machinery import PathFinder
from types import ModuleType

from meshfold_core.errors import ConfigError

__all__ = ("import_user_module",)


def import_user_module(name: str, item: str) -> ModuleType:
    """Import a module that is installed, in `PYTHONPATH`, or else in the working directory.

    :param item: the option or setting that names it
    :raises ConfigError: if it is only in the working directory, and that directory is world-writable
    :raises ImportError: if the module does not exist. Exceptions from its code also propagate
    """
    package = name.partition(".")[0]
    if package and importlib.util.find_spec(package) is None:
        here = os.getcwd()
        if PathFinder.find_spec(package, [here]) is not None:
            if os.stat(here).st_mode & stat.S_IWOTH:
                raise ConfigError(
                    f"{package} is not imported from the working directory,"
                    " because that directory is writable by every user",
                    fix="move it to a folder of your own, or name its folder in PYTHONPATH",
                    item=item,
                )
            # It stays on the path, so that worker processes find the module, too.
            sys.path.append(here)
    return importlib.import_module(name)
