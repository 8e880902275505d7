"""Adds the routes that writers have made shreddable at format level 3 to the rules."""

from msgspec import structs

from meshfold_mesh.rules import parse_rules
from meshfold_mesh.rules.shreddable import shreddable_table
from meshfold_mesh.voter.policy.shreddable_changes import unlisted_routes
from meshfold_mesh.voter.state.rules_log import RulesLog
from meshfold_security.epochs import Epochs

__all__ = ("list_shreddable_routes",)


async def list_shreddable_routes(rules: RulesLog, epochs: Epochs, author: str, now_ms: int) -> None:
    """Write a revision with the table `[shreddable]`, if there are such routes and the rules lack them.

    No revision lists only some of them, because `check_shreddable` rejects it.

    :raises ConfigError: if the rules would be too large
    :raises VersionConflict: if other rules are applied meanwhile
    """
    if unlisted := unlisted_routes(epochs, rules.current):
        current = rules.revision
        text = f"{current.text.rstrip()}\n\n{shreddable_table(unlisted)}".lstrip()
        parse_rules(text)
        number = current.revision + 1
        await rules.write(
            structs.replace(current, revision=number, text=text, applied_by=author, applied_ms=now_ms)
        )
