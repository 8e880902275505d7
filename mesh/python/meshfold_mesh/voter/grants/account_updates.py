"""Sends the mesh's accounts to running NATS servers, which keep updates only in memory."""

import contextlib
import os
from collections.abc import Iterator
from typing import Final

from meshfold_core.errors import TransportClosed, TransportTimeout
from meshfold_core.logs import get_logger
from meshfold_mesh.member.context import Context
from meshfold_mesh.member.enrolment import AuthorityFolder
from meshfold_mesh.transport import Login, NatsTransport
from meshfold_mesh.transport.broker import BrokerAccounts, account_update_subject

__all__ = ("update_accounts", "update_outdated_servers")

TIMEOUT_S: Final = 5.0

_log = get_logger("meshfold.mesh")


async def update_accounts(context: Context, authority: AuthorityFolder) -> bool:
    """Send the accounts to one server, which passes them on. Return False if the servers do not use them.

    :raises TransportClosed: if no server can be reached, or none accepts a login
    :raises TransportTimeout: if the server does not confirm the update
    """
    return context.login is None and await _update(context, authority, context.url, only_outdated=False)


async def update_outdated_servers(context: Context, authority: AuthorityFolder) -> None:
    """Update each reachable server that rejects the current keys, because it has an old configuration.

    Any voter does this, since the voters cannot elect a leader before they can log in. Both accounts are
    checked, because a server can have missed the update of either.
    """
    if context.login is None and (authority.broker_keys().signing or authority.recovery_login()):
        for url in context.url.split(","):
            with contextlib.suppress(TransportClosed, TransportTimeout):
                # This comes first: a server skips updates of an account until a client tries to log in.
                is_current = await _accepts_members(context, authority, url)
                await _update(context, authority, url, only_outdated=is_current)


async def _accepts_members(context: Context, authority: AuthorityFolder, url: str) -> bool:
    """Return whether the server accepts the current signing key of the mesh's account."""
    inbox = _new_inbox()
    login = authority.store_login(inbox).over(context.tls)
    transport = NatsTransport(url, name="issuer", login=login, inbox_prefix=inbox)
    try:
        await transport.connect()
    except TransportClosed as error:
        if not error.fields.get("login"):
            raise
        return False
    finally:
        await transport.close()
    return True


def _new_inbox() -> str:
    return f"_MF.issuer-{os.urandom(8).hex()}"


def _logins(authority: AuthorityFolder, inbox: str) -> Iterator[Login]:
    """Yield the current system login, and then those that an outdated server may accept."""
    keys = authority.broker_keys()
    for generation in keys.generations[keys.signing :: -1]:
        yield authority.system_login(inbox, generation=generation)
    if (login := authority.recovery_login()) is not None:
        yield login


async def _update(context: Context, authority: AuthorityFolder, url: str, *, only_outdated: bool) -> bool:
    inbox = _new_inbox()
    rejections: list[TransportClosed] = []
    for login in _logins(authority, inbox):
        transport = NatsTransport(url, name="issuer", login=login.over(context.tls), inbox_prefix=inbox)
        try:
            await transport.connect()
            if not transport.server["nonce"] or (only_outdated and not rejections):
                return False
            if rejections:
                _log.warning(
                    "the NATS server at %s has outdated keys, and is being updated; copy the line"
                    " resolver_preload from nats-accounts.conf in this voter's folder to its configuration",
                    url,
                )
            await _send(transport, authority.accounts, is_outdated=bool(rejections))
            return True
        except TransportClosed as error:
            if not error.fields.get("login"):
                raise
            rejections.append(error)
        finally:
            await transport.close()
    raise rejections[0]


async def _send(transport: NatsTransport, accounts: BrokerAccounts, *, is_outdated: bool) -> None:
    await _request(transport, accounts.account_pub, accounts.account_jwt, TIMEOUT_S)
    # An outdated login ends with this update, possibly before the response is sent.
    await _request(transport, accounts.system_pub, accounts.system_jwt, 0.2 if is_outdated else TIMEOUT_S)


async def _request(transport: NatsTransport, account_pub: bytes, jwt: str, timeout_s: float) -> None:
    subject = account_update_subject(account_pub)
    if b'"error"' in (await transport.request(subject, jwt.encode(), timeout_s=timeout_s)).data:
        raise TransportTimeout("no server accepts the account", subject=subject, timeout_s=timeout_s)
