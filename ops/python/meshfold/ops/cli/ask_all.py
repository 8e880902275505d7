"""Queries to all nodes. A command must report the nodes that did not answer: what they know is missing."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import Any, Final

from meshfold.core.concurrency.tasks import all_of
from meshfold.core.errors import ConfigError, MeshfoldError, TransportTimeout
from meshfold.core.model.registry import ExitCode

__all__ = ("Everyone", "ask_everyone", "ask_status", "exit_code", "not_found", "unanswered")

ASK_AGAIN_S: Final = 5.0


@dataclass(frozen=True, slots=True)
class Everyone:
    """The answers by node, and a text for each node that did not answer: its name and the reason."""

    answers: Mapping[str, dict[str, Any]]
    silent: tuple[str, ...]

    def require_answer(self) -> Everyone:
        """Return itself.

        :raises TransportTimeout: if no node answered
        """
        if not self.answers:
            raise TransportTimeout(
                "no node answered" + "".join(f"; {one}" for one in self.silent),
                fix="try again; if it stays so, look at the log of a voter",
            )
        return self


async def ask_everyone(node: Any, command: str, **args: Any) -> Everyone:
    """Send a query to all nodes that are alive.

    :raises TransportTimeout: if none answers
    """
    found = await node.query(command, **args)
    return Everyone(found["answers"], tuple(found["silent"])).require_answer()


async def ask_status(node: Any) -> Everyone:
    """Return the current `status` of all nodes. There may be no answer at all.

    A leader can change during the wait for a node that does not answer. So after such a wait, the others are asked again.
    """
    found = await node.query("status")
    answers = dict(found["answers"])
    silent = list(found["silent"])

    async def ask_again(name: str) -> None:
        # A query by name would need a voter to look the name up.
        identity = node.session.runtime.directory.lookup(bytes.fromhex(answers[name]["id"]))
        try:
            if identity is not None:
                answers[name] = await node.session.requester.ask(identity, "status", {}, ASK_AGAIN_S)
        except MeshfoldError as error:
            del answers[name]
            silent.append(f"{name}: {error}")

    if silent:
        await all_of(map(ask_again, tuple(answers)))
    return Everyone(answers, tuple(sorted(silent)))


def not_found(what: str, silent: Iterable[str], fix: str) -> MeshfoldError:
    """Return the error for something that no answer contains. It is retryable if a node did not answer."""
    missing = "; ".join(silent)
    if missing:
        return TransportTimeout(
            f"no node that answered knows {what}, and not all did: {missing}", fix="try again"
        )
    return ConfigError(f"no {what} in this mesh", fix=fix, item=what)


def unanswered(silent: Iterable[str]) -> list[str]:
    """Return a line for each node that did not answer."""
    return [f"no answer from {one}" for one in silent]


def exit_code(silent: Iterable[str], *, holds: bool = True) -> ExitCode:
    """Return the exit code: 0 if `holds` and every node answered, else 1."""
    return ExitCode.HOLDS if holds and not tuple(silent) else ExitCode.DOES_NOT_HOLD
