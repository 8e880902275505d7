"""Builds a pack from a folder with `pack.toml`."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Final

import msgspec

from meshfold_actors.files.syntax import convert, parse, write_file
from meshfold_core.errors import PackRejected
from meshfold_mesh.base.files import read_named, resolves_outside
from meshfold_ops.packs.archive import PACK_BYTES_MAX, check_paths, write_archive
from meshfold_ops.packs.manifest import MANIFEST, PackManifest
from meshfold_ops.packs.pack import SIGNATURES, Pack
from meshfold_ops.packs.templates import create_template, describe
from meshfold_security.pack_key import PackKey, pack_digest

__all__ = ("build_pack",)

RECIPE: Final = "pack.toml"
RECIPE_BYTES_MAX: Final = 1024 * 1024


def build_pack(folder: str | Path, out: str | Path = ".", *, keys: Iterable[PackKey] = ()) -> Path:
    """Build a pack, and return the path of its file.

    Builds are reproducible: the same input produces the same bytes. Each template is instantiated once, to
    validate it and to discover its ports and parameters.

    :param folder: the directory with `pack.toml` and the files that it lists.
        Symbolic links must not point outside this directory
    :param out: the file to write, or a folder for `NAME-VERSION.mfpack`, which must not be a symbolic link
    :param keys: the keys that sign it
    :raises ConfigError: if a file cannot be read
    :raises WiringError: if `pack.toml` or a network is not valid, or `out` cannot be written
    :raises PackRejected: if a source is not a regular file inside the folder,
        or the result could not be loaded or used
    """
    path = Path(folder) / RECIPE
    document = parse(_read_source(Path(folder), RECIPE, RECIPE_BYTES_MAX), "toml", str(path))
    recipe = convert(document, PackManifest, str(path))
    paths = sorted({template.file for template in recipe.templates.values()})
    check_paths([*paths, MANIFEST, SIGNATURES])
    files = {name: _read_source(Path(folder), name, PACK_BYTES_MAX) for name in paths}
    recipe = msgspec.structs.replace(recipe, files={name: pack_digest(data) for name, data in files.items()})
    draft = Pack.inspect(_archive(recipe, files, ()))
    templates = {name: describe(draft, name, create_template(draft, name)) for name in recipe.templates}
    data = _archive(msgspec.structs.replace(recipe, templates=templates), files, keys)
    Pack.inspect(data)
    named_by_user = not Path(out).is_dir()
    target = Path(out) if named_by_user else Path(out) / f"{recipe.name}-{recipe.version}.mfpack"
    write_file(target, data, follow_link=named_by_user)
    return target


def _read_source(folder: Path, name: str, bytes_max: int) -> bytes:
    """Return the content of a regular file inside the folder, which may have come from somebody else."""
    path = folder / name
    if resolves_outside(path, folder):
        raise PackRejected(
            f"{path} leads outside its folder through a symbolic link",
            fix="if the file belongs in the pack, copy it into the folder",
            reason="path",
        )
    if os.path.exists(path) and not path.is_file():
        raise PackRejected(f"{path} is not a regular file", reason="path")
    return read_named(path, bytes_max, name)


def _archive(manifest: PackManifest, files: dict[str, bytes], keys: Iterable[PackKey]) -> bytes:
    text = msgspec.json.format(msgspec.json.encode(manifest))
    signatures = msgspec.json.encode({key.public: key.sign(text) for key in keys}, order="sorted")
    return write_archive({**files, MANIFEST: text, SIGNATURES: signatures})
