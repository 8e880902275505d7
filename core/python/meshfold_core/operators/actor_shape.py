"""The compatibility signature of an actor's saved state."""

import msgspec

__all__ = ("ActorShape",)


class ActorShape(msgspec.Struct, frozen=True):
    """What the saved state of an actor records about the actor.

    :param template: the name of a native template. Empty for another actor
    :param form: only an actor with the same form can load the state
    :param settings: as JSON
    :param is_empty: nothing is lost if the state is not loaded
    """

    template: str
    form: str
    settings: dict[str, str]
    is_empty: bool
