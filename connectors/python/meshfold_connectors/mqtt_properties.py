"""Reads the properties of a PUBLISH packet in one pass (MQTT 5.0, section 3.3.2.3).

paho copies the rest of the packet for each property, so any publisher could stall a subscriber.
"""

from typing import Final

__all__ = ("split_properties",)

_SUBSCRIPTION_ID: Final = 0x0B
_USER_PROPERTY: Final = 0x26
#: The sizes of the properties that are integers. All others begin with their length.
_FIXED_BYTES: Final = {0x01: 1, 0x02: 4, 0x23: 2}


def split_properties(packet: bytes, *, has_id: bool) -> tuple[bytes, list[tuple[str, str]]]:
    """Return a packet without its properties, and its user properties.

    :param packet: what follows the fixed header
    :param has_id: whether it has a packet identifier, as with a QoS above 0
    :raises ConnectionError: if it is malformed
    """
    start = _field(packet, 0)[1] + 2 * has_id
    size, at = _varint(packet, start)
    end = at + size
    pairs: list[tuple[str, str]] = []
    while at < end <= len(packet):
        identifier, at = _varint(packet, at)
        if identifier in _FIXED_BYTES:
            at += _FIXED_BYTES[identifier]
        elif identifier == _SUBSCRIPTION_ID:
            _, at = _varint(packet, at)
        else:
            name, at = _field(packet, at)
            if identifier == _USER_PROPERTY:
                value, at = _field(packet, at)
                pairs.append((name.decode(errors="replace"), value.decode(errors="replace")))
    if at != end:
        raise _malformed()
    return b"%b\0%b" % (packet[:start], packet[end:]), pairs


def _field(packet: bytes, at: int) -> tuple[bytes, int]:
    end = at + 2 + int.from_bytes(packet[at : at + 2])
    return packet[at + 2 : end], end


def _varint(packet: bytes, at: int) -> tuple[int, int]:
    number = 0
    for index, byte in enumerate(packet[at : at + 4]):
        number |= (byte & 127) << 7 * index
        if byte < 128:
            return number, at + index + 1
    raise _malformed()


def _malformed() -> ConnectionError:
    return ConnectionError("the broker has sent a message with malformed properties")
