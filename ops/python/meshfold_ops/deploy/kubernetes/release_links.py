"""Keeps the links of the mesh in sync with the value `links` of the release.

The entries `joined.SITE` and `invited.LINK` of the release's Secret record what was done for the values.
Links and tokens without such an entry belong to the operator, and are never removed.
"""

import hashlib
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path

import msgspec

from meshfold_core.errors import ConfigError
from meshfold_mesh.protocol.link_token import SiteToken
from meshfold_ops.deploy.kubernetes import api
from meshfold_ops.deploy.kubernetes.pod import VoterPod, log
from meshfold_ops.lookup.links import LinkListing

__all__ = ("apply_links", "read_link_tokens")


def read_link_tokens(pod: VoterPod) -> dict[str, bytes]:
    """Return the token for each site that the release joins. A missing one is empty.

    :raises ConfigError: if the Kubernetes API fails
    """
    return {
        site: api.read_secret(join.existing_secret).get(join.token_key, b"").strip()
        for site, join in pod.plan.links.join.items()
    }


def apply_links(pod: VoterPod, tokens: dict[str, bytes]) -> bool:
    """Join and leave sites, and create and withdraw tokens, where the values have changed.

    :returns: False if a change has failed, which is logged. The others are still made
    """
    links = pod.plan.links
    changes: list[Callable[[], None]] = []
    for key in pod.entries:
        kind, _, name = key.partition(".")
        if kind == "joined" and name not in links.join:
            changes.append(partial(_leave, pod, name))
        elif kind == "invited" and name not in links.invite:
            changes.append(partial(_withdraw, pod, name))
    changes += (partial(_invite, pod, link) for link in links.invite)
    changes += (partial(_join, pod, site, token) for site, token in tokens.items())
    has_succeeded = True
    for change in changes:
        try:
            change()
        except ConfigError as error:
            log.error("the value `links` is not in force: %s", error)
            has_succeeded = False
    return has_succeeded


def _is_linked(pod: VoterPod, site: str) -> bool:
    return any(row.summary.site == site for row in pod.read(LinkListing, "link", "ls").links)


def _join(pod: VoterPod, site: str, token: bytes) -> None:
    join = pod.plan.links.join[site]
    name = join.own_name or pod.plan.mesh
    digest = hashlib.sha256(b"%s %s" % (name.encode(), token)).hexdigest()
    recorded = pod.entries.get(f"joined.{site}")
    is_changed = bool(token) and recorded not in (None, digest)
    # A restored mesh has its links, and no record of them in the Secret.
    if is_changed or not _is_linked(pod, site):
        if not token or SiteToken.parse(token.decode(errors="replace")).site != site:
            raise ConfigError(
                f"the entry {join.token_key} of the Secret {join.existing_secret} has no token of {site}",
                fix="put the token there that the site of this name has created",
                item=join.existing_secret,
            )
        pod.run("link", "join", f"--as={name}", "--token-file=/dev/stdin", given=token)
        log.info("joined the site %s", site)
    if token or recorded is None:
        pod.publish({f"joined.{site}": digest})


def _leave(pod: VoterPod, site: str) -> None:
    if _is_linked(pod, site):
        pod.run("link", "rm", site, "--yes")
        log.info("removed the link to %s", site)
    pod.delete(f"joined.{site}")


def _invite(pod: VoterPod, link: str) -> None:
    invite = pod.plan.links.invite[link]
    settings = msgspec.json.encode(invite).decode()
    if pod.entries.get(f"invited.{link}") == settings and link in api.read_secret(f"{pod.secret}-links"):
        return
    options = (
        f"--as={invite.own_name or pod.plan.mesh}",
        f"--uses={invite.uses}",
        f"--for={invite.valid_for}",
    )
    with tempfile.TemporaryDirectory() as folder:
        pod.run("link", "invite", link, *options, f"--out={folder}/token")
        api.update_secret(f"{pod.secret}-links", {link: Path(folder, "token").read_bytes()})
    pod.publish({f"invited.{link}": settings})
    log.info("stored a token for the link %s in the Secret %s-links", link, pod.secret)


def _withdraw(pod: VoterPod, link: str) -> None:
    pod.run("link", "withdraw", link)
    api.update_secret(f"{pod.secret}-links", {link: None})
    pod.delete(f"invited.{link}")
    log.info("withdrew the tokens of the link %s", link)
