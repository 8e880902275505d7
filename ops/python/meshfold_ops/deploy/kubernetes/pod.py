"""The controller's view of a voter pod: its state directory, the plan, and the release's shared Secret."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Final

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_core.logs import get_logger
from meshfold_mesh.member.context import Context
from meshfold_ops.deploy.kubernetes import api
from meshfold_ops.deploy.kubernetes.plan import Plan
from meshfold_security import Identity

__all__ = ("VoterPod", "log")


log = get_logger("meshfold.kubernetes")
COMMAND_S: Final = 180.0


class VoterPod:
    """A snapshot of a pod and its release. The constructor and all methods raise `ConfigError` on failure.

    :param secret: name of the release's Secret, which only the controller writes.
        The chart's plan is in `SECRET-plan`
    :param name: name of the pod, which ends with its ordinal
    :param folder: the state directory of its node
    """

    def __init__(self, secret: str, name: str, folder: Path) -> None:
        self.secret = secret
        self.name = name
        self._stateful_set, _, ordinal = name.rpartition("-")
        self.ordinal = int(ordinal)
        self.folder = folder
        self.entries = {key: raw.decode(errors="replace") for key, raw in api.read_secret(secret).items()}
        if (plan := api.read_secret(f"{secret}-plan").get("plan")) is None:
            raise ConfigError(f"the Secret {secret}-plan has no plan", fix="apply the chart again")
        self.plan = msgspec.json.decode(plan, type=Plan)

    def publish(self, entries: dict[str, str]) -> None:
        """Write entries to the release's Secret, unless it already contains them."""
        if not entries.items() <= self.entries.items():
            api.update_secret(self.secret, {key: text.encode() for key, text in entries.items()})
            self.entries |= entries

    def delete(self, *keys: str) -> None:
        """Delete entries from the release's Secret."""
        api.update_secret(self.secret, dict.fromkeys(keys))
        self.entries = {key: text for key, text in self.entries.items() if key not in keys}

    def host_of(self, ordinal: int) -> str:
        """Return the DNS name of a voter's pod."""
        return f"{self._stateful_set}-{ordinal}.{self._stateful_set}"

    def stateful_set_of(self, kind: str) -> str:
        """Return the name that the StatefulSet of a kind of workers has, if they have volumes."""
        return self._stateful_set.removesuffix("voters") + kind

    def context(self) -> Context | None:
        """Return the mesh of the pod's node, or None if the node has not joined one."""
        path = self.folder / "context.json"
        return Context.load(path) if path.exists() else None

    def node(self) -> str | None:
        """Return the name of the pod's node, or None if it has not joined."""
        context = self.context()
        return None if context is None else context.member or Identity.parse(context.voters[0]).name

    def has_passphrase(self) -> bool:
        """Whether the Secret of the root key has the passphrase."""
        return bool(api.read_secret(self.plan.root_secret).get(self.plan.root_entry))

    def passphrase(self) -> bytes:
        """Return the passphrase of the root key. It is never written to the pod's files."""
        plan = self.plan
        if passphrase := api.read_secret(plan.root_secret).get(plan.root_entry):
            return passphrase.strip(b"\r\n")
        raise ConfigError(
            f"the Secret {plan.root_secret} has no entry {plan.root_entry}",
            fix="put the passphrase of the root key there",
            item=plan.root_secret,
        )

    def read[T](self, kind: type[T], *arguments: str) -> T:
        """Run a `meshfold` command, and return its JSON document as a `kind`."""
        try:
            return msgspec.convert(self.run(*arguments), kind)
        except msgspec.ValidationError as error:
            raise ConfigError(
                f"`meshfold {' '.join(arguments)}` printed unexpected output: {error}"
            ) from None

    def run(self, *arguments: str, root: bool = False, given: bytes = b"") -> object:
        """Run a `meshfold` command as an operator would, and return its JSON document.

        :param root: give it the passphrase of the root key
        :param given: its standard input otherwise
        """
        command = [
            sys.executable,
            "-P",
            "-m",
            "meshfold",
            *arguments,
            f"--context={self.folder}/context.json",
            "--json",
        ]
        command += ["--passphrase-file=/dev/stdin"] if root else []
        given = self.passphrase() if root else given
        try:
            done = subprocess.run(command, input=given, capture_output=True, timeout=COMMAND_S, check=False)
        except subprocess.TimeoutExpired:
            raise ConfigError(f"`meshfold {' '.join(arguments)}` took over {COMMAND_S:.0f} s") from None
        # A listing exits with 1 if something in it is wrong, and so do the rules if a gateway rejects them.
        is_report = "ls" in arguments or arguments[:2] in (("rules", "plan"), ("rules", "apply"))
        if done.returncode == 0 or (done.returncode == 1 and is_report and done.stdout):
            document = json.loads(done.stdout)
            if "error" not in document:
                return document
        raise ConfigError(f"`meshfold {' '.join(arguments)}` failed: {done.stderr.decode().strip()}")
