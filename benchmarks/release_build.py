"""Keeps a benchmark from measuring an engine that is slower than the one that users get."""

import os

import meshfold_native

__all__ = ("ANY_BUILD", "require_release_build")

#: The tests of the benchmarks set this environment variable, because they ignore the figures.
ANY_BUILD = "MESHFOLD_TEST_ANY_BUILD"


def require_release_build() -> None:
    """Exit with an error unless the engine is fully optimized."""
    if meshfold_native.OPT_LEVEL != "3" and not os.environ.get(ANY_BUILD):
        raise SystemExit(
            "the engine is not a release build, so the results would be misleading;"
            " run `make bootstrap ENGINE_PROFILE=release` first"
        )
