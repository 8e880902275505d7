"""Names of actors and ports, and the errors for wrong ones."""

from collections.abc import Container, Iterable

from meshfold_core.errors import WiringError
from meshfold_core.model.arguments import suggestion

__all__ = ("actor_of", "check_name", "check_type", "unknown")


def actor_of(port: str) -> str:
    """Return the name of the actor in the full name of a port."""
    return port.rpartition(".")[0]


def check_type(what: str, given: object, kind: type = str) -> None:
    """Raise `WiringError` if an argument has another type.

    :param what: the argument, such as `the name of an actor`
    """
    if not isinstance(given, kind):
        raise WiringError(f"{what} cannot be {given!r:.100}", fix=f"use the type {kind.__name__}", item=what)


def check_name(network: str, what: str, name: str, taken: Container[str]) -> None:
    """Check a new name.

    :param what: what should get it, such as `an actor`
    :raises WiringError: if it is not a str, is empty or taken, or contains `.` or `/`
    """
    check_type(f"the name of {what}", name)
    if not name or "." in name or "/" in name or name in taken:
        raise WiringError(
            f"{network} cannot have {what} with the name {name!r:.100}",
            fix="use a name that is not taken, without '.' and '/'",
            item=name,
        )


def unknown(what: str, name: object, known: Iterable[str]) -> WiringError:
    """Return the error for an unknown name. It suggests the nearest known one.

    :param what: what should have the name, such as `actor`
    """
    names = sorted(known)
    fix = suggestion(name, names)
    return WiringError(
        f"there is no {what} {name!r:.100}", fix=fix if names else "declare it first", item=str(name)
    )
