"""Parses the JSON subject of a feed or an action that takes several arguments."""

import msgspec

from meshfold_core.errors import ConfigError

__all__ = ("parse_subject",)


def parse_subject[T](subject: str, kind: type[T]) -> T:
    """Return the struct that a page has sent as JSON.

    :raises ConfigError: if it is not one of this kind
    """
    try:
        return msgspec.json.decode(subject, type=kind)
    except msgspec.DecodeError as error:
        raise ConfigError(f"the request is invalid: {error}", fix="reload the page", item="of") from None
