"""The lookups of declarations that commands and API servers use."""

from meshfold_mesh.rpc.declared_routes import (
    ask_voters,
    declaration_for_reading,
    declarations,
    look_up,
    no_declaration,
)

__all__ = ("ask_voters", "declaration_for_reading", "declarations", "look_up", "no_declaration")
