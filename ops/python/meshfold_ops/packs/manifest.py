"""The schema of `pack.json`, the manifest that lists the contents of a pack."""

from typing import Annotated, Any, Final, Literal, TypeAlias

import msgspec

from meshfold_actors.files.syntax import parse
from meshfold_core.errors import PackRejected, WiringError

__all__ = ("ABI", "MANIFEST", "NAME", "Kind", "PackManifest", "PackTemplate", "read_json", "read_manifest")


MANIFEST: Final = "pack.json"
#: The version of the manifest and of the calling conventions.
#: It does not change with releases that keep both.
ABI: Final = 1
JSON_BYTES_MAX: Final = 4 * 1024 * 1024
NAME: Final = r"[a-z][a-z0-9_-]{0,63}"
_NUMBER: Final = r"(0|[1-9][0-9]{0,8})"

Kind: TypeAlias = Literal["network", "wasm"]
Name: TypeAlias = Annotated[str, msgspec.Meta(pattern=rf"\A{NAME}\Z")]
Version: TypeAlias = Annotated[str, msgspec.Meta(pattern=rf"\A{_NUMBER}\.{_NUMBER}\.{_NUMBER}\Z")]


class PackTemplate(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The manifest entry that describes one template of a pack.

    :param file: the network file or WebAssembly module that contains it
    :param inputs: the type name of each input port
    :param outputs: the type name of each output port
    :param parameters: the default of each parameter, or None
    :param effects: the side effects that it needs, such as files or HTTP
    """

    file: str
    description: str = ""
    inputs: dict[str, str] = {}
    outputs: dict[str, str] = {}
    parameters: dict[str, Any] = {}
    effects: tuple[Literal["files", "http", "listen", "programs", "clock", "random"], ...] = ()


class PackManifest(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The manifest of a pack, which is stored in its `pack.json`.

    :param version: three numbers, such as `2.0.1`
    :param files: the SHA-256 of every other file, by its path
    """

    abi: int = ABI
    name: Name
    version: Version
    kind: Kind
    description: str = ""
    templates: dict[Name, PackTemplate]
    files: dict[str, str] = {}


def read_json[T](data: bytes, name: str, kind: type[T]) -> T:
    """Read a JSON file of a pack.

    :raises PackRejected: with reason `size` or `format`
    """
    if len(data) > JSON_BYTES_MAX:
        raise PackRejected(f"{name} has more than {JSON_BYTES_MAX} bytes", reason="size")
    try:
        return msgspec.convert(parse(data, "json", name), kind)
    except (WiringError, msgspec.ValidationError) as error:
        raise PackRejected(f"{name} is not valid: {error!s:.300}", reason="format") from None


def read_manifest(data: bytes) -> PackManifest:
    """Read `pack.json`.

    :raises PackRejected: with reason `abi`, `size` or `format`
    """
    abi = read_json(data, MANIFEST, dict[str, Any]).get("abi")
    if abi != ABI:
        raise PackRejected(
            f"the pack has the ABI {abi!r:.40}, and this version of Meshfold has {ABI}",
            fix="build the pack with this version, or upgrade Meshfold",
            reason="abi",
        )
    return read_json(data, MANIFEST, PackManifest)
