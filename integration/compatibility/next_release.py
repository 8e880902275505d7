"""Creates a possible next release: a copy of the Python packages with a new format level.

The copy adds a field to records on the wire, at the broker, in the control log and on disk, as
`docs/contributing/formats.md` describes.
"""

import re
import shutil
from pathlib import Path

from meshfold_core.record_codec import NEWEST_LEVEL
from tools.formats import ROOT, codecs, sources

LEVEL = NEWEST_LEVEL + 1
#: The new field, which shows in a file that a record of the new level was written.
FIELD = "added_in_the_next_release"

#: By the name of a codec: the module that declares it, and the type of its record.
_RECORDS = {
    "message.heartbeat": ("protocol.records", "Heartbeat"),
    "consumer.changelog": ("consumers.checkpoints.records", "ChangelogRecord"),
    "control.task": ("voter.store.catalog.store_catalog", "TaskRecord"),
    "call.status.response": ("protocol.report", "Report"),
}
#: The writers that now need the mesh's level: their module, their codec, and where they find the level.
_WRITERS = (
    ("consumers.checkpoints.disk", "CHANGELOG_RECORD", "self._me"),
    ("consumers.failover.changelog", "CHANGELOG_RECORD", "self._log._me"),
    ("consumers.failover.local_copy", "CHANGELOG_RECORD", "self._me"),
)


class _Patch:
    def __init__(self) -> None:
        self.modules: dict[str, str] = {}

    def edit(self, module: str, pattern: str, replacement: str) -> None:
        source = self.modules.get(module, sources()[module])
        self.modules[module], count = re.subn(pattern, replacement, source)
        assert count, f"{module} has changed: adapt the edit {pattern!r}"

    def add_field(self, name: str, module: str, kind: str) -> None:
        imports = "from meshfold_core.record_codec import EarlierShape, VersionedCodec"
        self.edit(
            module,
            rf"\nclass {kind}(\(.*\n(?:    .*\n|\n)+)",
            rf"\n{imports}\nclass Earlier{kind}\1class {kind}\1    {FIELD}: int = 0\n",
        )
        earlier = f"[EarlierShape({codecs()[name].since}, Earlier{kind})]"
        if name.startswith("call."):
            versions = r"response_since=\w+,(\s+earlier_responses=\[.*)\],"
            self.edit(module, versions, rf"response_since={LEVEL},\1, *{earlier}],")
        elif f'Codec("{name}", {kind}' in self.modules[module]:
            call = rf'(Codec\("{name}", {kind}[^)]*?)(?:, since=\d+)?\)'
            self.edit(module, call, rf"Versioned\1, since={LEVEL}, earlier={earlier})")
        else:
            call = rf'(?:Versioned)?(Codec\(\s+"{name}",[^()]*?)since=\d+,(\s+earlier=\[.*)\],'
            self.edit(module, call, rf"Versioned\1since={LEVEL},\2, *{earlier}],")


def changed_modules() -> dict[str, str]:
    """Return the source code of the modules that differ in the next release."""
    patch = _Patch()
    patch.edit("meshfold_core.record_codec", r"(NEWEST_LEVEL: .*= )\d+", rf"\g<1>{LEVEL}")
    for name, (module, kind) in _RECORDS.items():
        patch.add_field(name, f"meshfold_mesh.{module}", kind)
    for module, codec, node in _WRITERS:
        patch.edit(f"meshfold_mesh.{module}", rf"{codec}\.encode\(\w+", rf"\g<0>, {node}.format_level")
    disk = "meshfold_mesh.consumers.checkpoints.disk"
    patch.edit(disk, r"def __init__\(self, me: .*\n", r"\g<0>        self._me = me\n")
    return patch.modules


def create_next_release(folder: Path) -> Path:
    """Write the packages that differ to a folder, and return it for `PYTHONPATH`."""
    for package in ("core", "mesh"):
        shutil.copytree(ROOT / package / "python", folder, dirs_exist_ok=True)
    for module, source in changed_modules().items():
        (folder / f"{module.replace('.', '/')}.py").write_text(source)
    return folder
