"""Turns the key presses of a barcode scanner into lines of text. It has no device and no clock."""

import string
from collections.abc import Mapping
from typing import Final, NamedTuple

__all__ = ("Line", "LineAssembler")

LINE_CHARS_MAX: Final = 8192
#: The characters of each key in the US layout, without and with Shift.
_US_LAYOUT: Final = {
    **{f"KEY_{letter}": letter.lower() + letter for letter in string.ascii_uppercase},
    **{f"KEY_{digit}": digit + sign for digit, sign in zip(string.digits, ")!@#$%^&*(", strict=True)},
    **{f"KEY_KP{digit}": digit * 2 for digit in string.digits},
    "KEY_MINUS": "-_",
    "KEY_EQUAL": "=+",
    "KEY_LEFTBRACE": "[{",
    "KEY_RIGHTBRACE": "]}",
    "KEY_GRAVE": "`~",
    "KEY_BACKSLASH": "\\|",
    "KEY_SEMICOLON": ";:",
    "KEY_APOSTROPHE": "'\"",
    "KEY_COMMA": ",<",
    "KEY_DOT": ".>",
    "KEY_SLASH": "/?",
    "KEY_SPACE": "  ",
    "KEY_TAB": "\t\t",
    "KEY_KPDOT": "..",
    "KEY_KPMINUS": "--",
    "KEY_KPPLUS": "++",
    "KEY_KPASTERISK": "**",
    "KEY_KPSLASH": "//",
}
_END_KEYS: Final = {"enter": ("KEY_ENTER", "KEY_KPENTER"), "tab": ("KEY_TAB",), "pause": ()}
_MODIFIERS: Final = tuple(
    f"KEY_{side}{key}" for side in ("LEFT", "RIGHT") for key in ("SHIFT", "CTRL", "ALT")
)


class Line(NamedTuple):
    """A line, and why it must be rejected, if it must."""

    text: str
    damage: str


class LineAssembler:
    """The line that one device is typing.

    :param end: `enter`, `tab` or `pause`
    :param keymap: replaces entries of the US layout
    """

    def __init__(self, end: str, keymap: Mapping[str, str]) -> None:
        self._end_keys = _END_KEYS[end]
        self._layout = {**_US_LAYOUT, **keymap}
        self._held: set[str] = set()
        self._has_caps_lock = False
        #: the digits that were typed on the keypad while Alt is held
        self._code = ""
        self._text = ""
        self._damage = ""

    @property
    def is_pending(self) -> bool:
        """Whether a line has begun."""
        return bool(self._text)

    def damage(self, reason: str) -> None:
        """Reject the current line. Keys may have been released unnoticed."""
        self._damage = self._damage or reason
        self._held.clear()

    def press(self, key: str, *, is_down: bool) -> Line | None:
        """Handle a key that goes down or up. Return the line that it ends."""
        if key in _MODIFIERS:
            (self._held.add if is_down else self._held.discard)(key)
            if key == "KEY_LEFTALT" and self._code:
                self._add(
                    bytes([int(self._code[-3:]) % 256]).decode(
                        "cp1252" if self._code[0] == "0" else "cp437", "replace"
                    )
                )
                self._code = ""
        elif not is_down or key == "KEY_NUMLOCK":
            pass
        elif key in self._end_keys:
            return self._take()
        elif key == "KEY_CAPSLOCK":
            self._has_caps_lock = not self._has_caps_lock
        elif "KEY_LEFTALT" in self._held and key[:-1] == "KEY_KP" and key[-1].isdigit():
            self._code = self._code[:1] + self._code[1:][-2:] + key[-1]
        else:
            self._type(key)
        return None

    def _type(self, key: str) -> None:
        characters = self._layout.get(key, "\n\n" if key in _END_KEYS["enter"] else "")
        is_shifted = any(held.endswith("SHIFT") for held in self._held)
        is_shifted ^= self._has_caps_lock and characters[:1].isalpha()
        place = 2 if "KEY_RIGHTALT" in self._held else int(is_shifted)
        if place >= len(characters) or "KEY_LEFTALT" in self._held:
            self._damage = self._damage or f"the keymap has no character for {key}"
            self._add("\ufffd")
        elif any(held.endswith("CTRL") for held in self._held):
            # GS1 codes separate their fields with Ctrl and ], which is the control character GS.
            self._add(chr(ord(characters[1 if characters[0] in "26-" else 0]) % 32))
        else:
            self._add(characters[place])

    def _add(self, character: str) -> None:
        if len(self._text) < LINE_CHARS_MAX:
            self._text += character
        else:
            self._damage = f"it is longer than {LINE_CHARS_MAX} characters"

    def pause(self) -> Line | None:
        """Handle a pause of the device. Return the line that it ends."""
        if self._end_keys and self._text:
            self._damage = self._damage or 'it has no end; if the scanner sends none, set end = "pause"'
        return self._take()

    def _take(self) -> Line | None:
        line = Line(self._text, self._damage)
        self._text = self._damage = ""
        return line if line.text else None
