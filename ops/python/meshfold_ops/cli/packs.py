"""`meshfold pack`: build, inspect, load, list and remove packs. None of these commands needs a mesh."""

from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any

import typer

from meshfold_core.errors import PackRejected
from meshfold_ops.cli.options import AsJson
from meshfold_ops.cli.support import emit

if TYPE_CHECKING:
    from meshfold_ops.packs.pack import Pack
    from meshfold_ops.packs.store import Packs

__all__ = ("Config", "app")

app = typer.Typer(
    no_args_is_help=True, description="Manage packs, which are signed archives of network templates."
)

Config = Annotated[
    Path | None, typer.Option("--config", description="path of meshfold.toml; default: MESHFOLD_CONFIG")
]
File = Annotated[Path, typer.Argument(description="path of the pack file")]


@app.command()
def key(
    file: Annotated[Path, typer.Argument(description="path of the private key file")], as_json: AsJson = False
) -> None:
    """Print the public key of a signing key.

    The key is generated if the file does not exist.

    Example: meshfold pack key author.key
    """
    from meshfold_security.pack_key import PackKey

    created = not file.exists()
    pack_key = PackKey.create(file) if created else PackKey(file)
    emit({"key": pack_key.public, "created": created}, as_json=as_json, lines=lambda _: [pack_key.public])


@app.command()
def build(
    folder: Annotated[Path, typer.Argument(description="directory that contains pack.toml")],
    keys: Annotated[
        list[Path] | None, typer.Option("--key", description="sign with this key; can be repeated")
    ] = None,
    out: Annotated[Path, typer.Option(description="output file or directory")] = Path(),
    as_json: AsJson = False,
) -> None:
    """Build and sign a pack.

    Example: meshfold pack build units --key author.key
    """
    from meshfold_ops.packs.build import build_pack
    from meshfold_ops.packs.pack import Pack
    from meshfold_security.pack_key import PackKey

    path = build_pack(folder, out, keys=[PackKey(key_file) for key_file in keys or ()])
    document = _document(Pack.inspect(path)) | {"file": str(path)}
    emit(document, as_json=as_json, lines=lambda _: [f"built {path}, {'signed' if keys else 'not signed'}"])


@app.command()
def show(file: File, config: Config = None, as_json: AsJson = False) -> None:
    """Verify a pack, and show its templates and signers.

    No code from the pack is run.

    Example: meshfold pack show units-1.0.0.mfpack
    """
    from meshfold_ops.packs.pack import Pack
    from meshfold_ops.packs.store import Packs

    pack = Pack.inspect(file)
    emit(_document(pack) | {"trusted": Packs.open(config).trusts(pack)}, as_json=as_json, lines=_details)


@app.command()
def load(
    file: File,
    unsigned: Annotated[
        bool,
        typer.Option(
            "--unsigned",
            description="load the pack without a trusted signature; this is recorded in the audit log",
        ),
    ] = False,
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Load a pack, so that networks on this machine can use its templates.

    The pack must be signed by a key that is listed in packs.trust.

    Example: meshfold pack load units-1.0.0.mfpack
    """
    from meshfold_ops.packs.store import Packs

    packs = Packs.open(config)
    pack = packs.load(file, unsigned=unsigned)
    log = packs.folder / "audit.log"
    how = "" if packs.trusts(pack) else f" without a trusted signature; this is recorded in {log}"
    document = _document(pack) | {"trusted": packs.trusts(pack), "audit_log": str(log)}
    emit(document, as_json=as_json, lines=lambda _: [f"loaded {pack.id}{how}"])


@app.command()
def ls(config: Config = None, as_json: AsJson = False) -> None:
    """List and verify the loaded packs, and list the installed packages that have templates.

    No package is imported. Exits with 1 if a pack is damaged or no longer trusted, or if a package is
    incompatible with this version of Meshfold.

    Example: meshfold pack ls
    """
    from meshfold_ops.packs.store import Packs

    packs = Packs.open(config)
    rows = [_row(packs, pack_id) for pack_id in packs.ids()]
    packages = _package_rows(config)
    lines = [_line(row["id"], row) for row in rows] or [f"no pack is loaded in {packs.folder}"]
    for row in packages:
        rollouts = "allowed" if row["rollouts"] else "not allowed"
        lines.append(_line(f"{row['name']} {row['version']}", row) + f" (package, {rollouts} for rollouts)")
    emit(
        {"dir": str(packs.folder), "packs": rows, "packages": packages},
        as_json=as_json,
        lines=lambda _: lines,
    )
    raise typer.Exit(
        int(any(row["state"] in ("damaged", "untrusted", "incompatible") for row in rows + packages))
    )


@app.command()
def rm(
    pack: Annotated[str, typer.Argument(description="pack as NAME@VERSION")],
    config: Config = None,
    as_json: AsJson = False,
) -> None:
    """Remove a loaded pack.

    Example: meshfold pack rm units@1.0.0
    """
    from meshfold_ops.packs.store import Packs

    Packs.open(config).remove(pack)
    emit({"removed": pack}, as_json=as_json, lines=lambda _: [f"removed {pack}"])


def _line(name: str, row: dict[str, Any]) -> str:
    return f"{name:<24} {row['state']:<10} {row.get('error') or ', '.join(row['templates'])}"


def _package_rows(config: Path | None) -> list[dict[str, Any]]:
    from meshfold_actors.templates.extensions import template_packages
    from meshfold_mesh.member.config.settings import load_allow_settings

    allowed = load_allow_settings(config, {}).packages
    return [
        {
            **package._asdict(),
            "state": "incompatible" if package.incompatibility else "installed",
            "error": package.incompatibility,
            "templates": names,
            "rollouts": package.is_among(allowed),
        }
        for package, names in template_packages().items()
    ]


def _row(packs: Packs, pack_id: str) -> dict[str, Any]:
    try:
        pack = packs.get(pack_id)
    except PackRejected as error:
        return {"id": pack_id, "state": "damaged", "error": str(error)}
    state = "trusted" if packs.trusts(pack) else "unsigned" if packs.allows(pack) else "untrusted"
    return _document(pack) | {"state": state}


def _document(pack: Pack) -> dict[str, Any]:
    import msgspec

    return {
        "id": pack.id,
        "digest": pack.digest,
        "signers": pack.signers,
        **msgspec.to_builtins(pack.manifest),
    }


def _details(pack: dict[str, Any]) -> list[str]:
    def listed(items: dict[str, Any], between: str) -> str:
        return ", ".join(
            name if value is None else f"{name}{between}{value}" for name, value in items.items()
        )

    lines = [f"{pack['id']} ({pack['kind']}) {pack['description']}".rstrip(), f"digest {pack['digest']}"]
    lines += [f"signed by {signer}" for signer in pack["signers"]]
    lines.append("trusted" if pack["trusted"] else "not trusted")
    for name, template in pack["templates"].items():
        lines.append(
            f"{name}({listed(template['parameters'], '=')}): {listed(template['inputs'], ' ')}"
            f" -> {listed(template['outputs'], ' ')}; effects: {', '.join(template['effects']) or 'none'}"
        )
    return lines
